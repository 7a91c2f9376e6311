import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.common.config.ConfigResource;

/** Waits for a line of input, and then creates a topic and describes another concurrently. */
public class AdminRetries {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0]);
        try (Admin first = Admin.create(settings); Admin second = Admin.create(settings)) {
            first.createTopics(List.of(new NewTopic("old", 1, (short) 1))).all().get();
            second.listTopics().names().get();
            System.out.println("ready");
            System.in.read();
            var created = first.createTopics(List.of(new NewTopic("new", 1, (short) 1)));
            var old = new ConfigResource(ConfigResource.Type.TOPIC, "old");
            second.describeConfigs(List.of(old)).all().get();
            created.all().get();
        }
    }
}
