#!/bin/sh
# Gets kafka-clients from Maven Central, and compiles the driver.
set -e
version=${OLD_RELEASE:-4.4.0}
cmp -s "$SOURCE/pom.xml" pom.xml && [ -f "jars/kafka-clients-$version.jar" ] || {
    rm -rf jars
    mvn -q -B -f "$SOURCE/pom.xml" dependency:copy-dependencies -Dkafka.version="$version" \
        -DoutputDirectory="$PWD/jars" >&2
    cp "$SOURCE/pom.xml" .
}
javac -cp 'jars/*' -d . "$SOURCE/Driver.java"
echo "Java $version"
