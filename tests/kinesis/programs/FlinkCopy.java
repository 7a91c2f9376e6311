import java.io.PrintStream;
import java.util.Map;
import java.util.Properties;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.kinesis.sink.KinesisStreamsSink;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.connectors.kinesis.FlinkKinesisConsumer;

/** Copies the stream "in" to read.txt and to the stream "out". Arguments: the endpoint, and POLLING or EFO. */
public class FlinkCopy {
    static PrintStream output;

    static String written(String number) {
        output.println(number);
        return number;
    }

    public static void main(String[] arguments) throws Exception {
        output = new PrintStream("read.txt");
        var flink = StreamExecutionEnvironment.createLocalEnvironment(2, Configuration.fromMap(Map.of(
            "execution.checkpointing.interval", "1 s",
            "restart-strategy.type", "fixed-delay",
            "restart-strategy.fixed-delay.attempts", "100",
            "rest.bind-address", "127.0.0.1",
            "jobmanager.bind-host", "127.0.0.1")));
        var aws = Map.of(
            "aws.endpoint", arguments[0],
            "aws.region", "eu-west-1",
            "aws.credentials.provider", "BASIC",
            "aws.credentials.provider.basic.accesskeyid", "example",
            "aws.credentials.provider.basic.secretkey", "example");
        Properties reading = new Properties(), writing = new Properties();
        writing.putAll(aws);
        reading.putAll(aws);
        reading.putAll(Map.of(
            "flink.stream.initpos", "TRIM_HORIZON",
            "flink.shard.discovery.intervalmillis", "1000",
            "flink.stream.recordpublisher", arguments[1],
            "flink.stream.efo.consumername", "flink"));
        var source = new FlinkKinesisConsumer<>("in", new SimpleStringSchema(), reading);
        var sink = KinesisStreamsSink.<String>builder()
            .setKinesisClientProperties(writing)
            .setStreamName("out")
            .setSerializationSchema(new SimpleStringSchema())
            .setPartitionKeyGenerator(number -> number)
            .build();
        flink.addSource(source).map(FlinkCopy::written).sinkTo(sink);
        flink.execute();
    }
}
