import java.util.Map;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.kstream.*;

/** Counts the values of the topic `words` in four partitions with RocksDB, and writes each new count to `counts`. */
public class WordCount {
    public static void main(String[] arguments) {
        var builder = new StreamsBuilder();
        builder.<String, String>stream("words").selectKey((key, word) -> word)
            .repartition(Repartitioned.<String, String>numberOfPartitions(4).withName("by-word"))
            .groupByKey().count(Materialized.as("totals"))
            .toStream().mapValues(count -> count.toString()).to("counts");
        new KafkaStreams(builder.build(), new StreamsConfig(Map.of(
            "bootstrap.servers", arguments[0], "state.dir", arguments[1], "application.id", "word-count",
            "default.key.serde", Serdes.StringSerde.class, "default.value.serde", Serdes.StringSerde.class,
            "statestore.cache.max.bytes", 0, "commit.interval.ms", 2000, "repartition.purge.interval.ms", 2000
        ))).start();
    }
}
