"""Connect, Spark, Flink, Streams and MirrorMaker 2 process records while servers are killed.

    pytest tests/kafka/test_programs.py -m long -s [-k flink]

Each program copies the numbers below 100,000 to the topic "out". A Kafka consumer and a native
reader must each get every number once, in order per key. The programs use their own timeouts and
retries.
"""

import asyncio
import json
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.request import Request, urlopen

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
)

import corfu
from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration.archived_cluster import archived_cluster, evict_all, worker_process
from tests.integration.gateways import create_topic
from tests.integration.redundancy import leader_process, whole
from tests.integration.running import (
    background,
    command,
    environment,
    local_cluster,
    remove_journals,
    require_no_traceback,
)
from tests.integration.s3 import bucket, seaweed  # noqa: F401 - fixtures
from tests.kafka import downloads

pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not shutil.which("mvn"), reason="needs Java and Maven"),
]

RECORDS, KEYS, PARTITIONS = 100_000, 100, 6
WAIT_S_MAX = 300
LOGGER = "org.slf4j:slf4j-simple:1.7.36"
JAVA_OPTIONS = (
    "-Xmx1g",
    "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED",
    "-Dorg.slf4j.simpleLogger.showDateTime=true",
    "-Dorg.slf4j.simpleLogger.dateTimeFormat=HH:mm:ss.SSS",
)

VICTIMS = ("nobody", "gateway 1", "head", "gateway 2", "leader", "gateway 3", "tail", "all")
"""Each is killed with SIGKILL while a part of the records is in flight. A single victim stays
down until that part has arrived.
"""

SHARE = RECORDS // len(VICTIMS)

WITH_AND_WITHOUT_ARCHIVE = pytest.mark.parametrize("trial", ["units", "archive"], indirect=True)
"""With the archive and `--hot 0`, a restarted program restores its state from compacted files."""


def client(kind, address, **more):
    return kind({"bootstrap.servers": address, "log_level": 0, **more})


def require_all_once_in_order(numbers):
    counts = Counter(numbers)
    lost = [number for number in range(RECORDS) if number not in counts]
    doubled = [number for number, count in counts.items() if count > 1]
    assert (len(lost), len(doubled)) == (0, 0), f"lost {lost[:5]}, doubled {doubled[:5]}"
    by_key = sorted(numbers, key=lambda number: number % KEYS)
    is_ordered = by_key == [number for key in range(KEYS) for number in range(key, RECORDS, KEYS)]
    assert is_ordered


