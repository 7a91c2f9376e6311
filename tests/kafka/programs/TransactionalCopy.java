import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Copies each partition of "in" to "out" in transactions, and exits at the first exception.
 * Arguments: the bootstrap servers and the group protocol.
 */
public class TransactionalCopy {
    public static void main(String[] arguments) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0],
            "group.protocol", arguments[1],
            "group.id", "copy",
            "transactional.id", "copy",
            "enable.auto.commit", false,
            "max.poll.records", 10_000,
            "auto.offset.reset", "earliest");
        var deserializer = new StringDeserializer();
        var serializer = new StringSerializer();
        try (var consumer = new KafkaConsumer<>(settings, deserializer, deserializer);
             var producer = new KafkaProducer<>(settings, serializer, serializer)) {
            producer.initTransactions();
            consumer.subscribe(List.of("in"));
            while (true) {
                var records = consumer.poll(Duration.ofSeconds(1));
                if (records.isEmpty()) {
                    continue;
                }
                producer.beginTransaction();
                for (var each : records) {
                    producer.send(new ProducerRecord<>("out", each.partition(), null, each.value()));
                }
                producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
                producer.commitTransaction();
            }
        }
    }
}
