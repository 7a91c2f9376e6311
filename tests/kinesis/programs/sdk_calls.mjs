// Puts, reads and subscribes, and prints the results. Arguments: the endpoint, a key's name and its text.
import { Kinesis } from "@aws-sdk/client-kinesis";

const [endpoint, accessKeyId, secretAccessKey] = process.argv.slice(2);
const kinesis = new Kinesis({ endpoint, region: "eu-west-1", credentials: { accessKeyId, secretAccessKey } });
const ShardId = "shardId-000000000000";

await kinesis.createStream({ StreamName: "js", ShardCount: 1 });
const { StreamARN } = (await kinesis.describeStreamSummary({ StreamName: "js" })).StreamDescriptionSummary;
const began = new Date();
const Records = Array.from({ length: 500 }, (_, n) => ({ PartitionKey: `k${n}`, Data: Buffer.alloc(1000, n) }));
console.log(`failed ${(await kinesis.putRecords({ StreamARN, Records })).FailedRecordCount}`);

const { ShardIterator } = await kinesis.getShardIterator({ StreamARN, ShardId, ShardIteratorType: "AT_TIMESTAMP", Timestamp: began });
const read = (await kinesis.getRecords({ ShardIterator })).Records;
const isValid = (each, n) => Records[n].Data.equals(each.Data) && Math.abs(each.ApproximateArrivalTimestamp - began) < 600_000;
console.log(`read ${read.length} valid ${read.every(isValid)}`);

const { ConsumerARN } = (await kinesis.registerStreamConsumer({ StreamARN, ConsumerName: "c" })).Consumer;
const { EventStream } = await kinesis.subscribeToShard({ ConsumerARN, ShardId, StartingPosition: { Type: "TRIM_HORIZON" } });
await kinesis.splitShard({ StreamARN, ShardToSplit: ShardId, NewStartingHashKey: "100" });
let pushed = 0;
for await (const { SubscribeToShardEvent: event } of EventStream) {
  pushed += event.Records.length;
  if (event.ChildShards) console.log(`pushed ${pushed} children ${event.ChildShards.length}`);
}
await kinesis.listShards({ StreamName: "missing" }).catch((error) => console.log(error.name));
kinesis.destroy();
