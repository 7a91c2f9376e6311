import java.util.Properties;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/** Produces for some seconds with the settings on stdin, and prints its connections' counters. */
public class KafkaLogins {
    public static void main(String[] args) throws Exception {
        var settings = new Properties();
        settings.load(System.in);
        var text = new StringSerializer();
        try (var producer = new KafkaProducer<>(settings, text, text)) {
            for (int i = 0; i < 10 * Integer.parseInt(args[0]); i++) {
                producer.send(new ProducerRecord<>("shop.java", "x")).get();
                Thread.sleep(100);
            }
            producer.metrics().forEach((name, metric) -> {
                if (name.group().equals("producer-metrics")) {
                    System.out.println(name.name() + "=" + metric.metricValue());
                }
            });
        }
    }
}
