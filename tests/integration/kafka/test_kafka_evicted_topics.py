"""kafka-go, KafkaJS and librdkafka read quiet topics whose records are only in the archive.

With CORFU_TEST_BROKERS=HOST:PORT,... the same tests run against Kafka, which shows that they expect
what Kafka does. Its brokers need `log.retention.check.interval.ms`, `log.cleaner.backoff.ms` and
`log.initial.task.delay.ms` of at most a second.
"""

import io
import json
import os
import secrets
import shutil
import socket
import struct
import time
from contextlib import closing
from dataclasses import dataclass, field
from datetime import timedelta

import pytest
from aiokafka.record.memory_records import MemoryRecords
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from kio.schema.fetch.v11.request import FetchPartition, FetchRequest, FetchTopic
from kio.schema.fetch.v11.response import FetchResponse
from kio.serial import entity_reader, entity_writer

from tests.integration.running import (
    DEADLINE_S,
    ROOT,
    environment,
    eventually,
    json_of,
    output_of,
    program_output,
    small_cluster,
)
from tests.kafka import downloads

# No signal interrupts a call that hangs in librdkafka.
pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(400, method="thread")]

KAFKA_BROKERS = os.environ.get("CORFU_TEST_BROKERS")

MARKERS = {"\0\0\0\0": "abort", "\0\0\0\1": "commit"}
"""The kinds of transaction marker, by key."""

COMPACT = {"cleanup.policy": "compact", "segment.ms": 1, "min.cleanable.dirty.ratio": 0}
"""Kafka does not compact the last segment, so each batch gets its own."""

NO_TOMBSTONES = COMPACT | {"delete.retention.ms": 0}
EXPIRE = {"retention.ms": 1000}


@dataclass(frozen=True)
class Case:
    """A topic with one partition.

    Attributes:
        written: The batches, separated by "|". Each word has one offset. It is a marker that ends
            the batch's transaction, or a record's key. A trailing "-" makes it a tombstone.
        removed: The offsets that compaction removes.
        start: The start offset. DeleteRecords sets it, unless the topic has a retention.
        differences: What a gateway returns at some offsets, unlike Kafka: a marker, or None for
            nothing. docs/clients/kafka.md lists these differences.
    """

    written: str
    configs: dict = field(default_factory=dict)
    removed: tuple = ()
    start: int = 0
    differences: dict = field(default_factory=dict)

    @property
    def batches(self):
        return [batch.split() for batch in self.written.split("|")]

    @property
    def end(self):
        return sum(map(len, self.batches))

    def kept(self, *, markers=True, aborted=True):
        """Return the offset and key of each remaining record or marker."""
        words = [(word, batch[-1]) for batch in self.batches for word in batch]
        if not KAFKA_BROKERS:
            for offset, word in self.differences.items():
                words[offset] = word, None
        return [
            (offset, word.rstrip("-"))
            for offset, (word, outcome) in enumerate(words)
            if word and offset >= self.start and offset not in self.removed
            if (markers if word in MARKERS.values() else aborted or outcome != "abort")
        ]


CASES = {
    "committed": Case("a b commit | c commit"),
    "aborted-between": Case("a commit | b c abort | d commit"),
    "aborted-last": Case("a commit | b abort"),
    "aborted-only": Case("a b abort"),
    "compacted": Case("a b c | d | a c d | e", COMPACT, removed=(0, 2, 3)),
    "compacted-committed": Case("a b commit | b c commit", COMPACT, removed=(1,)),
    "compacted-whole-transaction": Case(
        "a commit | a b commit", COMPACT, removed=(0,), differences={1: None}
    ),
    "compacted-aborted-last": Case("a a commit | a abort", COMPACT, removed=(0, 3)),
    "tombstone-kept": Case("a b | a- | c", COMPACT, removed=(0,)),
    "tombstone-removed": Case("a b | a- | c | d", NO_TOMBSTONES, removed=(0, 2)),
    "tombstone-last": Case("a a | b-", NO_TOMBSTONES, removed=(0,)),
    "tombstone-committed-last": Case("a b commit | b- commit", COMPACT, removed=(1,)),
    "deleted-within-batch": Case("a | b c d", start=2),
    "deleted-within-aborted": Case("a b abort | c commit", start=1),
    "deleted-up-to-marker": Case("a b commit", start=2),
    "deleted-all": Case("a b commit", start=3),
    "expired": Case("a b | c", EXPIRE, start=3),
    "expired-committed": Case("a b commit", EXPIRE, start=3),
}