class Trial:
    """A cluster with three gateways, and one program that works on it."""

    def __init__(self, cluster, folder, stack):
        self.cluster, self.folder, self.stack = cluster, folder, stack
        self.gateways = cluster.kafka
        self.program = self.consumer = None
        self.arrived = []
        self.restores_from = None
        """The compacted topic that has the program's state."""

    def start(self, jars, main, *arguments):
        """Start a class of these jars, or one of `programs/`."""
        source = Path(__file__).with_name("programs") / f"{main}.java"
        if source.exists():
            downloads.compile_java(source, jars, self.folder)
        options = *JAVA_OPTIONS, f"-Djava.io.tmpdir={self.folder}", "-cp", f"{jars}:."
        self._run([*downloads.JAVA, *options, main, *map(str, arguments)])

    def start_python(self, packages, script, *arguments):
        """Start a script of `programs/`, with a folder of packages."""
        source = Path(__file__).with_name("programs") / script
        self._run(["env", f"PYTHONPATH={packages.resolve()}", sys.executable, source, *arguments])

    def _run(self, argv):
        program = background(argv, self.folder / "program.log", cwd=self.folder)
        self.program = self.stack.enter_context(program)

    async def stop(self, by):
        """End the program by a signal, and leave it no state but what the topics hold."""
        self.program.send_signal(by)
        self.program.wait(WAIT_S_MAX)
        shutil.rmtree(self.folder / "state", ignore_errors=True)
        if self.has_archive:
            await self._compact_and_expire()

    def start_again(self):
        self._run(self.program.args)

    @property
    def has_archive(self):
        return any(each.program.role == "archiver" for each in self.cluster.processes)

    async def _compact_and_expire(self):
        """Wait until the state is compacted in the archive, and a topic beside it has expired."""
        create_topic(self.gateways, "expiring", 1, {"retention.ms": "1000"})
        producer = client(Producer, self.gateways)
        producer.produce("expiring", "old")
        assert not producer.flush(WAIT_S_MAX)
        give_up = time.monotonic() + WAIT_S_MAX
        async with corfu.connect(self.cluster.cluster, timeout=60) as log:
            state = log.stream(self.restores_from)
            while True:
                await evict_all(log)
                keys = [each.key async for each in state.scan()]
                left = [each async for each in log.stream("expiring").scan()]
                if len(keys) == len(set(keys)) and not left:
                    break
                assert time.monotonic() < give_up, f"{len(keys)} keys, {len(left)} old records"
                await asyncio.sleep(1)
        consumer = self.consumer_of(self.gateways, "offsets")
        partitions = consumer.list_topics().topics[self.restores_from].partitions
        ends = [
            consumer.get_watermark_offsets(TopicPartition(state.name, n), 60) for n in partitions
        ]
        offsets = sum(end for _, end in ends)
        print(f"{state.name} keeps {len(keys)} records of {offsets:,} offsets")  # noqa: T201
        assert 0 < len(keys) < offsets / 4

    def properties(self, settings):
        path = self.folder / "program.properties"
        path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        return path

    def feeder(self, address, topic):
        """Make a topic, and return what sends numbers to it."""
        create_topic(address, topic, PARTITIONS)
        producer = client(Producer, address, **{"enable.idempotence": True})
        self.stack.callback(producer.purge)

        def feed(numbers):
            for number in numbers:
                producer.produce(topic, str(number), str(number % KEYS))
            producer.poll(0)

        return feed

    def consumer_of(self, address, group):
        settings = {"group.id": group, "enable.auto.commit": False}
        return self.stack.enter_context(closing(client(Consumer, address, **settings)))

    async def until(self, what, is_so):
        give_up = time.monotonic() + WAIT_S_MAX
        while not is_so():
            state = f"{what}; {len(self.arrived):,} have arrived; see {self.folder}"
            assert self.program.poll() is None, f"the program ended before {state}"
            assert not self.cluster.deaths(), f"a server ended before {state}"
            assert time.monotonic() < give_up, f"waited in vain until {state}"
            await asyncio.sleep(0.2)

    def has_arrived(self, count):
        for message in self.consumer.consume(RECORDS, 0.05):
            assert message.error() is None
            self.arrived.append(int(message.value()))
        return len({*self.arrived}) >= count

    async def watch_output(self, target):
        """Start to read "out" at the brokers `target`."""
        self.consumer = self.consumer_of(target, "counting")
        await self.until("'out' is there", lambda: "out" in self.consumer.list_topics().topics)
        partitions = self.consumer.list_topics().topics["out"].partitions
        self.consumer.assign([TopicPartition("out", n, OFFSET_BEGINNING) for n in partitions])

    async def carry(self, feed, target, *, restart_by=None):
        """Feed all numbers under kills, and count what comes to "out" at the brokers `target`."""
        await self.watch_output(target)
        for number, victim in enumerate(VICTIMS):
            began = time.monotonic()
            await self._carry_share(feed, number * SHARE, victim, restart_by)
            took_s = time.monotonic() - began
            print(f"killed {victim}: {len(self.arrived):,} records, {took_s:.0f} s")  # noqa: T201
        await self.check_output()

    async def check_output(self):
        # A double would come late.
        await asyncio.sleep(5)
        assert self.has_arrived(RECORDS)
        require_all_once_in_order(self.arrived)
        async with corfu.connect(self.cluster.cluster) as log:
            require_all_once_in_order([int(each.data) async for each in log.stream("out").scan()])

    async def _carry_share(self, feed, first, victim, restart_by):
        processes, end = await self._processes(victim), first + SHARE
        for step, start in enumerate(range(first, end, KEYS)):
            feed(range(start, start + KEYS))
            if step == SHARE // KEYS // 2:
                await asyncio.gather(*(each.kill() for each in processes))
            await asyncio.sleep(0.04)
        if victim == "leader" and restart_by is not None:
            await self.stop(restart_by)
            self.start_again()
        if victim == "all":
            await asyncio.gather(*map(self.cluster.restart, processes))
        await self.until(f"all came, with {victim} killed", lambda: self.has_arrived(end))
        if victim != "all":
            await asyncio.gather(*map(self.cluster.restart, processes))

    async def _processes(self, victim):
        cluster = self.cluster
        (chain,) = (await whole(cluster)).layout.segments[-1].chains
        return {
            "nobody": [],
            **{f"gateway {id_}": [cluster.process("gateway", id_)] for id_ in (1, 2, 3)},
            "head": [cluster.process("storage", chain[0])],
            "tail": [cluster.process("storage", chain[-1])],
            "leader": [await leader_process(cluster)],
            "all": [*cluster.processes],
        }[victim]

    async def until_committed(self, address, group, topic, least=RECORDS):
        """Wait until a group's offsets add up to so many."""
        consumer = self.consumer_of(address, group)
        partitions = [TopicPartition(topic, number) for number in range(PARTITIONS)]
        await self.until(
            f"group {group} has committed",
            lambda: sum(each.offset for each in consumer.committed(partitions, 60)) >= least,
        )


