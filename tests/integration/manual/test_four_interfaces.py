"""Records of native, Kafka, Kinesis and Pulsar writers are read through all four interfaces."""

import contextlib
import threading

import pytest
from confluent_kafka import Producer

import corfu.sync
from tests.integration.gateways import (
    by_key,
    create_topic,
    kinesis_client,
    pulsar_client,
    read_shards,
    read_topic,
    without_the_users_aws_settings,  # noqa: F401
)
from tests.integration.running import DEADLINE_S, eventually, output_of, small_cluster

pulsar = pytest.importorskip("pulsar")

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.xdist_group("four-interfaces")]

WRITERS = ("native", "kafka", "kinesis", "pulsar")
DEADLINE_MS = int(DEADLINE_S * 1000)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("four") / "log"
    ports = "--kafka-port", "0", "--kinesis-port", "0", "--pulsar-port", "0"
    with small_cluster(folder, "--sync", "os", "--archive", *ports) as cluster:
        yield cluster


class Interfaces:
    """A client of each interface for one stream. Records are (key, data) pairs."""

    def __init__(self, site, name, stack):
        self.name, self._site = name, site
        self.log = stack.enter_context(corfu.sync.connect(site.cluster))
        self.stream = self.log.stream(name)
        self._kinesis = stack.enter_context(kinesis_client(site.kinesis))
        # With several partitions, Kafka's partitioner would put a key apart from the other writers.
        create_topic(site.kafka, name)
        self._kafka = Producer({"bootstrap.servers": site.kafka, "compression.type": "lz4"})
        self.pulsar = stack.enter_context(pulsar_client(site.pulsar))
        self._producer = self.pulsar.create_producer(
            name,
            batching_enabled=True,
            batching_max_publish_delay_ms=DEADLINE_MS,
            compression_type=pulsar.CompressionType.ZSTD,
        )
        self.pulsar_ids = {}

    def write_native(self, records):
        self.stream.append_many([self.stream.record(data, key=key) for key, data in records])

    def write_kafka(self, records):
        for key, data in records:
            self._kafka.produce(self.name, data, key)
        assert self._kafka.flush(DEADLINE_S) == 0

    def write_kinesis(self, records):
        entries = [{"PartitionKey": key.decode(), "Data": data} for key, data in records]
        response = self._kinesis.put_records(StreamName=self.name, Records=entries)
        assert response["FailedRecordCount"] == 0

    def write_pulsar(self, records):
        """Send one batch, and remember the ids of its receipts."""
        answered = threading.Semaphore(0)
        for key, data in records:

            def on_receipt(result, id_, data=data):
                self.pulsar_ids[data] = result == pulsar.Result.Ok and str(id_)
                answered.release()

            self._producer.send_async(data, on_receipt, partition_key=key.decode())
        self._producer.flush()
        assert all(answered.acquire(timeout=DEADLINE_S) for _ in records)

    def read_native(self):
        return [(each.key, each.data) for each in self.stream.scan()]

    def read_kafka(self):
        return [(key, data) for _, key, data in read_topic(self._site.kafka, self.name)]

    def read_kinesis(self):
        return read_shards(self._kinesis, self.name)

    def read_pulsar(self):
        """Read until the reader reports the end, and check the ids of Pulsar's own messages."""
        reader, records = self.pulsar.create_reader(self.name, pulsar.MessageId.earliest), []
        while reader.has_message_available():
            message = reader.read_next(DEADLINE_MS)
            records.append((message.partition_key().encode(), message.data()))
            if message.data() in self.pulsar_ids:
                assert str(message.message_id()) == self.pulsar_ids[message.data()]
        reader.close()
        return records

    def reshard(self, count):
        self._kinesis.update_shard_count(
            StreamName=self.name, TargetShardCount=count, ScalingType="UNIFORM_SCALING"
        )

    def write_round(self, number):
        """Write through each interface: keys that all share, and keys of that writer alone."""
        written = []
        for writer in WRITERS[number:] + WRITERS[:number]:
            keys = [b"all-0", f"{writer}-always".encode(), b"all-1", f"{writer}-{number}".encode()]
            records = [(key, b"%b by %b in %d" % (key, writer.encode(), number)) for key in keys]
            getattr(self, f"write_{writer}")(records)
            written += records
        return written


@pytest.fixture
def interfaces(site, request):
    with contextlib.ExitStack() as stack:
        yield Interfaces(site, request.node.name[-40:], stack)


def test_each_interface_reads_the_records_of_all_four(interfaces):
    written = []
    for number, shards in enumerate((3, 2, 1)):
        written += interfaces.write_round(number)
        interfaces.reshard(shards)
    in_log_order = interfaces.read_native()
    assert by_key(in_log_order) == by_key(written)
    assert interfaces.read_pulsar() == in_log_order
    assert by_key(interfaces.read_kinesis()) == by_key(written)
    assert interfaces.read_kafka() == in_log_order


def test_each_interface_reads_what_the_archive_has_left_after_compaction(site, interfaces):
    interfaces.stream.retain(compact=True)
    subscriber = interfaces.pulsar.subscribe(interfaces.name, "s", receiver_queue_size=0)
    subscriber.close()
    written = [record for number in range(3) for record in interfaces.write_round(number)]
    output_of(site, "archive", "run", "--purge")
    expected = sorted([*dict(written).items(), *interfaces.write_round(3)])
    assert len(expected) == 18 + 16
    for reader in WRITERS:
        # A gateway may serve deleted records from its cache for some seconds.
        eventually(getattr(interfaces, f"read_{reader}"), lambda found: sorted(found) == expected)
    subscriber = interfaces.pulsar.subscribe(interfaces.name, "s")
    received = [subscriber.receive(DEADLINE_MS).data() for _ in expected]
    assert received == [data for _, data in interfaces.read_native()]
