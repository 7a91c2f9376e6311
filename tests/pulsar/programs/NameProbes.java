import java.util.*;
import java.util.concurrent.*;
import org.apache.pulsar.client.admin.*;
import org.apache.pulsar.client.api.*;
import org.apache.pulsar.common.policies.data.*;

/** Probes unusual names, and the names of retry topics. Arguments: SERVICE_URL ADMIN_URL. */
public class NameProbes {
  static final List<String> NAMES = List.of(
      "a b", "a+b", "a%20b", "100%", "a:b=c", "a?b#c&d;e", "{a}[b]|\"c\"", "a@b,c$(d)*!~'",
      "\u00e9\u8ba2\u5355\ud83d\ude00", "__a", "n".repeat(600));

  static PulsarClient client, httpClient;
  static PulsarAdmin admin;

  public static void main(String[] arguments) throws Exception {
    client = PulsarClient.builder().serviceUrl(arguments[0]).build();
    httpClient = PulsarClient.builder().serviceUrl(arguments[1]).build();
    admin = PulsarAdmin.builder().serviceHttpUrl(arguments[1]).build();
    var tenant = TenantInfo.builder().allowedClusters(Set.of("standalone")).build();
    admin.tenants().createTenant("t:1=.x", tenant);
    admin.namespaces().createNamespace("t:1=.x/n:2=.y");
    probe("namespaces", () -> admin.namespaces().getNamespaces("t:1=.x"));
    probe("namespace", () -> useTopic("t:1=.x/n:2=.y", "t", "s"));
    probe("slash", () -> useTopic("public/default", "slash", "a/b"));
    for (String name : NAMES) {
      probe("topic-" + NAMES.indexOf(name), () -> useTopic("public/default", name, name));
      probe("partitioned-" + NAMES.indexOf(name), () -> usePartitions(name));
    }
    probe("retry", () -> retry("billing"));
    probe("retry-with-space", () -> retry("my billing"));
    probe("retry-in-old-topic", NameProbes::drainOldRetryTopic);
    probe("retry-after-old-topic", () -> retry("old"));
    System.exit(0);
  }

  /** Uses `name` for a subscription, a producer and a consumer. */
  static Object useTopic(String namespace, String local, String name) throws Exception {
    String topic = "persistent://" + namespace + "/" + local;
    Topics topics = admin.topics();
    List<Object> seen = new ArrayList<>();
    topics.createNonPartitionedTopic(topic);
    topics.createSubscription(topic, name, MessageId.earliest);
    seen.add(topics.getList(namespace).contains(topic));
    try (var producer = httpClient.newProducer(Schema.STRING).topic(topic).producerName(name).create()) {
      producer.send("first");
      MessageId second = producer.send("second");
      topics.skipAllMessages(topic, name);
      topics.resetCursor(topic, name, second);
      topics.resetCursor(topic, name, 1);
      topics.skipMessages(topic, name, 1);
    }
    topics.unload(topic);
    var builder = client.newConsumer(Schema.AUTO_CONSUME()).topic(topic).consumerName(name);
    try (var consumer = builder.subscriptionName(name).subscribe()) {
      var message = consumer.receive(20, TimeUnit.SECONDS);
      seen.add(message.getValue().getNativeObject());
      seen.add(message.getProducerName().equals(name));
      seen.add(topics.getStats(topic).getSubscriptions().keySet().equals(Set.of(name)));
    }
    topics.deleteSubscription(topic, name);
    seen.add(topics.getSubscriptions(topic));
    topics.delete(topic);
    seen.add(topics.getList(namespace).contains(topic));
    return seen;
  }

  static Object usePartitions(String name) throws Exception {
    String topic = "persistent://public/default/p" + name;
    admin.topics().createPartitionedTopic(topic, 1);
    admin.topics().updatePartitionedTopic(topic, 2);
    var seen = List.of(
        client.getPartitionsForTopic(topic, false).get().size(),
        admin.topics().getPartitionedTopicList("public/default").contains(topic));
    admin.topics().deletePartitionedTopic(topic);
    return seen;
  }

  /** Returns the topic through which a retried message comes back. */
  static Object retry(String subscription) throws Exception {
    try (var consumer = retrying(subscription).subscribe()) {
      retryOne(consumer, 1);
      return consumer.receive(20, TimeUnit.SECONDS).getTopicName();
    }
  }

  static Object drainOldRetryTopic() throws Exception {
    var policy = DeadLetterPolicy.builder().maxRedeliverCount(5).retryLetterTopic("old-RETRY");
    try (var consumer = retrying("old").deadLetterPolicy(policy.build()).subscribe()) {
      retryOne(consumer, 2);
    }
    try (var consumer = retrying("old").subscribe()) {
      return consumer.receive(20, TimeUnit.SECONDS).getTopicName();
    } finally {
      admin.topics().delete("old-RETRY");
    }
  }

  static ConsumerBuilder<byte[]> retrying(String subscription) {
    return client.newConsumer().topic("orders").subscriptionName(subscription)
        .subscriptionType(SubscriptionType.Shared).enableRetry(true).isAckReceiptEnabled(true);
  }

  static void retryOne(Consumer<byte[]> consumer, int seconds) throws Exception {
    try (var producer = client.newProducer().topic("orders").create()) {
      producer.send(new byte[1]);
    }
    consumer.reconsumeLater(consumer.receive(20, TimeUnit.SECONDS), seconds, TimeUnit.SECONDS);
  }

  static void probe(String name, Callable<Object> probe) {
    try {
      System.out.println(name + " " + probe.call());
    } catch (Exception error) {
      error.printStackTrace();
      System.out.println(name + " " + error.getClass().getSimpleName());
    }
  }
}
