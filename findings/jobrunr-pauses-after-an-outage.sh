#!/usr/bin/env bash
# JobRunr: after an outage, a job that is due every few seconds pauses for up to twice as long as the outage took
#
# Seen with  JobRunr 9.0.1, H2 2.3.232. Needs Java 17 and Maven (mvn).
# Expected   A recurring job fails while the mail server is down. As soon as that is up again, the next run succeeds.
# Seen       There is no next run. The one that failed waits to be tried again, and until then JobRunr creates no other. Each wait
#            is three times as long as the one before. After three hours without the mail server, the next mail is sent five
#            hours after its return.
# Matters    Everything works again, and still nothing is sent.
# Do         Give recurring jobs withAmountOfRetries(0), as this script does for the second job. The next run takes over.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.jobrunr</groupId><artifactId>jobrunr</artifactId><version>9.0.1</version></dependency>
    <dependency><groupId>com.h2database</groupId><artifactId>h2</artifactId><version>2.3.232</version></dependency>
    <dependency><groupId>com.google.code.gson</groupId><artifactId>gson</artifactId><version>2.13.2</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>2.0.17</version></dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=lib

cat > Finding.java << 'JAVA'
import static org.jobrunr.scheduling.RecurringJobBuilder.aRecurringJob;
import static org.jobrunr.server.BackgroundJobServerConfiguration.usingStandardBackgroundJobServerConfiguration;

import java.time.Duration;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import org.jobrunr.configuration.JobRunr;
import org.jobrunr.scheduling.BackgroundJob;
import org.jobrunr.storage.sql.common.SqlStorageProviderFactory;

public class Finding {
    /** When each job has sent its first mail. */
    static final Map<String, Long> sent = new ConcurrentHashMap<>();
    static final AtomicInteger failures = new AtomicInteger();
    static volatile boolean down = true;

    static long seconds() { return System.nanoTime() / 1_000_000_000; }

    public static void send(String job) {
        if (down) {
            if (job.equals("usual")) failures.incrementAndGet();
            throw new IllegalStateException("The mail server is down.");
        }
        sent.putIfAbsent(job, seconds());
    }

    public static void main(String[] arguments) throws Exception {
        var database = new org.h2.jdbcx.JdbcDataSource();
        database.setURL("jdbc:h2:mem:jobs;DB_CLOSE_DELAY=-1");
        JobRunr.configure().useStorageProvider(SqlStorageProviderFactory.using(database))
            .useBackgroundJobServer(usingStandardBackgroundJobServerConfiguration().andPollIntervalInSeconds(5)).initialize();
        var interval = Duration.ofSeconds(10);
        BackgroundJob.createRecurrently(aRecurringJob().withId("usual").withInterval(interval).withJobLambda(() -> send("usual")));
        BackgroundJob.createRecurrently(aRecurringJob().withId("once").withInterval(interval).withAmountOfRetries(0)
            .withJobLambda(() -> send("once")));

        for (int i = 0; i < 600 && failures.get() == 0; i++) Thread.sleep(100);
        long begin = seconds();
        for (int i = 0; i < 1200 && failures.get() < 4; i++) Thread.sleep(100);
        long end = seconds();
        down = false;
        for (int i = 0; i < 1200 && sent.size() < 2; i++) Thread.sleep(100);
        long usual = sent.get("usual") - end, once = sent.get("once") - end;
        System.out.println("The mail server was down for " + (end - begin) + " seconds. A job that is due every ten seconds sends again "
            + usual + " seconds later, without retries " + once + " seconds later.");
        if (usual < 60 || once > 30) throw new IllegalStateException("This is not what the top of the script says.");
        System.exit(0);
    }
}
JAVA
javac -cp 'lib/*' -d classes Finding.java
timeout 400 java -cp 'classes:lib/*' Finding
