"""Kafka's own tools against three gateways.

With CORFU_TEST_BROKERS=HOST:PORT,... the same tests run against three servers of Kafka, which shows
that they expect what Kafka does.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import uuid

import pytest

from tests.integration.gateways import create_topic, read_topic
from tests.integration.running import small_cluster
from tests.kafka import downloads

pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not shutil.which("mvn"), reason="needs Java and Maven"),
]
both_protocols = pytest.mark.parametrize("protocol", ["classic", "consumer"])

TOOL_S_MAX = 180
CONFIGS = "kafka.admin.ConfigCommand"
CONSUMER = "consumer.ConsoleConsumer"
GROUPS = "consumer.group.ConsumerGroupCommand"


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    if given := os.environ.get("CORFU_TEST_BROKERS"):
        yield given
        return
    folder = tmp_path_factory.mktemp("tools") / "data"
    with small_cluster(folder, "--gateways", "3", "--kafka-port", "0", replicas=3) as running:
        yield running.kafka


@pytest.fixture
def tool(brokers):
    """Runs a tool, by its class and arguments, and returns what it printed."""

    def run(line, stdin="", status=0):
        main, *arguments = shlex.split(line)
        main = main if main.startswith("kafka.") else f"org.apache.kafka.tools.{main}"
        at = [] if brokers in line else ["--bootstrap-server", brokers]
        quiet = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
        done = subprocess.run(
            [*downloads.JAVA, quiet, "-cp", downloads.kafka_jars(), main, *at, *arguments],
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TOOL_S_MAX,
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + (done.stderr if status else "")

    return run


@pytest.fixture
def topic(tool):
    """A new topic with two partitions; its name serves for a group too."""
    name = f"tools-{uuid.uuid4().hex[:8]}"
    tool(f"TopicCommand --create --topic {name} --partitions 2 --config segment.ms=777777")
    return name


def fill(tool, topic):
    """Produce 100 records with one key, which falls into partition 0."""
    lines = [f"h:{n}\ta\t{n}" for n in range(100)]
    parsed = "--property parse.key=true --property parse.headers=true"
    tool(f"ConsoleProducer --topic {topic} --compression-codec zstd {parsed}", "\n".join(lines))
    return lines


def test_topics_are_made_described_grown_and_deleted(tool, topic):
    assert "already exists" in tool(f"TopicCommand --create --topic {topic}", status=1)
    tool(f"TopicCommand --alter --topic {topic} --partitions 5")
    fewer = tool(f"TopicCommand --alter --topic {topic} --partitions 3", status=1)
    assert "InvalidPartitionsException" in fewer
    described = tool(f"TopicCommand --describe --topic {topic}")
    assert re.search(r"PartitionCount: 5\tReplicationFactor: 3\t.*segment.ms=777777", described)
    assert len(re.findall(r"Leader: \d\tReplicas: \d,\d,\d\tIsr: \d,\d,\d", described)) == 5
    ill = "--under-replicated-partitions --under-min-isr-partitions --unavailable-partitions"
    assert tool(f"TopicCommand --describe --topic {topic} {ill}") == ""
    assert topic in tool("TopicCommand --list").split()
    tool(f"TopicCommand --delete --topic {topic}")
    assert topic not in tool("TopicCommand --list").split()


def test_configs_are_altered_and_described(tool, topic):
    change = "--add-config cleanup.policy=[compact,delete] --delete-config segment.ms"
    tool(f"{CONFIGS} --topic {topic} --alter {change}")
    described = tool(f"{CONFIGS} --topic {topic} --describe")
    assert re.findall(r"^  (\S+)", described, re.M) == ["cleanup.policy=compact,delete"]
    refused = tool(f"{CONFIGS} --topic {topic} --alter --add-config flush.ms=soon", status=1)
    assert "InvalidConfigurationException" in refused
    assert (
        tool(f"{CONFIGS} --entity-type brokers --describe --all").count(" num.partitions=4 ") == 3
    )


@both_protocols
def test_console_consumer_leaves_a_lag_that_is_described_reset_and_deleted(tool, topic, protocol):
    lines = fill(tool, topic)
    consume = (
        f"{CONSUMER} --topic {topic} --group {topic} --from-beginning --property print.key=true "
        f"--property print.headers=true --consumer-property group.protocol={protocol}"
    )
    assert tool(f"{consume} --max-messages 30").splitlines() == lines[:30]
    assert re.search(rf"{topic} +0 +30 +100 +70 ", tool(f"{GROUPS} --describe --group {topic}"))
    listed = tool(f"{GROUPS} --list --state --type")
    assert re.search(rf"{topic} +{protocol.title()} +Empty", listed)
    tool(f"{GROUPS} --group {topic} --topic {topic}:0 --reset-offsets --shift-by -10 --execute")
    assert tool(f"{consume} --max-messages 80").splitlines() == lines[20:]
    assert "Successful" in tool(f"{GROUPS} --group {topic} --topic {topic}:0 --delete-offsets")
    assert "was successful" in tool(f"{GROUPS} --delete --group {topic}")
    assert topic not in tool("GroupsCommand --list")


def test_offsets_follow_deleted_records(tool, topic, tmp_path):
    fill(tool, topic)
    plan = tmp_path / "plan.json"
    plan.write_text(json.dumps({"partitions": [{"topic": topic, "partition": 0, "offset": 42}]}))
    assert "low_watermark: 42" in tool(f"DeleteRecordsCommand --offset-json-file {plan}")
    for time, offset in [("earliest", 42), ("latest", 100), (1, 42)]:
        assert (
            f"{topic}:0:{offset}" in tool(f"GetOffsetShell --topic {topic} --time {time}").split()
        )
    assert tool(f"{CONSUMER} --topic {topic} --from-beginning --max-messages 1") == "42\n"


def test_performance_tools_transfer_all_records(tool, topic, brokers):
    produce = (
        f"ProducerPerformance --topic {topic} --num-records 50000 --record-size 200 "
        f"--throughput -1 --producer-props bootstrap.servers={brokers}"
    )
    for more in ("", f"--transactional-id {topic} --transaction-duration-ms 100"):
        assert tool(f"{produce} {more}").splitlines()[-1].startswith("50000 records sent")
    assert ", 100000, " in tool(f"ConsumerPerformance --topic {topic} --messages 100000")
    assert "Percentiles" in tool(f"EndToEndLatency {brokers} {topic} 200 all 100")
    assert re.search(rf"{topic}\s.*CompleteCommit", tool("TransactionsCommand list"))
    assert "CompleteCommit" in tool(f"TransactionsCommand describe --transactional-id {topic}")


@both_protocols
def test_verifiable_consumer_finds_each_record_at_its_acknowledged_offset(tool, topic, protocol):
    def places(line, name):
        events = map(json.loads, tool(f"{line} --topic {topic} --max-messages 10000").splitlines())
        return sorted(
            (e["partition"], e["offset"], e["value"]) for e in events if e["name"] == name
        )

    told = places("VerifiableProducer --repeating-keys 10", "producer_send_success")
    assert len(told) == 10_000
    consume = f"VerifiableConsumer --group-id {topic} --group-protocol {protocol} --verbose"
    assert places(consume, "record_data") == told


def test_inspection_tools_report_a_healthy_cluster(tool, topic, brokers):
    assert re.search(r"ID: [\w-]{22}\n", tool(f"ClusterTool cluster-id -b {brokers}"))
    assert tool("BrokerApiVersionsCommand").count("Produce(0): 0 to ") == 3
    features = tool("FeatureCommand describe")
    assert "transaction.version" in features
    assert re.search(r"metadata\.version.*FinalizedVersionLevel: 4\.\d-IV", features)
    assert "UNKNOWN" not in features
    assert "No partition reassignments" in tool("reassign.ReassignPartitionsCommand --list")
    assert f'"partition":"{topic}-1","size":0' in tool(
        f"LogDirsCommand --describe --topic-list {topic}"
    )
    elect = f"LeaderElectionCommand --election-type preferred --topic {topic} --partition 0"
    assert "Valid replica already elected" in tool(elect)


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_java_and_librdkafka_read_what_compression_type_has_compressed(tool, brokers, codec):
    topic, value = f"{codec}-{uuid.uuid4().hex[:8]}", "click " * 50_000
    create_topic(brokers, topic, configs={"compression.type": codec})
    tool(f"ConsoleProducer --topic {topic}", value)
    assert tool(f"{CONSUMER} --topic {topic} --from-beginning --max-messages 1") == f"{value}\n"
    assert read_topic(brokers, topic) == [(0, None, value.encode())]
