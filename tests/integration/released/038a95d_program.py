"""A program for commit 038a95d. `write` fills a cluster that has a gateway, and `check` reads it.

`038a95d.tar.xz` is the folder that `write` left, with the servers and client of that commit.
"""

import os
import sys

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

import corfu.sync

KAFKA = {"bootstrap.servers": os.environ["KAFKA_BOOTSTRAP_SERVERS"]}
CLICKS = [(b"user-%d" % (n % 7), b"click %d " % n * 20, (("n", b"%d" % n),)) for n in range(40)]


def write():
    admin = AdminClient(KAFKA)
    topics = [NewTopic("orders", 1, config={"max.message.bytes": "5000"}), NewTopic("gone", 1)]
    for created in admin.create_topics(topics).values():
        created.result()
    admin.delete_topics(["gone"])["gone"].result()
    with corfu.sync.connect(compression="zstd") as log:
        for key, data, headers in CLICKS:
            log.stream("clicks").append(data, key=key, headers=headers)
        with log.group("billing", streams=["clicks"]) as member:
            for record in member:
                if record.data == CLICKS[14][1]:
                    member.stop()
        log.stream("orders").append(b"native")
    producer = Producer({**KAFKA, "transactional.id": "shop", "compression.type": "lz4"})
    producer.init_transactions()
    for value in (b"aborted", b"committed"):
        producer.begin_transaction()
        producer.produce("orders", value)
        producer.flush()
        (producer.abort_transaction if value == b"aborted" else producer.commit_transaction)()
    consumer = Consumer({**KAFKA, "group.id": "audit"})
    consumer.commit(offsets=[TopicPartition("orders", 0, 1)], asynchronous=False)
    consumer.close()


def check():
    admin, orders = AdminClient(KAFKA), ConfigResource("topic", "orders")
    assert sorted(admin.list_topics(timeout=20).topics) == ["clicks", "orders"]
    assert admin.describe_configs([orders])[orders].result()["max.message.bytes"].value == "5000"
    consumer = Consumer({**KAFKA, "group.id": "audit", "enable.auto.commit": False})
    consumer.assign([TopicPartition("orders", 0)])
    assert [(each.offset(), each.value()) for each in consumer.consume(1, 20)] == [
        (3, b"committed")
    ]
    consumer.close()
    with corfu.sync.connect() as log:
        assert [(r.key, r.data, r.headers) for r in log.stream("clicks").scan()] == CLICKS
        following = log.stream("orders").follow(corfu.EARLIEST)
        assert [next(following).data for _ in range(2)] == [b"native", b"committed"]
        rest = []
        with log.group("billing", streams=["clicks"]) as member:
            for record in member:
                rest.append(record.data)
                if record.data == CLICKS[-1][1]:
                    member.stop()
        assert rest == [data for _, data, _ in CLICKS[15:]]


for step in sys.argv[1:]:
    {"write": write, "check": check}[step]()
sys.stdout.write("all calls work\n")
