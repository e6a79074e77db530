#!/usr/bin/env bash
# Apache Camel: the order that was being processed during a crash is taken for a duplicate, and dropped
#
# Seen with  Apache Camel 4.14.3. Needs Java 17 and Maven (mvn).
# Expected   idempotentConsumer() drops messages that were processed before. An order that a crash has interrupted comes
#            again after the restart, and is processed.
# Seen       Camel notes the number of the order as processed before it begins. After the restart it finds the number,
#            drops the order, and moves its file to those that are done.
# Matters    People add this filter because messages come again after a crash. With the filter, they are lost. There is
#            no error. The manual says that a number is noted first and taken back if the work fails, but not what a
#            crash does.
# Do         Set eager(false), as this script does the second time. Then the number is noted when the order is
#            processed, and the work may be done twice after a crash.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -KILL $(jobs -p) 2> /dev/null; wait 2> /dev/null; rm -rf "$work"' EXIT
cd "$work"
cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.camel</groupId><artifactId>camel-core</artifactId><version>4.14.3</version></dependency>
    <dependency><groupId>org.apache.camel</groupId><artifactId>camel-main</artifactId><version>4.14.3</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>2.0.17</version></dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=lib

# Each order is a file with its number as the name. It takes two seconds to ship it.
cat > Shop.java << 'JAVA'
import java.io.File;
import java.util.concurrent.TimeUnit;
import org.apache.camel.builder.RouteBuilder;
import org.apache.camel.main.Main;
import org.apache.camel.support.processor.idempotent.FileIdempotentRepository;

public class Shop {
    public static void main(String[] arguments) throws Exception {
        boolean eager = arguments[0].equals("usual");
        var main = new Main();
        main.configure().addRoutesBuilder(new RouteBuilder() {
            public void configure() {
                from("file:orders?sortBy=file:name")
                    .idempotentConsumer(header("CamelFileName"))
                    .idempotentRepository(FileIdempotentRepository.fileIdempotentRepository(new File("processed")))
                    .eager(eager)
                    .process(exchange -> {
                        System.out.println("begins " + exchange.getIn().getHeader("CamelFileName"));
                        TimeUnit.SECONDS.sleep(2);
                        System.out.println("ships " + exchange.getIn().getHeader("CamelFileName"));
                    });
            }
        });
        main.run();
    }
}
JAVA
export CLASSPATH="lib/*:."
javac Shop.java
for way in usual careful; do
  rm -rf orders processed
  mkdir orders
  touch orders/{1,2,3,4}
  java Shop "$way" > before & shop=$!
  timeout 60 sh -c 'until grep -q "begins 3" before; do sleep 0.1; done'
  kill -KILL "$shop"
  wait "$shop" 2> /dev/null || true
  java Shop "$way" > after & shop=$!
  timeout 60 sh -c 'while ls orders/* > /dev/null 2>&1; do sleep 0.1; done'
  kill "$shop"
  wait "$shop" || true
  echo "$way: $(grep ships before | xargs) before the crash, $(grep ships after | xargs) after it"
done | tee result
if ! grep -qx 'usual: ships 1 ships 2 before the crash, ships 4 after it' result; then
  echo "This is not what the top of the script says."; exit 1
fi