@pytest.fixture
async def trial(tmp_path, request):
    folder = tmp_path / "log"
    if (kind := getattr(request, "param", None)) == "archive":
        running = archived_cluster(
            folder, sequencers=3, replicas=3, archivers=2, gateways=3, failover=True
        )
    elif kind in ("folders", "s3"):
        store = request.getfixturevalue("bucket") if kind == "s3" else ""
        running = archived_cluster(folder, archivers=3, copies=2, gateways=1, store=store)
    else:
        running = local_cluster(folder, chains=1, gateways=3, failover=True)
    async with running as cluster:
        with ExitStack() as stack:
            yield Trial(cluster, tmp_path, stack)
    remove_journals(folder)
    require_no_traceback(folder)


async def test_spark(trial):
    parts = "spark-sql", "spark-sql-kafka-0-10"
    jars = downloads.jars("spark", *(f"org.apache.spark:{part}_2.13:4.3.0" for part in parts))
    feed = trial.feeder(trial.gateways, "in")
    create_topic(trial.gateways, "out", PARTITIONS)
    trial.start(jars, "SparkCopy", trial.gateways)
    await trial.carry(feed, trial.gateways)


@pytest.mark.parametrize("naming", ["INCREMENTING", "POOLING"])
async def test_flink(trial, naming):
    parts = "clients:2.2.0", "connector-base:2.2.0", "connector-kafka:5.0.0-2.2"
    jars = downloads.jars("flink", *(f"org.apache.flink:flink-{part}" for part in parts), LOGGER)
    feed = trial.feeder(trial.gateways, "in")
    create_topic(trial.gateways, "out", PARTITIONS)
    trial.start(jars, "FlinkCopy", trial.gateways, naming)
    await trial.carry(feed, trial.gateways)
    await trial.until_committed(trial.gateways, "flink", "in")


def start_kafka_streams(trial):
    jars = downloads.jars("streams", f"org.apache.kafka:kafka-streams:{downloads.KAFKA}", LOGGER)
    trial.restores_from = "streams-KSTREAM-AGGREGATE-STATE-STORE-0000000005-changelog"
    trial.start(jars, "StreamsCount", trial.gateways, KEYS)


def start_quix_streams(trial):
    packages = downloads.python_packages("quix", f"quixstreams=={downloads.QUIX_STREAMS}")
    trial.restores_from = "changelog__streams--in--default"
    trial.start_python(packages, "quix_count.py", trial.gateways, KEYS)


@WITH_AND_WITHOUT_ARCHIVE
async def test_streams(trial):
    feed = trial.feeder(trial.gateways, "in")
    create_topic(trial.gateways, "out", PARTITIONS)
    start_kafka_streams(trial)
    await trial.carry(feed, trial.gateways, restart_by=signal.SIGKILL)
    await trial.until_committed(trial.gateways, "streams", "in")