WITHOUT_EMPTY_BATCHES = {
    name: case
    for name, case in CASES.items()
    if not (KAFKA_BROKERS and name == "compacted-aborted-last")
}
"""Kafka keeps a producer's last batch even without records. kafka-go and KafkaJS never pass it."""


class Topics:
    """The topics of all cases. Their names have a random prefix, because brokers may be reused."""

    def __init__(self, brokers):
        self.brokers, self.prefix = brokers, f"{secrets.token_hex(4)}-"
        self.settings = {"bootstrap.servers": brokers, "log_level": 0}
        self.admin = AdminClient(self.settings)

    def write(self, cleaner_pause_s=0):
        new = [NewTopic(self.prefix + name, 1, config=case.configs) for name, case in CASES.items()]
        for created in self.admin.create_topics(new).values():
            created.result(DEADLINE_S)
        settings = self.settings | {"linger.ms": 10_000, "retry.backoff.ms": 10}
        plain = Producer(settings)
        transactional = Producer(settings | {"transactional.id": self.prefix})
        transactional.init_transactions(DEADLINE_S)
        ends = {"commit": Producer.commit_transaction, "abort": Producer.abort_transaction}
        for name, case in CASES.items():
            for batch in case.batches:
                if batch[-1] in ends:
                    transactional.begin_transaction()
                    self._send(transactional, name, batch[:-1])
                    ends[batch[-1]](transactional, DEADLINE_S)
                else:
                    self._send(plain, name, batch)
                if case.configs == NO_TOMBSTONES:
                    # Kafka removes a tombstone in a second compaction, which needs a new segment.
                    time.sleep(cleaner_pause_s)
        for name, case in CASES.items():
            if case.start and case.configs != EXPIRE:
                below = TopicPartition(self.prefix + name, 0, case.start)
                (deleted,) = self.admin.delete_records([below]).values()
                deleted.result(DEADLINE_S)

    def _send(self, producer, name, words):
        # Otherwise librdkafka looks for the leader only after a second.
        producer.list_topics(self.prefix + name, DEADLINE_S)
        for word in words:
            value = None if word.endswith("-") else word
            producer.produce(self.prefix + name, value, word.rstrip("-"), partition=0)
        assert producer.flush(DEADLINE_S) == 0
        # Kafka starts a new segment only for a later timestamp.
        time.sleep(0.005)

    def fetch(self, name, offset):
        """Send one Fetch with read_uncommitted to the leader, and return the partition's part."""
        topic = self.prefix + name
        metadata = self.admin.list_topics(topic, DEADLINE_S)
        leader = metadata.brokers[metadata.topics[topic].partitions[0].leader]
        part = FetchPartition(partition=0, fetch_offset=offset, partition_max_bytes=1 << 20)
        request = FetchRequest(
            max_wait=timedelta(milliseconds=50),
            min_bytes=1,
            topics=(FetchTopic(topic=topic, partitions=(part,)),),
            forgotten_topics_data=(),
        )
        entity_writer(FetchRequest)(body := io.BytesIO(), request)
        message = struct.pack(">hhih", request.__api_key__, request.__version__, 0, 0)
        message += body.getvalue()
        with socket.create_connection((leader.host, leader.port), DEADLINE_S) as connection:
            connection.sendall(len(message).to_bytes(4) + message)
            with connection.makefile("rb") as replies:
                reply = replies.read(int.from_bytes(replies.read(4)))
        return entity_reader(FetchResponse)(reply, 4)[0].responses[0].partitions[0]

    def stored(self, name, offset):
        """Return the offset and key of each record or marker from an offset on, or the error."""
        found, give_up = [], time.monotonic() + DEADLINE_S
        while offset < CASES[name].end:
            assert time.monotonic() < give_up, f"{name} has nothing at offset {offset}"
            if (response := self.fetch(name, offset)).error_code:
                return response.error_code
            batches = MemoryRecords(response.records or b"")
            while batch := batches.next_batch():
                keys = [(each.offset, each.key.decode()) for each in batch if each.offset >= offset]
                found += [(at, MARKERS.get(key, key)) for at, key in keys]
                offset = max(offset, batch.next_offset)
        return found

    def uncleaned(self):
        """Return the names of the topics for which compaction or retention has work left."""

        def is_clean(name, case):
            if case.start:
                return self.stored(name, case.start - 1) == KafkaError.OFFSET_OUT_OF_RANGE
            return set(self.stored(name, 0)) <= set(case.kept())

        return [name for name, case in CASES.items() if not is_clean(name, case)]

    def read_with(self, *program, **variables):
        """Return what a program reads, by case. It exits only when it has reached every end."""
        ends = {
            self.prefix + name: case.end
            for name, case in WITHOUT_EMPTY_BATCHES.items()
            if case.kept()
        }
        argv = "timeout", DEADLINE_S, *program, self.brokers, json.dumps(ends)
        output = program_output(None, *argv, env=environment(None) | variables)
        found = {name: [] for name in WITHOUT_EMPTY_BATCHES}
        for topic, offset, key in map(json.loads, output.splitlines()):
            found[topic.removeprefix(self.prefix)].append((offset, MARKERS.get(key, key)))
        return found


