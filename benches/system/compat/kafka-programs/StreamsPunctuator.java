import java.io.File;
import java.time.Duration;
import java.util.ArrayList;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.processor.PunctuationType;
import org.apache.kafka.streams.processor.api.*;
import org.apache.kafka.streams.processor.api.Record;
import org.apache.kafka.streams.state.*;

/**
 * Stores the orders of `input`. While the file `due` exists, a punctuator moves them to `output`. The first instance
 * that does so renames the file `stall` to `stalled`, and does not commit until that is deleted.
 */
public class StreamsPunctuator implements Processor<String, String, String, String> {
    KeyValueStore<String, String> store;

    public void init(ProcessorContext<String, String> context) {
        store = context.getStateStore("orders");
        context.schedule(Duration.ofMillis(200), PunctuationType.WALL_CLOCK_TIME, now -> {
            var orders = new ArrayList<String>();
            try (var all = store.all()) {
                all.forEachRemaining(entry -> orders.add(entry.key));
            }
            if (orders.isEmpty() || !new File("due").exists()) return;
            for (var order : orders) {
                store.delete(order);
                context.forward(new Record<>(order, order, now));
            }
            var stalled = new File("stalled");
            if (new File("stall").renameTo(stalled)) {
                while (stalled.exists()) LockSupport.parkNanos(100_000_000);
            }
        });
    }

    public void process(Record<String, String> order) {
        store.put(order.value(), "");
    }

    public static void main(String[] arguments) throws Exception {
        var supplier = Stores.inMemoryKeyValueStore("orders");
        var store = Stores.keyValueStoreBuilder(supplier, Serdes.String(), Serdes.String());
        var topology = new Topology().addSource("input", "input").addProcessor("due", StreamsPunctuator::new, "input")
            .addStateStore(store, "due").addSink("output", "output", "due");
        var settings = Utils.loadProps(arguments[0]);
        settings.put("state.dir", arguments[1]);
        settings.put("application.id", "totals");
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        settings.put("max.poll.interval.ms", 10_000);
        settings.put("transaction.timeout.ms", 120_000);
        new KafkaStreams(topology, settings).start();
    }
}
