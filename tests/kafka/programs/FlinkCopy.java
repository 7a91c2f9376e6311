import java.util.Map;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.connectors.kafka.partitioner.FlinkFixedPartitioner;

/** Copies the topic "in" to "out", exactly once. Its arguments: the brokers, and how it names transactions. */
public class FlinkCopy {
    static volatile boolean hasFailed;

    /** Makes Flink go back to a checkpoint: it commits that one's transactions again, and aborts later ones. */
    static String failOnce(String number) {
        if (number.equals("50000") && !hasFailed) {
            hasFailed = true;
            throw new IllegalStateException("failing on purpose");
        }
        return number;
    }

    public static void main(String[] arguments) throws Exception {
        var flink = StreamExecutionEnvironment.createLocalEnvironment(2, Configuration.fromMap(Map.of(
            "execution.checkpointing.interval", "1 s",
            "rest.bind-address", "127.0.0.1",
            "jobmanager.bind-host", "127.0.0.1")));
        var source = KafkaSource.<String>builder()
            .setBootstrapServers(arguments[0])
            .setTopics("in")
            .setGroupId("flink")
            .setValueOnlyDeserializer(new SimpleStringSchema())
            .build();
        var sink = KafkaSink.<String>builder()
            .setBootstrapServers(arguments[0])
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
            .setTransactionalIdPrefix("flink")
            .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[1]))
            .setProperty("transaction.timeout.ms", "900000")
            .setProperty("compression.type", "lz4")
            .setRecordSerializer(KafkaRecordSerializationSchema.<String>builder()
                .setTopic("out")
                .setPartitioner(new FlinkFixedPartitioner<String>())
                .setValueSerializationSchema(new SimpleStringSchema())
                .build())
            .build();
        flink.fromSource(source, WatermarkStrategy.noWatermarks(), "in").map(FlinkCopy::failOnce).sinkTo(sink);
        flink.execute();
    }
}
