import java.net.URI;
import java.time.Instant;
import java.util.Collections;
import java.util.concurrent.CompletionException;
import java.util.concurrent.atomic.AtomicInteger;
import software.amazon.awssdk.auth.credentials.AwsBasicCredentials;
import software.amazon.awssdk.auth.credentials.StaticCredentialsProvider;
import software.amazon.awssdk.core.SdkBytes;
import software.amazon.awssdk.regions.Region;
import software.amazon.awssdk.services.kinesis.KinesisAsyncClient;
import software.amazon.awssdk.services.kinesis.KinesisClient;
import software.amazon.awssdk.services.kinesis.model.*;

/** Puts, reads and subscribes with both clients, and prints the results. Arguments: the endpoint, a key's name and its text. */
public class SdkCalls {
    static final String SHARD = "shardId-000000000000";

    public static void main(String[] arguments) {
        var endpoint = URI.create(arguments[0]);
        var key = StaticCredentialsProvider.create(AwsBasicCredentials.create(arguments[1], arguments[2]));
        try (var async = KinesisAsyncClient.builder().endpointOverride(endpoint).region(Region.EU_WEST_1).credentialsProvider(key).build();
             var sync = KinesisClient.builder().endpointOverride(endpoint).region(Region.EU_WEST_1).credentialsProvider(key).build()) {
            async.createStream(b -> b.streamName("java").shardCount(1)).join();
            var arn = sync.describeStreamSummary(b -> b.streamName("java")).streamDescriptionSummary().streamARN();
            var began = Instant.now();
            var record = PutRecordsRequestEntry.builder().partitionKey("k").data(SdkBytes.fromByteArray(new byte[1000])).build();
            var put = PutRecordsRequest.builder().streamARN(arn).records(Collections.nCopies(250, record)).build();
            System.out.println("failed " + (async.putRecords(put).join().failedRecordCount() + sync.putRecords(put).failedRecordCount()));

            var iterator = async.getShardIterator(b -> b.streamARN(arn).shardId(SHARD).shardIteratorType("AT_TIMESTAMP").timestamp(began)).join();
            var get = GetRecordsRequest.builder().shardIterator(iterator.shardIterator()).build();
            var records = async.getRecords(get).join().records();
            var age = Instant.now().getEpochSecond() - records.get(0).approximateArrivalTimestamp().getEpochSecond();
            System.out.println("read " + records.size() + " valid " + (records.equals(sync.getRecords(get).records()) && Math.abs(age) < 600));

            var consumer = async.registerStreamConsumer(b -> b.streamARN(arn).consumerName("c")).join().consumer().consumerARN();
            sync.splitShard(b -> b.streamARN(arn).shardToSplit(SHARD).newStartingHashKey("100"));
            AtomicInteger pushed = new AtomicInteger(), children = new AtomicInteger();
            async.subscribeToShard(
                b -> b.consumerARN(consumer).shardId(SHARD).startingPosition(p -> p.type("AT_TIMESTAMP").timestamp(began)),
                SubscribeToShardResponseHandler.builder().subscriber(event -> {
                    pushed.addAndGet(((SubscribeToShardEvent) event).records().size());
                    children.addAndGet(((SubscribeToShardEvent) event).childShards().size());
                }).build()).join();
            System.out.println("pushed " + pushed + " children " + children);
            try {
                async.listShards(b -> b.streamName("missing")).join();
            } catch (CompletionException error) {
                System.out.println(error.getCause().getClass().getSimpleName());
            }
        }
    }
}
