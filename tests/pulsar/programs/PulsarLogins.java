import java.net.URI;
import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.api.Authentication;
import org.apache.pulsar.client.api.AuthenticationFactory;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.impl.auth.oauth2.AuthenticationFactoryOAuth2;

/**
 * Produces for some seconds and calls the admin API. The arguments are the two URLs, the trusted
 * certificate, the seconds, and either a client certificate and its key, or the URLs of an issuer
 * and of the credentials.
 */
public class PulsarLogins {
    static Authentication login(String[] args) throws Exception {
        if (!args[4].startsWith("http")) {
            return AuthenticationFactory.TLS(args[4], args[5]);
        }
        return AuthenticationFactoryOAuth2.clientCredentials(
                URI.create(args[4]).toURL(), URI.create(args[5]).toURL(), "corfu");
    }

    public static void main(String[] args) throws Exception {
        try (var client = PulsarClient.builder().serviceUrl(args[0])
                        .tlsTrustCertsFilePath(args[2]).authentication(login(args)).build();
                var admin = PulsarAdmin.builder().serviceHttpUrl(args[1])
                        .tlsTrustCertsFilePath(args[2]).authentication(login(args)).build();
                var producer = client.newProducer().topic("shop.pulsar-java").create()) {
            for (int i = 0; i < 10 * Integer.parseInt(args[3]); i++) {
                producer.send(new byte[1]);
                Thread.sleep(100);
            }
            System.out.println("disconnected at " + producer.getLastDisconnectedTimestamp());
            var stats = admin.topics().getStats(producer.getTopic());
            System.out.println("producers " + stats.getPublishers().size());
        }
    }
}
