import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.kstream.*;

/** Sums the numbers of `input` by their last digit in RocksDB, and writes "NUMBER TOTAL" to `output` for each. */
public class StreamsTotals {
    static String add(String digit, String number, String previous) {
        return number + " " + (Long.parseLong(previous.split(" ")[1]) + Long.parseLong(number));
    }

    public static void main(String[] arguments) throws Exception {
        var builder = new StreamsBuilder();
        builder.<String, String>stream("input").groupBy((key, number) -> number.substring(number.length() - 1))
            .aggregate(() -> "0 0", StreamsTotals::add, Materialized.as("store")).toStream().to("output");
        var settings = Utils.loadProps(arguments[0]);
        settings.put("state.dir", arguments[1]);
        settings.put("application.id", "totals");
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        // The cache would merge the results of one key.
        settings.put("statestore.cache.max.bytes", 0);
        new KafkaStreams(builder.build(), settings).start();
    }
}
