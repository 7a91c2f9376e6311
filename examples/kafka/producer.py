"""Send clicks to the topic "clicks": python producer.py BROKERS COUNT."""

import json
import random
import sys

from confluent_kafka import KafkaError, KafkaException, Message, Producer

POPULARITY = {"lamp": 8, "kettle": 5, "chair": 3, "rug": 1}


def delivered(error: KafkaError | None, _message: Message) -> None:
    """Raise an exception for the first click that could not be delivered."""
    if error is not None:
        raise KafkaException(error)


brokers, count = sys.argv[1], int(sys.argv[2])
producer = Producer(
    {
        "bootstrap.servers": brokers,
        "enable.idempotence": True,
        "compression.type": "lz4",
        # Assigns keys to the same partitions as Java producers and native corfu writers.
        "partitioner": "murmur2_random",
    }
)
for number, item in enumerate(random.choices([*POPULARITY], [*POPULARITY.values()], k=count)):
    click = json.dumps({"item": item})
    producer.produce("clicks", click, key=f"user-{number % 100}", on_delivery=delivered)
    # Block only while many messages are in flight.
    producer.poll(1 if len(producer) > 50_000 else 0)
if left := producer.flush(60):
    sys.exit(f"{left:,} clicks were not delivered within a minute")
print(f"sent {count:,} clicks")
