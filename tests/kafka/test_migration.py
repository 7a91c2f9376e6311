"""Follows docs/clients/kafka-migration.md with Kafka, MirrorMaker 2 and Karapace.

    pytest tests/kafka/test_migration.py -m long -s

The settings and the shell blocks are read from the guide. Karapace 3 is not in a package registry:
install it yourself, and put `karapace` on the PATH or its path in CORFU_TEST_KARAPACE.
"""

import asyncio
import json
import os
import random
import re
import shlex
import shutil
import socket
import subprocess
from contextlib import closing, contextmanager
from urllib.request import Request, urlopen

import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

import corfu
from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration.archived_cluster import archived_cluster, evict_all
from tests.integration.gateways import create_topic
from tests.integration.manual.pages import blocks
from tests.integration.running import background, eventually
from tests.kafka import downloads

KARAPACE = shutil.which(os.environ.get("CORFU_TEST_KARAPACE", "karapace"))

pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not (KARAPACE and shutil.which("mvn")), reason="needs Karapace and Maven"),
]

WAIT_S_MAX = 300
CLICKS, USERS = 30_000, 50
TOPICS = {
    "clicks": (3, {"retention.ms": "86400000"}),
    "profiles": (2, {"cleanup.policy": "compact", "compression.type": "gzip"}),
    "scans": (1, {"max.message.bytes": "20971520"}),
}
SCRIPTS = {
    "kafka-get-offsets.sh": "GetOffsetShell",
    "kafka-console-consumer.sh": "consumer.ConsoleConsumer",
    "kafka-console-producer.sh": "ConsoleProducer",
    "kafka-consumer-groups.sh": "consumer.group.ConsumerGroupCommand",
    "kafka-log-dirs.sh": "LogDirsCommand",
}


def client(kind, address, settings=None):
    return kind({"bootstrap.servers": address, "log_level": 0, **(settings or {})})


def free_port():
    return free_base_port(1, socket.SOCK_STREAM)


def java(main):
    return [*downloads.JAVA, "-Xmx512m", "-cp", downloads.kafka_jars(), f"org.apache.kafka.{main}"]


