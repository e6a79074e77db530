import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.GlobalConfiguration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.*;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.kafka.common.utils.Utils;

/** Submits a job that copies `input` to `output` exactly once, to the cluster of ./config.yaml. */
public class FlinkCopy {
    public static void main(String[] arguments) throws Exception {
        var settings = Utils.loadProps(arguments[0]);
        var source = KafkaSource.<String>builder().setProperties(settings).setTopics("input").setGroupId("copy")
            .setValueOnlyDeserializer(new SimpleStringSchema()).build();
        var serializer = KafkaRecordSerializationSchema.<String>builder().setTopic("output")
            .setKeySerializationSchema(new SimpleStringSchema())
            .setValueSerializationSchema(new SimpleStringSchema()).build();
        var sink = KafkaSink.<String>builder().setKafkaProducerConfig(settings).setRecordSerializer(serializer)
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE).setTransactionalIdPrefix("copy")
            .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[1])).build();
        var environment = new StreamExecutionEnvironment(GlobalConfiguration.loadConfiguration("."));
        environment.fromSource(source, WatermarkStrategy.noWatermarks(), "input").rebalance().sinkTo(sink);
        System.out.println(environment.executeAsync().getJobID());
    }
}
