import java.io.FileReader;
import java.io.IOException;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;

/**
 * Counts the records of each key of "in", and writes to "out" the number that this count stands for:
 * the one that came in, as long as its state is right. Its arguments: the brokers, and how many keys there are.
 * A third argument names a file with further settings, such as those of a login.
 */
public class StreamsCount {
    public static void main(String[] arguments) throws IOException {
        long keys = Long.parseLong(arguments[1]);
        var builder = new StreamsBuilder();
        builder.<String, String>stream("in")
            .repartition()
            .groupByKey()
            .count()
            .toStream()
            .mapValues((key, count) -> Long.toString((count - 1) * keys + Long.parseLong(key)))
            .to("out");
        var settings = new Properties();
        settings.putAll(Map.of(
            "application.id", "streams",
            "bootstrap.servers", arguments[0],
            "processing.guarantee", "exactly_once_v2",
            "group.instance.id", "only",
            "compression.type", "zstd",
            "state.dir", "state",
            "statestore.cache.max.bytes", 0,
            "default.key.serde", Serdes.StringSerde.class,
            "default.value.serde", Serdes.StringSerde.class));
        if (arguments.length > 2) {
            try (var file = new FileReader(arguments[2])) {
                settings.load(file);
            }
        }
        new KafkaStreams(builder.build(), new StreamsConfig(settings)).start();
    }
}
