import java.util.Map;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.springframework.context.annotation.*;
import org.springframework.kafka.annotation.*;
import org.springframework.kafka.config.*;
import org.springframework.kafka.core.*;
import org.springframework.kafka.listener.ConsumerSeekAware;

/** Declares two topics and listens to both. Prints each value, and the size of each assignment. */
@Configuration
@EnableKafka
public class Listener implements ConsumerSeekAware {
    static Map<String, Object> settings;

    public static void main(String[] arguments) {
        settings = Map.of("bootstrap.servers", arguments[0], "auto.offset.reset", "earliest",
            "partition.assignment.strategy", RoundRobinAssignor.class.getName());
        new AnnotationConfigApplicationContext(Listener.class);
    }

    @Bean
    KafkaAdmin admin() {
        var admin = new KafkaAdmin(Map.of("bootstrap.servers", settings.get("bootstrap.servers")));
        admin.setFatalIfBrokerNotAvailable(true);
        return admin;
    }

    @Bean
    KafkaAdmin.NewTopics topics() {
        return new KafkaAdmin.NewTopics(
            TopicBuilder.name("left").partitions(3).build(), TopicBuilder.name("right").compact().build());
    }

    @Bean
    ConcurrentKafkaListenerContainerFactory<String, String> kafkaListenerContainerFactory() {
        var factory = new ConcurrentKafkaListenerContainerFactory<String, String>();
        factory.setConsumerFactory(
            new DefaultKafkaConsumerFactory<>(settings, new StringDeserializer(), new StringDeserializer()));
        return factory;
    }

    @KafkaListener(groupId = "spring", topics = {"left", "right"})
    void listen(String value) {
        System.out.println(value);
    }

    @Override
    public void onPartitionsAssigned(Map<TopicPartition, Long> assigned, ConsumerSeekCallback callback) {
        System.out.println("assigned " + assigned.size());
    }
}
