#!/usr/bin/env bash
# ShedLock: a job that takes too long frees the lock of its successor, and then two run at once
#
# Seen with  ShedLock 7.10.1 with JdbcTemplate, H2 2.3.232. Needs Java 17 and Maven (mvn).
# Expected   A job that outlives its lock ("lockAtMostFor") may overlap with the next run. That run has a lock of its own,
#            and keeps it until it ends.
# Seen       The late job ends and frees the lock that the second run holds, so a third run starts beside the second. The row
#            says who holds the lock, but the name in it is that of the host, and all three run on one host.
# Matters    Two runs work at one moment, although neither of them took longer than its lock.
# Do         Give each process a name of its own with withLockedByValue(...). Then the second run kept its lock.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>net.javacrumbs.shedlock</groupId><artifactId>shedlock-provider-jdbc-template</artifactId><version>7.10.1</version></dependency>
    <dependency><groupId>com.h2database</groupId><artifactId>h2</artifactId><version>2.3.232</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>2.0.17</version></dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=lib

cat > Finding.java << 'JAVA'
import java.time.*;
import java.util.*;
import net.javacrumbs.shedlock.core.*;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;
import org.springframework.jdbc.core.JdbcTemplate;

public class Finding {
    /** One process of the service: with the name that ShedLock gives it, or with its own. */
    static LockProvider process(JdbcTemplate database, Optional<String> name) {
        var configuration = JdbcTemplateLockProvider.Configuration.builder().withJdbcTemplate(database).usingDbTime();
        name.ifPresent(configuration::withLockedByValue);
        return new JdbcTemplateLockProvider(configuration.build());
    }

    static Optional<SimpleLock> lock(LockProvider process, Duration atMostFor) {
        return process.lock(new LockConfiguration(Instant.now(), "report", atMostFor, Duration.ZERO));
    }

    /** Whether a third run starts while the second has its lock. */
    static boolean thirdStarts(boolean named) throws Exception {
        var source = new org.h2.jdbcx.JdbcDataSource();
        source.setURL("jdbc:h2:mem:" + named + ";DB_CLOSE_DELAY=-1");
        var database = new JdbcTemplate(source);
        database.execute("CREATE TABLE shedlock (name VARCHAR(64) PRIMARY KEY, lock_until TIMESTAMP NOT NULL, "
            + "locked_at TIMESTAMP NOT NULL, locked_by VARCHAR(255) NOT NULL)");
        var processes = new ArrayList<LockProvider>();
        for (var name : List.of("a", "b", "c")) processes.add(process(database, named ? Optional.of(name) : Optional.empty()));

        var late = lock(processes.get(0), Duration.ofSeconds(1)).orElseThrow();
        Thread.sleep(1500);
        lock(processes.get(1), Duration.ofHours(1)).orElseThrow();
        if (lock(processes.get(2), Duration.ofHours(1)).isPresent()) throw new IllegalStateException("the second lock never held");
        late.unlock();
        return lock(processes.get(2), Duration.ofHours(1)).isPresent();
    }

    public static void main(String[] arguments) throws Exception {
        boolean byHost = thirdStarts(false), byName = thirdStarts(true);
        System.out.println("The late job ends while the second run has its lock. A third run starts:");
        System.out.println("  processes named by ShedLock: " + byHost);
        System.out.println("  each with a name of its own: " + byName);
        if (!byHost || byName) throw new IllegalStateException("This is not what the top of the script says.");
    }
}
JAVA
timeout 300 java -cp 'lib/*' Finding.java
