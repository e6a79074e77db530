// Kafka's own client, whose producer is idempotent by default.
import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.*;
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
        else consume(config);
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

    static void consume(Map<String, Object> config) {
        var protocol = System.getenv("GROUP_PROTOCOL");
        config.putAll(Map.of("group.id", NAME, "group.protocol", protocol, "auto.offset.reset", "earliest"));
        var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(NAME));
        while (true) consumer.poll(Duration.ofSeconds(1)).forEach(record -> System.out.println(record.value()));
    }
}
