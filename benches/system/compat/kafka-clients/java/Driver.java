// Kafka's own client, whose producer is idempotent by default.
import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.serialization.*;

public class Driver {
    static final String NAME = System.getenv("NAME");
    static final int PARTITIONS = Integer.parseInt(System.getenv("PARTITIONS"));

    public static void main(String[] arguments) throws Exception {
        var config = new HashMap<String, Object>();
        config.putAll(Map.of("bootstrap.servers", System.getenv("KAFKA_BROKERS"), "client.id", NAME));
        var login = "org.apache.kafka.common.security.plain.PlainLoginModule required username='%s' password='%s';";
        config.putAll(Map.of("security.protocol", "SASL_PLAINTEXT", "sasl.mechanism", "PLAIN"));
        config.put("sasl.jaas.config", login.formatted(NAME, System.getenv("PASSWORD")));
        if (arguments[0].equals("produce")) produce(config);
        else if (arguments[0].equals("transform")) transform(config);
        else consume(config, arguments[0].equals("observe"));
    }

    static void produce(Map<String, Object> config) throws InterruptedException {
        config.putAll(Map.of("acks", "all", "batch.size", 512, "compression.type", System.getenv("COMPRESSION")));
        var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            var values = input.nextLine().split(" ");
            var results = Arrays.stream(values).map(Driver::record).map(producer::send).toList();
            producer.flush();
            for (int index = 0; index < values.length; index++) {
                try {
                    results.get(index).get();
                } catch (ExecutionException error) {
                    System.err.println(error);
                    System.out.print(values[index] + " ");
                }
            }
            System.out.println();
        }
    }

    static ProducerRecord<String, String> record(String value) {
        return new ProducerRecord<>(NAME, Integer.parseInt(value) % PARTITIONS, null, value);
    }

    static void consume(Map<String, Object> config, boolean printsRebalances) {
        var protocol = System.getenv("GROUP_PROTOCOL");
        config.putAll(Map.of("group.id", NAME, "group.protocol", protocol, "auto.offset.reset", "earliest"));
        var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        if (printsRebalances) consumer.subscribe(List.of(NAME), new RebalancePrinter());
        else consumer.subscribe(List.of(NAME));
        while (true) consumer.poll(Duration.ofSeconds(1)).forEach(record -> System.out.println(record.value()));
    }

    static class RebalancePrinter implements ConsumerRebalanceListener {
        public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
            System.out.println("assigned " + partitions.size());
        }

        public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
            System.out.println("revoked " + partitions.size());
        }

        public void onPartitionsLost(Collection<TopicPartition> partitions) {
            System.out.println("lost " + partitions.size());
        }
    }

    static void transform(Map<String, Object> config) {
        config.putAll(Map.of("client.id", System.getenv("WORKER"), "transactional.id", System.getenv("WORKER")));
        var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
        producer.initTransactions();
        config.putAll(Map.of("group.id", NAME, "auto.offset.reset", "earliest", "enable.auto.commit", false,
            "isolation.level", "read_committed", "session.timeout.ms", 6000, "heartbeat.interval.ms", 1000));
        var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(NAME));
        for (var plans = new Scanner(System.in); ; ) {
            var records = consumer.poll(Duration.ofSeconds(1));
            if (records.isEmpty()) continue;
            var committed = transact(producer, consumer.groupMetadata(), records, plans);
            System.out.println(committed ? "committed" : "aborted");
            if (!committed) records.partitions().forEach(it -> consumer.seek(it, records.records(it).get(0).offset()));
        }
    }

    // Returns whether the transaction has committed.
    static boolean transact(Producer<String, String> producer, ConsumerGroupMetadata group,
            ConsumerRecords<String, String> records, Scanner plans) {
        var values = new ArrayList<String>();
        var offsets = new HashMap<TopicPartition, OffsetAndMetadata>();
        for (var record : records) {
            values.add(record.value());
            offsets.put(new TopicPartition(NAME, record.partition()), new OffsetAndMetadata(record.offset() + 1));
        }
        System.out.println("begin " + String.join(" ", values));
        var attempt = plans.next();
        var plan = plans.next();
        producer.beginTransaction();
        try {
            for (var value : values) {
                var partition = Integer.parseInt(value) % PARTITIONS;
                producer.send(new ProducerRecord<>(NAME + "-results", partition, null, value + " " + attempt));
            }
            if (plan.equals("abort-early")) {
                System.out.println("sent");
                plans.next();
            } else {
                producer.sendOffsetsToTransaction(offsets, group);
            }
            if (plan.equals("commit")) {
                producer.commitTransaction();
                return true;
            }
        } catch (KafkaException error) {
            // After a fatal error or an unknown outcome, the abort fails too.
            System.err.println(error);
        }
        producer.abortTransaction();
        return false;
    }
}