@pytest.mark.parametrize("trial", ["folders", "s3"], indirect=True)
@pytest.mark.parametrize("start", [start_kafka_streams, start_quix_streams])
async def test_evicted_changelog_is_restored_while_an_archiver_is_down(trial, start):
    feed = trial.feeder(trial.gateways, "in")
    create_topic(trial.gateways, "out", PARTITIONS)
    start(trial)
    await trial.watch_output(trial.gateways)
    feed(range(RECORDS // 2))
    await trial.until("half have come", lambda: trial.has_arrived(RECORDS // 2))
    await trial.stop(signal.SIGKILL)
    async with corfu.connect(trial.cluster.cluster) as log:
        await (await worker_process(trial.cluster, log)).kill()
    trial.start_again()
    feed(range(RECORDS // 2, RECORDS))
    await trial.until("all have come", lambda: trial.has_arrived(RECORDS))
    await trial.check_output()


def free_url():
    return f"http://127.0.0.1:{free_base_port(1, socket.SOCK_STREAM)}"


def is_put(url, settings):
    headers = {"content-type": "application/json"}
    try:
        urlopen(Request(url, json.dumps(settings).encode(), headers, method="PUT")).close()
    except OSError:
        # The worker is still starting.
        return False
    return True


@WITH_AND_WITHOUT_ARCHIVE
async def test_connect(trial):
    """From a file to the topic, exactly once; from there to a file, which may get lines again."""
    url, converter = free_url(), "org.apache.kafka.connect.storage.StringConverter"
    worker = {
        "bootstrap.servers": trial.gateways,
        "group.id": "connect",
        "listeners": url,
        "key.converter": converter,
        "value.converter": converter,
        **{f"{kind}.storage.topic": kind for kind in ("config", "offset", "status")},
        "exactly.once.source.support": "enabled",
        "consumer.isolation.level": "read_committed",
        "offset.flush.interval.ms": 1000,
        "plugin.discovery": "service_load",
    }
    source = trial.stack.enter_context((trial.folder / "in.txt").open("w", buffering=1))
    # Lines have no key: only one partition keeps their order.
    create_topic(trial.gateways, "out", 1)
    trial.restores_from = "offset"
    main = "org.apache.kafka.connect.cli.ConnectDistributed"
    trial.start(downloads.kafka_jars(), main, trial.properties(worker))
    reads = {"connector.class": "FileStreamSource", "file": "in.txt", "topic": "out"}
    writes = {"connector.class": "FileStreamSink", "file": "out.txt", "topics": "out"}
    await trial.until("it has a source", lambda: is_put(f"{url}/connectors/in/config", reads))
    await trial.until("it has a sink", lambda: is_put(f"{url}/connectors/out/config", writes))

    def feed(numbers):
        source.write("".join(f"{number}\n" for number in numbers))

    await trial.carry(feed, trial.gateways, restart_by=signal.SIGTERM)
    sink = trial.folder / "out.txt"
    await trial.until("the file is whole", lambda: sink.read_text().endswith(f"{RECORDS - 1}\n"))
    require_all_once_in_order([*dict.fromkeys(map(int, sink.read_text().split()))])


@pytest.mark.parametrize("way", ["from_kafka", "to_kafka"])
async def test_mirror_maker(kafka, trial, way):
    """It makes the topic, copies it exactly once, and moves a group's offsets and a config."""
    source, target = (kafka, trial.gateways) if way == "from_kafka" else (trial.gateways, kafka)
    settings = {
        "clusters": "old, new",
        "old.bootstrap.servers": source,
        "new.bootstrap.servers": target,
        "old->new.enabled": "true",
        "old->new.topics": "out",
        "replication.policy.class": "org.apache.kafka.connect.mirror.IdentityReplicationPolicy",
        "new.exactly.once.source.support": "enabled",
        "dedicated.mode.enable.internal.rest": "true",
        "listeners": free_url(),
        "sync.group.offsets.enabled": "true",
        "sync.group.offsets.interval.seconds": 5,
        "emit.checkpoints.interval.seconds": 5,
        "sync.topic.configs.interval.seconds": 5,
        "refresh.topics.interval.seconds": 5,
    }
    feed, reader = trial.feeder(source, "out"), trial.consumer_of(source, "readers")
    partitions = [TopicPartition("out", number, 0) for number in range(PARTITIONS)]
    reader.commit(offsets=partitions, asynchronous=False)
    main = "org.apache.kafka.connect.mirror.MirrorMaker"
    trial.start(downloads.kafka_jars(), main, trial.properties(settings), "--clusters", "new")
    await trial.carry(feed, target)
    for partition in partitions:
        partition.offset = reader.get_watermark_offsets(partition, 60)[1]
    reader.commit(offsets=partitions, asynchronous=False)
    # It notes only every hundredth offset of a partition, and rounds down.
    await trial.until_committed(target, "readers", "out", RECORDS - 100 * PARTITIONS)
    old, new = client(AdminClient, source), client(AdminClient, target)
    config = ConfigEntry("max.message.bytes", "500000", incremental_operation=AlterConfigOpType.SET)
    topic = ConfigResource("topic", "out", incremental_configs=[config])
    old.incremental_alter_configs([topic])[topic].result()
    await trial.until(
        "the config has followed",
        lambda: new.describe_configs([topic])[topic].result()[config.name].value == config.value,
    )


def test_example_counts_the_same_clicks_in_python_and_in_spark(tmp_path):
    script = Path(__file__).parents[2] / "examples/kafka/run.sh"
    ports = "--base-port", str(free_base_port(9)), "--kafka-port", "0"
    argv = command("dev", "--data", str(tmp_path / "log"), *ports, "--", "sh", str(script))
    told = subprocess.check_output(
        argv, env={**environment(None), "PYTHON": sys.executable}, text=True
    )
    remove_journals(tmp_path / "log")
    assert "Python and Spark agree on 100000 clicks." in told