@pytest.fixture(scope="module")
def topics(tmp_path_factory):
    if KAFKA_BROKERS:
        (topics := Topics(KAFKA_BROKERS)).write(cleaner_pause_s=3)
        eventually(topics.uncleaned, lambda names: not names)
        yield topics
        return
    with small_cluster(tmp_path_factory.mktemp("evicted") / "log", "--kafka-port", "0") as running:
        (topics := Topics(running.kafka)).write()
        tail = int(output_of(running, "tail"))

        def evict():
            assert json_of(running, "archive", "run", "--purge")["evicted_until"] >= tail
            return topics.uncleaned()

        eventually(evict, lambda names: not names, 2 * DEADLINE_S)
        yield topics


@pytest.mark.parametrize("name", CASES)
def test_fetch_from_each_offset_returns_the_records_and_markers_that_kafka_keeps(topics, name):
    case = CASES[name]
    for offset in range(case.start):
        assert topics.stored(name, offset) == KafkaError.OFFSET_OUT_OF_RANGE
    for offset in range(case.start, case.end):
        assert topics.stored(name, offset) == [each for each in case.kept() if each[0] >= offset]
    last = topics.fetch(name, case.end)
    offsets = last.log_start_offset, last.last_stable_offset, last.high_watermark
    assert offsets == (case.start, case.end, case.end)
    assert not last.records


@pytest.mark.parametrize("isolation", ["read_committed", "read_uncommitted"])
def test_librdkafka_reads_each_record_once_and_its_position_reaches_the_end(topics, isolation):
    settings = {"group.id": "g", "isolation.level": isolation, "enable.partition.eof": True}
    settings["fetch.wait.max.ms"] = 20
    found, unfinished = {name: [] for name in CASES}, set(CASES)
    partitions = {name: TopicPartition(topics.prefix + name, 0, OFFSET_BEGINNING) for name in CASES}
    with closing(Consumer(topics.settings | settings)) as consumer:
        consumer.assign([*partitions.values()])
        while unfinished:
            message = consumer.poll(DEADLINE_S)
            assert message is not None, unfinished
            name = message.topic().removeprefix(topics.prefix)
            if message.error():
                assert message.error().code() == KafkaError._PARTITION_EOF
                unfinished.discard(name)
            else:
                assert message.value() in (None, message.key())
                found[name].append((message.offset(), message.key().decode()))
        for name, case in CASES.items():
            watermarks = consumer.get_watermark_offsets(partitions[name], DEADLINE_S)
            assert watermarks == (case.start, case.end), name
            if case.kept():
                assert consumer.position([partitions[name]])[0].offset == case.end, name
    aborted = isolation == "read_uncommitted"
    assert found == {
        name: case.kept(markers=False, aborted=aborted) for name, case in CASES.items()
    }


@pytest.mark.skipif(not shutil.which("npm"), reason="needs Node.js")
def test_kafkajs_reads_each_committed_record_once_and_reaches_the_end(topics):
    program = ROOT / "tests/kafka/programs/kafkajs_read.cjs"
    found = topics.read_with("node", program, NODE_PATH=str(downloads.kafkajs()))
    assert found == {name: CASES[name].kept(markers=False, aborted=False) for name in found}


@pytest.mark.skipif(not shutil.which("go"), reason="needs Go")
def test_kafka_go_reads_each_record_once_and_reaches_the_end(topics):
    """kafka-go hides neither markers nor aborted records."""
    found = topics.read_with(downloads.kafka_go_reader())
    assert found == {name: CASES[name].kept() for name in found}
