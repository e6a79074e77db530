#!/bin/sh
# Gets kafka-clients from Maven Central, and compiles the driver.
set -e
cmp -s "$SOURCE/pom.xml" pom.xml || {
    rm -rf jars
    mvn -q -B -f "$SOURCE/pom.xml" dependency:copy-dependencies -DoutputDirectory="$PWD/jars" >&2
    cp "$SOURCE/pom.xml" .
}
javac -cp 'jars/*' -d . "$SOURCE/Driver.java"
basename jars/kafka-clients-*.jar .jar | sed 's/kafka-clients-/Java /'
