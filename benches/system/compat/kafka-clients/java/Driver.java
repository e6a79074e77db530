// Kafka's own client, whose producer is idempotent by default.
import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

public class Driver {
    static final String NAME = System.getenv("NAME");

    public static void main(String[] arguments) throws Exception {
        var config = new HashMap<String, Object>();
        config.putAll(Map.of("bootstrap.servers", System.getenv("KAFKA_BROKERS"), "client.id", NAME));
        if (arguments[0].equals("produce")) produce(config);
        else consume(config);
    }

    static void produce(Map<String, Object> config) throws InterruptedException {
        config.putAll(Map.of("acks", "all", "batch.size", 512));
        var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            var values = Arrays.stream(input.nextLine().split(" "));
            var results = values.map(value -> producer.send(new ProducerRecord<>(NAME, value))).toList();
            producer.flush();
            int acknowledged = 0;
            try {
                for (; acknowledged < results.size(); acknowledged++) results.get(acknowledged).get();
            } catch (ExecutionException error) {
                error.printStackTrace();
            }
            System.out.println(acknowledged);
        }
    }

    static void consume(Map<String, Object> config) {
        var protocol = System.getenv("GROUP_PROTOCOL");
        config.putAll(Map.of("group.id", NAME, "group.protocol", protocol, "auto.offset.reset", "earliest"));
        var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(NAME));
        while (true) consumer.poll(Duration.ofSeconds(1)).forEach(record -> System.out.println(record.value()));
    }
}
