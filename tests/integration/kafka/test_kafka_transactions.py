"""librdkafka's transactions across gateway failures."""

import asyncio
import random
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

import corfu
from tests.integration.gateways import create_topic
from tests.integration.running import DEADLINE_S, local_cluster

# No signal interrupts a call that hangs in librdkafka.
pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(180, method="thread")]

LONGEST = bytes(1_048_588 - 72)
"""With the headers of its record and batch, as much as a batch may have by default."""


async def test_open_transaction_outlives_each_gateway_and_both_kinds_of_reader_get_it(tmp_path):
    async with local_cluster(tmp_path, chains=1, gateways=2) as cluster:
        settings = {"bootstrap.servers": cluster.kafka, "log_level": 0}
        producer = Producer(settings | {"transactional.id": "a", "message.max.bytes": 2 << 20})
        with closing(Consumer(settings | {"group.id": "g"})) as consumer:

            def write(value, offset):
                producer.produce("t", value, partition=0)
                assert producer.flush(DEADLINE_S) == 0
                held, member = [TopicPartition("t", 1, offset)], consumer.consumer_group_metadata()
                producer.send_offsets_to_transaction(held, member, DEADLINE_S)

            producer.init_transactions(DEADLINE_S)
            producer.begin_transaction()
            write(b"aborted", 9)
            producer.abort_transaction(DEADLINE_S)
            producer.begin_transaction()
            write(LONGEST, 0)
            for number in (1, 2):
                gateway = cluster.process("gateway", number)
                await gateway.kill()
                write(b"%d" % number, number)
                await cluster.restart(gateway)
            producer.commit_transaction(DEADLINE_S)
        # An idle consumer does not hear that its coordinator has changed.
        with closing(Consumer(settings | {"group.id": "g"})) as consumer:
            consumer.assign([TopicPartition("t", 0, 0)])
            found = {each.offset(): each.value() for each in consumer.consume(3, DEADLINE_S)}
            assert found == {2: LONGEST, 3: b"1", 4: b"2"}
            assert consumer.committed([TopicPartition("t", 1)], DEADLINE_S)[0].offset == 2
        async with asyncio.timeout(DEADLINE_S), corfu.connect(cluster.cluster) as log:
            following = log.stream("t").follow(corfu.EARLIEST)
            assert [(await anext(following)).data for _ in found] == [*found.values()]
            await following.aclose()


async def test_records_of_10_mb_pass_between_kafka_and_native_clients(tmp_path):
    plain, aborted, committed, native = (random.Random(n).randbytes(10_000_000) for n in range(4))
    async with local_cluster(tmp_path, chains=1, gateways=2) as cluster:
        settings = {"bootstrap.servers": cluster.kafka, "log_level": 0}
        create_topic(cluster.kafka, "t", configs={"max.message.bytes": 2**24})
        producing = settings | {"message.max.bytes": 2**24}
        producer = Producer(producing)
        producer.produce("t", plain)
        assert producer.flush(DEADLINE_S) == 0
        producer = Producer(producing | {"transactional.id": "a"})
        producer.init_transactions(DEADLINE_S)
        for value, end in (
            (aborted, producer.abort_transaction),
            (committed, producer.commit_transaction),
        ):
            producer.begin_transaction()
            producer.produce("t", value)
            assert producer.flush(DEADLINE_S) == 0
            end(DEADLINE_S)
        async with asyncio.timeout(DEADLINE_S), corfu.connect(cluster.cluster) as log:
            following = log.stream("t").follow(corfu.EARLIEST)
            assert [(await anext(following)).data for _ in range(2)] == [plain, committed]
            await following.aclose()
            await log.stream("t").append(native)
        with closing(Consumer(settings | {"group.id": "g"})) as consumer:
            consumer.assign([TopicPartition("t", 0, 0)])
            found = {each.offset(): each.value() for each in consumer.consume(3, DEADLINE_S)}
            assert found == {0: plain, 3: committed, 5: native}
