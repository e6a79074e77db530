#!/usr/bin/env bash
# Spring Modulith: events that wait for their turn after a restart are lost by the next restart
#
# Seen with  Spring Modulith 2.1.1, Spring Boot 4.1.1, H2 2.4.240. Needs Java 17 and Maven (mvn).
# Expected   With republish-outstanding-events-on-restart, each start delivers the events that are still open.
# Seen       It marks all of them as RESUBMITTED, and eight threads begin to process them. If the application is stopped before
#            the others have had their turn, these keep the mark. No later start delivers an event that has it.
# Matters    A deployment that is followed by another one, or by a crash, is enough: 12 of 20 parcels are never sent. Nothing in
#            the log of the last start says so.
# Do         While the application is stopped, set the status of these events to FAILED, as this script does at the end.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencyManagement><dependencies><dependency>
    <groupId>org.springframework.boot</groupId><artifactId>spring-boot-dependencies</artifactId><version>4.1.1</version>
    <type>pom</type><scope>import</scope>
  </dependency></dependencies></dependencyManagement>
  <dependencies>
    <dependency><groupId>org.springframework.modulith</groupId><artifactId>spring-modulith-starter-jdbc</artifactId><version>2.1.1</version></dependency>
    <dependency><groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-jdbc</artifactId></dependency>
    <dependency><groupId>com.h2database</groupId><artifactId>h2</artifactId></dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=lib

cat > application.properties << 'PROPERTIES'
spring.datasource.url=jdbc:h2:mem:shop;DB_CLOSE_DELAY=-1
spring.modulith.events.jdbc.schema-initialization.enabled=true
spring.modulith.events.republish-outstanding-events-on-restart=true
logging.level.root=OFF
spring.main.banner-mode=off
PROPERTIES
cat > Shop.java << 'JAVA'
package shop;

import java.util.Set;
import java.util.concurrent.*;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.modulith.events.ApplicationModuleListener;
import org.springframework.stereotype.Component;
import org.springframework.transaction.support.TransactionTemplate;

@SpringBootApplication
public class Shop {
    public record Paid(int order) {}

    static final CountDownLatch postOffice = new CountDownLatch(1);
    static final Set<Integer> sent = ConcurrentHashMap.newKeySet();

    @Component
    static class Parcels {
        /** Sends a parcel, or waits until the post office opens. */
        @ApplicationModuleListener
        void send(Paid event) throws Exception {
            postOffice.await();
            sent.add(event.order());
        }
    }

    /** Starts the application, takes so many orders, and stops it in an orderly way after so many seconds. */
    static void run(int orders, int seconds) throws Exception {
        try (var context = SpringApplication.run(Shop.class)) {
            var transaction = context.getBean(TransactionTemplate.class);
            for (int order = 1; order <= orders; order++) {
                var event = new Paid(order);
                transaction.executeWithoutResult(status -> context.publishEvent(event));
            }
            for (int i = 0; i < seconds && sent.size() < 20; i++) Thread.sleep(1000);
            System.out.println("Sent after this run: " + sent.size() + " of 20 parcels");
        }
    }

    public static void main(String[] arguments) throws Exception {
        run(20, 1);
        run(0, 1);
        postOffice.countDown();
        run(0, 15);
        run(0, 15);
        int usual = sent.size();
        new JdbcTemplate(new DriverManagerDataSource("jdbc:h2:mem:shop", "sa", ""))
            .update("UPDATE event_publication SET status = 'FAILED' WHERE status = 'RESUBMITTED'");
        run(0, 15);
        if (usual == 20 || sent.size() < 20) throw new IllegalStateException("This is not what the top of the script says.");
        System.exit(0);
    }
}
JAVA
javac -proc:none -parameters -cp 'lib/*' -d classes Shop.java
timeout 300 java -cp 'classes:.:lib/*' shop.Shop
