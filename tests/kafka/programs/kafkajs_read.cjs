// Reads topics of one partition with KafkaJS, and prints each record as a JSON array.
// Its arguments are the brokers, and a JSON object with the end offset of each topic.
const { Kafka, logLevel } = require("kafkajs");

async function main(brokers, ends) {
  const kafka = new Kafka({ brokers, logLevel: logLevel.NOTHING, connectionTimeout: 30000 });
  const consumer = kafka.consumer({ groupId: `kafkajs-${Date.now()}`, maxWaitTimeInMs: 500 });
  const unfinished = new Set(Object.keys(ends));
  consumer.on(consumer.events.CRASH, ({ payload }) => console.error(payload.error));
  consumer.on(consumer.events.END_BATCH_PROCESS, ({ payload: { topic, lastOffset } }) => {
    if (Number(lastOffset) === ends[topic] - 1 && unfinished.delete(topic) && !unfinished.size) {
      // Repeated records would arrive during this time.
      setTimeout(() => consumer.disconnect(), 1000);
    }
  });
  await consumer.subscribe({ topics: [...unfinished], fromBeginning: true });
  await consumer.run({
    eachMessage: async ({ topic, message }) =>
      console.log(JSON.stringify([topic, Number(message.offset), String(message.key)])),
  });
  process.on("exit", () => (process.exitCode ||= unfinished.size));
}

main(process.argv[2].split(","), JSON.parse(process.argv[3]));
