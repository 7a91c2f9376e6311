import java.io.PrintStream;
import java.net.URI;
import software.amazon.awssdk.auth.credentials.AwsBasicCredentials;
import software.amazon.awssdk.auth.credentials.StaticCredentialsProvider;
import software.amazon.awssdk.awscore.client.builder.AwsClientBuilder;
import software.amazon.awssdk.core.SdkBytes;
import software.amazon.awssdk.regions.Region;
import software.amazon.awssdk.services.cloudwatch.CloudWatchAsyncClient;
import software.amazon.awssdk.services.dynamodb.DynamoDbAsyncClient;
import software.amazon.awssdk.services.kinesis.KinesisAsyncClient;
import software.amazon.kinesis.common.*;
import software.amazon.kinesis.coordinator.Scheduler;
import software.amazon.kinesis.exceptions.InvalidStateException;
import software.amazon.kinesis.exceptions.ShutdownException;
import software.amazon.kinesis.lifecycle.events.*;
import software.amazon.kinesis.metrics.NullMetricsFactory;
import software.amazon.kinesis.processor.*;
import software.amazon.kinesis.retrieval.polling.PollingConfig;

/** Writes the records of the stream "in" to read.txt. Arguments: the endpoints of Kinesis and DynamoDB, and the mode. */
public class KclReader implements ShardRecordProcessor {
    static PrintStream output;

    static <B extends AwsClientBuilder<B, C>, C> C client(B builder, String endpoint) {
        var credentials = StaticCredentialsProvider.create(AwsBasicCredentials.create("example", "example"));
        return builder.endpointOverride(URI.create(endpoint)).region(Region.EU_WEST_1).credentialsProvider(credentials).build();
    }

    public static void main(String[] arguments) throws Exception {
        output = new PrintStream("read.txt");
        var kinesis = client(KinesisClientUtil.adjustKinesisClientBuilder(KinesisAsyncClient.builder()), arguments[0]);
        var dynamoDb = client(DynamoDbAsyncClient.builder(), arguments[1]);
        // KCL requires this client, but does not call it with NullMetricsFactory.
        var cloudWatch = client(CloudWatchAsyncClient.builder(), arguments[1]);
        var start = InitialPositionInStreamExtended.newInitialPosition(InitialPositionInStream.TRIM_HORIZON);
        var configs = new ConfigsBuilder(new SingleStreamTracker("in", start), "reader", kinesis, dynamoDb, cloudWatch, "worker", KclReader::new);
        var leases = configs.leaseManagementConfig().failoverTimeMillis(4000).leaseAssignmentIntervalMillis(2000L);
        // Worker metrics would query the EC2 metadata address.
        leases.workerUtilizationAwareAssignmentConfig().disableWorkerMetrics(true);
        var retrieval = configs.retrievalConfig();
        if (arguments[2].equals("polling")) {
            retrieval.retrievalSpecificConfig(new PollingConfig("in", kinesis).idleTimeBetweenReadsInMillis(200));
        }
        new Scheduler(
            configs.checkpointConfig(),
            configs.coordinatorConfig().parentShardPollIntervalMillis(1000),
            leases,
            configs.lifecycleConfig(),
            configs.metricsConfig().metricsFactory(new NullMetricsFactory()),
            configs.processorConfig(),
            retrieval).run();
    }

    static void checkpoint(RecordProcessorCheckpointer checkpointer) {
        try {
            checkpointer.checkpoint();
        } catch (InvalidStateException | ShutdownException error) {
            throw new IllegalStateException(error);
        }
    }

    public void processRecords(ProcessRecordsInput input) {
        input.records().forEach(each -> output.println(SdkBytes.fromByteBuffer(each.data()).asUtf8String()));
        checkpoint(input.checkpointer());
    }

    public void shardEnded(ShardEndedInput input) {
        checkpoint(input.checkpointer());
    }

    public void initialize(InitializationInput input) {}

    public void leaseLost(LeaseLostInput input) {}

    public void shutdownRequested(ShutdownRequestedInput input) {}
}