def shell(script):
    """Run commands that call Kafka's tools, and return their output."""
    for name, main in SCRIPTS.items():
        script = script.replace(name, shlex.join(java(f"tools.{main}")))
    # Unlike the timeout of `subprocess`, this one also stops the shell's children.
    argv = "timeout", str(WAIT_S_MAX), "sh", "-ec", script
    done = subprocess.run(argv, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout


def produce(address, topic, records):
    producer = client(
        Producer,
        address,
        {
            "compression.type": "zstd" if topic == "clicks" else "none",
            "enable.idempotence": True,
            "linger.ms": 500,
            "message.max.bytes": 4 << 20,
        },
    )
    errors = []
    for key, value in records:
        producer.produce(topic, value, key, on_delivery=lambda error, _: errors.append(error))
    producer.flush(WAIT_S_MAX)
    assert errors == [None] * len(records)


def clicks(numbers):
    def click(number):
        page = f"https://shop.example/products/{random.Random(number).randrange(500)}"
        return json.dumps({"number": number, "page": page, "agent": "Mozilla/5.0 (X11; Linux)"})

    return [(str(number % USERS), click(number)) for number in numbers]


def consume(address, topic, group=None):
    """Read a topic to its end, and return each partition's records. A group also commits."""
    settings = {
        "group.id": group or "no-commits",
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "enable.partition.eof": True,
    }
    with closing(client(Consumer, address, settings)) as consumer:
        left = set(consumer.list_topics(topic, WAIT_S_MAX).topics[topic].partitions)
        found = [[] for _ in left]
        consumer.assign([TopicPartition(topic, number) for number in left])
        while left:
            if (each := consumer.poll(WAIT_S_MAX)).error():
                assert each.error().code() == KafkaError._PARTITION_EOF
                left.discard(each.partition())
            else:
                found[each.partition()].append((each.key(), each.value(), each.timestamp()))
        if group:
            consumer.commit(asynchronous=False)
        return found


def click_numbers(address, group):
    partitions = consume(address, "clicks", group)
    return sorted(json.loads(value)["number"] for each in partitions for _, value, _ in each)


def own_configs(address, topic):
    admin, resource = client(AdminClient, address), ConfigResource("topic", topic)
    described = admin.describe_configs([resource])[resource].result(WAIT_S_MAX)
    return {name: each.value for name, each in described.items() if each.source == 1}


def click_bytes(address):
    """Return the size of one replica of the clicks."""
    output = shell(f"kafka-log-dirs.sh --bootstrap-server {address} --describe --topic-list clicks")
    return sum(map(int, dict(re.findall(r'"(clicks-\d)","size":(\d+)', output)).values()))


class Registry:
    """A client of a schema registry."""

    def __init__(self, port):
        self.url = f"http://127.0.0.1:{port}"

    def call(self, path, body=None, method=None):
        """Return the response. Retry while the registry starts and elects its leader."""
        headers = {"content-type": "application/vnd.schemaregistry.v1+json"}
        request = Request(
            self.url + path, body and json.dumps(body).encode(), headers, method=method
        )

        def attempt():
            try:
                with urlopen(request, timeout=30) as response:
                    return json.load(response)
            except OSError as error:
                return error

        return eventually(attempt, lambda result: not isinstance(result, OSError), WAIT_S_MAX)

    def register(self, subject, *names):
        fields = [{"name": name, "type": "string", "default": ""} for name in names]
        schema = json.dumps({"type": "record", "name": subject, "fields": fields})
        return self.call(f"/subjects/{subject}/versions", {"schema": schema})["id"]

    def contents(self):
        paths = "/subjects", "/config/clicks", "/subjects/clicks/versions/2", "/schemas/ids/1"
        return [self.call(path) for path in paths]


class Migration:
    """The steps of the guide, from the Kafka servers `old` to the gateways `new`."""

    def __init__(self, old, new, folder, is_exactly_once):
        self.old, self.new, self.folder, self.is_exactly_once = old, new, folder, is_exactly_once
        self.schemas = None

    def guide(self, language):
        return [
            block.replace("kafka1:9092", self.old).replace("gateway1:9092", self.new)
            for block in blocks("clients/kafka-migration.md", language)
        ]

    @contextmanager
    def karapace(self, address):
        [variables], port, file = self.guide("ini"), free_port(), self.folder / "karapace.json"
        settings = {"karapace_registry": True, "statsd_host": None, "log_level": "INFO"}
        listener = {"host": "127.0.0.1", "advertised_hostname": "127.0.0.1", "port": port}
        file.write_text(json.dumps(settings | listener))
        environment = dict(line.split("=") for line in variables.replace(self.new, address).split())
        with background([KARAPACE, file], self.folder / "karapace.log", env=environment):
            yield Registry(port)

    def fill_kafka(self):
        with self.karapace(self.old) as registry:
            schemas = ("clicks", "page"), ("deleted", "name"), ("clicks", "page", "agent")
            assert [registry.register(*each) for each in schemas] == [1, 2, 3]
            registry.call("/subjects/deleted", method="DELETE")
            for level in ("NONE", "FULL"):
                registry.call("/config/clicks", {"compatibility": level}, "PUT")
            self.schemas = registry.contents()
        for name, (partitions, configs) in TOPICS.items():
            create_topic(self.old, name, partitions, configs)
        # Deleted records make the offsets differ between the clusters.
        produce(self.old, "clicks", clicks(range(-USERS, 0)))
        admin = client(AdminClient, self.old)
        ends = [TopicPartition("clicks", number, -1) for number in range(3)]
        assert all(each.result().low_watermark for each in admin.delete_records(ends).values())
        produce(self.old, "clicks", clicks(range(CLICKS // 2)))
        consume(self.old, "clicks", "lagging")
        produce(self.old, "profiles", [(str(n % USERS), str(n)) for n in range(10 * USERS)])
        produce(self.old, "scans", [("large", random.Random(0).randbytes(2 << 20))])

    def copy_and_cut_over(self):
        settings, exactly_once = self.guide("properties")
        if self.is_exactly_once:
            settings += exactly_once.replace("8083", str(free_port()))
        file, log = self.folder / "mirror.properties", self.folder / "mirror.log"
        file.write_text(settings)
        argv = *java("connect.mirror.MirrorMaker"), file, "--clusters", "new"
        with background(argv, log) as mirror_maker:
            self._correct_refused_topic(log)
            produce(self.old, "clicks", clicks(range(CLICKS // 2, CLICKS)))
            assert click_numbers(self.old, "finished") == list(range(CLICKS))
            eventually(lambda: shell(self.guide("sh")[0]), self._is_complete, WAIT_S_MAX)
            mirror_maker.terminate()
            mirror_maker.wait(WAIT_S_MAX)

    def _correct_refused_topic(self, log):
        expected = "Could not create topic scans", "scans=UNKNOWN_TOPIC_OR_PARTITION"
        eventually(lambda: all(each in log.read_text() for each in expected), seconds=WAIT_S_MAX)
        assert "scans" not in client(AdminClient, self.new).list_topics().topics
        limit = ConfigEntry(
            "max.message.bytes", "16777216", incremental_operation=AlterConfigOpType.SET
        )
        admin = client(AdminClient, self.old)
        topic = ConfigResource("topic", "scans", incremental_configs=[limit])
        admin.incremental_alter_configs([topic])[topic].result()

    def _is_complete(self, output):
        """Return True if the output of the guide's commands allows the cutover."""
        ends = re.findall(rf"^({'|'.join(TOPICS)}|_schemas):(\d+):(\d+)$", output, re.M)
        copied = re.findall(r'"partition":(\d+),"topic":"(\w+)"}]\t{"offset":(\d+)}', output)
        copied_ends = {(topic, number, str(int(last) + 1)) for number, topic, last in copied}
        lags = re.findall(r"^finished +clicks +\d+ +\d+ +\d+ +(\d+)", output, re.M)
        assert len(ends) == 7
        return set(ends) <= copied_ends and lags == ["1" if self.is_exactly_once else "0"] * 3

    def check_topics(self):
        for topic in (*TOPICS, "_schemas"):
            assert own_configs(self.new, topic) == own_configs(self.old, topic)
        for topic in ("clicks", "scans"):
            is_equal = consume(self.new, topic) == consume(self.old, topic)
            assert is_equal, topic
        old, new = click_bytes(self.old), click_bytes(self.new)
        print(f"the clicks take {old:,} bytes in Kafka, and {new:,} here")  # noqa: T201
        assert 0 < new < old * 1.2

    def check_compaction(self):
        latest = [list({r[0]: r for r in each}.values()) for each in consume(self.old, "profiles")]
        assert consume(self.new, "profiles") == latest

    def restart_applications(self):
        if self.is_exactly_once:
            shell(self.guide("sh")[1])
        with self.karapace(self.new) as registry:
            assert registry.contents() == self.schemas
            assert registry.register("clicks", "page", "agent") == 3
            assert registry.register("orders", "item") == 4
        end = CLICKS + USERS
        produce(self.new, "clicks", clicks(range(CLICKS, end)))
        assert click_numbers(self.new, "finished") == list(range(CLICKS, end))
        lagging = set(click_numbers(self.new, "lagging"))
        print(f"the lagging group got {len(lagging) - end + CLICKS // 2:,} again")  # noqa: T201
        assert set(range(CLICKS // 2, end)) <= lagging < set(range(end))


@pytest.mark.parametrize("delivery", ["default", "exactly_once"])
async def test_guide_moves_topics_groups_and_schemas(kafka, tmp_path, delivery):
    async with archived_cluster(tmp_path / "log", replicas=3, gateways=2) as cluster:
        migration = Migration(kafka, cluster.kafka, tmp_path, delivery == "exactly_once")
        await asyncio.to_thread(migration.fill_kafka)
        await asyncio.to_thread(migration.copy_and_cut_over)
        await asyncio.to_thread(migration.check_topics)
        async with corfu.connect(cluster.cluster) as log:
            await evict_all(log)
        await asyncio.to_thread(migration.check_compaction)
        await asyncio.to_thread(migration.restart_applications)
