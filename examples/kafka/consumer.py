"""Count clicks by item, in the group "counters": python consumer.py BROKERS COUNT."""

import json
import sys
from collections import Counter
from contextlib import closing

from confluent_kafka import Consumer, KafkaException

brokers, count = sys.argv[1], int(sys.argv[2])
settings = {"bootstrap.servers": brokers, "group.id": "counters", "auto.offset.reset": "earliest"}
items: Counter[str] = Counter()
with closing(Consumer(settings)) as consumer:
    consumer.subscribe(["clicks"])
    for number in range(count):
        message = consumer.poll(60)
        if message is None:
            sys.exit(f"only {number:,} of {count:,} clicks were received")
        if message.error():
            raise KafkaException(message.error())
        items[json.loads(message.value())["item"]] += 1
for item, clicks in sorted(items.items()):
    print(item, clicks)
