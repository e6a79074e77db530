#!/usr/bin/env bash
# Spring Batch: a job that failed and is started again leaves out as many rows as it had already done, and reports success
#
# Seen with  Spring Batch 5.2.6 and 6.1.0, H2 2.3.232. Needs Java 17 and Maven (mvn).
# Expected   A job sends the mails that are not sent yet, and marks each as sent. It fails in the midst of them. Started again,
#            it sends the rest.
# Seen       Spring Batch has noted that 40 rows were done. So it skips 40 rows of the query. But the query no longer returns
#            those that are done, so it skips 40 that are open.
# Matters    They are never sent. The job is COMPLETED, and cannot be started again for this day.
# Do         Call saveState(false) on a reader whose query leaves out what is done. This script does that the second time.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat > pom.xml << 'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.springframework.batch</groupId><artifactId>spring-batch-core</artifactId><version>5.2.6</version></dependency>
    <dependency><groupId>com.h2database</groupId><artifactId>h2</artifactId><version>2.3.232</version></dependency>
  </dependencies>
</project>
XML
mvn -B -q org.apache.maven.plugins:maven-dependency-plugin:2.8:copy-dependencies -DoutputDirectory=lib

cat > Finding.java << 'JAVA'
import javax.sql.DataSource;
import org.springframework.batch.core.Job;
import org.springframework.batch.core.JobParametersBuilder;
import org.springframework.batch.core.configuration.annotation.EnableBatchProcessing;
import org.springframework.batch.core.job.builder.JobBuilder;
import org.springframework.batch.core.launch.JobLauncher;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.batch.core.step.builder.StepBuilder;
import org.springframework.batch.item.database.builder.JdbcCursorItemReaderBuilder;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.core.io.ClassPathResource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.init.DatabasePopulatorUtils;
import org.springframework.jdbc.datasource.init.ResourceDatabasePopulator;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;

@EnableBatchProcessing
class Finding {
    static boolean mailServerIsAway;

    @Bean DataSource dataSource() {
        var source = new DriverManagerDataSource("jdbc:h2:./shop", "sa", "");
        DatabasePopulatorUtils.execute(
            new ResourceDatabasePopulator(new ClassPathResource("org/springframework/batch/core/schema-h2.sql")), source);
        return source;
    }

    @Bean PlatformTransactionManager transactionManager(DataSource source) {
        return new JdbcTransactionManager(source);
    }

    static Job job(String day, boolean saveState, JobRepository jobs, PlatformTransactionManager transactions, DataSource source) {
        var database = new JdbcTemplate(source);
        var reader = new JdbcCursorItemReaderBuilder<Integer>().name("mails").dataSource(source).saveState(saveState)
            .sql("SELECT id FROM mails WHERE NOT sent ORDER BY id").rowMapper((row, number) -> row.getInt(1)).build();
        var step = new StepBuilder("send", jobs).<Integer, Integer>chunk(10, transactions).reader(reader).writer(mails -> {
            for (int id : mails) {
                if (mailServerIsAway && id == 45) throw new IllegalStateException("the mail server is away");
                database.update("UPDATE mails SET sent = TRUE WHERE id = ?", id);
            }
        }).build();
        return new JobBuilder(day, jobs).start(step).build();
    }

    public static void main(String[] arguments) throws Exception {
        var context = new AnnotationConfigApplicationContext(Finding.class);
        var source = context.getBean(DataSource.class);
        var database = new JdbcTemplate(source);
        var left = new int[2];
        for (boolean saveState : new boolean[] {true, false}) {
            database.execute("DROP TABLE IF EXISTS mails; CREATE TABLE mails (id INT PRIMARY KEY, sent BOOLEAN DEFAULT FALSE)");
            database.execute("INSERT INTO mails (id) SELECT x FROM SYSTEM_RANGE(1, 100)");
            System.out.println(saveState ? "100 mails:" : "The same with saveState(false):");
            for (boolean away : new boolean[] {true, false}) {
                mailServerIsAway = away;
                var job = job(saveState ? "monday" : "tuesday", saveState, context.getBean(JobRepository.class),
                    context.getBean(PlatformTransactionManager.class), source);
                var run = context.getBean(JobLauncher.class).run(job, new JobParametersBuilder().toJobParameters());
                left[saveState ? 0 : 1] = database.queryForObject("SELECT COUNT(*) FROM mails WHERE NOT sent", Integer.class);
                System.out.println("  " + run.getStatus() + ", not sent: " + left[saveState ? 0 : 1]);
            }
        }
        if (left[0] != 40 || left[1] != 0) {
            System.out.println("This is not what the top of the script says.");
            System.exit(1);
        }
    }
}
JAVA
timeout 120 java -cp 'lib/*' Finding.java 2> log || { grep -v '^SLF4J' log; exit 1; }
