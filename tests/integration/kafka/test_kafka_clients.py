"""The gateway's commands, and unchanged clients: librdkafka, aiokafka, kafka-python, kcat."""

import asyncio
import contextlib
import re
import shutil
import signal
import socket
import subprocess
import sys

import aiokafka
import confluent_kafka
import pytest

from corfu.cluster.addresses import parse_addresses
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka import wire
from tests.integration.gateways import ANY_PORT, by_key, gateway, without_module
from tests.integration.manual.pages import blocks
from tests.integration.running import (
    DEADLINE_S,
    complaint,
    corfu,
    free_shape,
    program_output,
    small_cluster,
)

pytestmark = pytest.mark.processes

RECORDS = [(b"key-%d" % (n % 7), b"%d" % n * 50) for n in range(500)] + [(b"big", bytes(900_000))]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("kafka") / "data"
    with small_cluster(folder, "--gateways", "2", "--kafka-port", "0") as running:
        yield running


@pytest.mark.more
def test_first_steps_of_the_manual_work_as_documented(cluster):
    [program] = blocks("clients/kafka.md", "python")
    [commands] = (each for each in blocks("clients/kafka.md", "sh") if "corfu read" in each)
    program = program.replace("127.0.0.1:9092", cluster.kafka)
    assert program_output(cluster, sys.executable, "-c", program) == "0 b'user-9' b'mug'\n"
    assert program_output(cluster, "sh", "-ec", commands).startswith("mug\n")


def test_librdkafka_produces_and_a_group_and_corfu_read_get_it(cluster):
    settings = {"bootstrap.servers": cluster.kafka}
    producer = confluent_kafka.Producer({**settings, "enable.idempotence": True})
    for key, value in RECORDS:
        producer.produce("rd", value, key)
    assert producer.flush(DEADLINE_S) == 0
    settings |= {"group.id": "rd", "auto.offset.reset": "earliest"}
    with contextlib.closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.subscribe(["rd"])
        found = consumer.consume(len(RECORDS), DEADLINE_S)
    assert by_key((each.key(), each.value()) for each in found) == by_key(RECORDS)
    read = corfu("read", "--stream", "rd", cluster=cluster.cluster).stdout
    assert sorted(read.splitlines()) == sorted(value for _, value in RECORDS)


@pytest.mark.more
@pytest.mark.parametrize("codec", [None, "gzip", "snappy", "lz4", "zstd"])
async def test_aiokafka_produces_in_a_transaction_consumes_and_commits(cluster, codec):
    name, at = f"aio-{codec}", {"bootstrap_servers": cluster.kafka}
    producer = aiokafka.AIOKafkaProducer(**at, compression_type=codec, transactional_id=name)
    async with asyncio.timeout(DEADLINE_S), producer, producer.transaction():
        for key, value in RECORDS:
            await producer.send(name, value, key)
    consumer = aiokafka.AIOKafkaConsumer(
        name, **at, group_id=name, auto_offset_reset="earliest", isolation_level="read_committed"
    )
    async with asyncio.timeout(DEADLINE_S), consumer:
        found = [await consumer.getone() for _ in RECORDS]
        last = aiokafka.TopicPartition(name, found[-1].partition)
        await consumer.commit({last: found[-1].offset})
        assert await consumer.committed(last) == found[-1].offset
    assert by_key((each.key, each.value) for each in found) == by_key(RECORDS)


@pytest.mark.more
@pytest.mark.filterwarnings("ignore:(read|open)_text is deprecated")
@pytest.mark.parametrize("version", [None, (2, 1), (1, 0)], ids=str)
def test_kafka_python_also_works_with_old_request_versions(cluster, version):
    import kafka

    name = f"python-{version and version[0]}"
    at = {"bootstrap_servers": cluster.kafka, "api_version": version}
    with contextlib.closing(kafka.KafkaAdminClient(**at)) as admin:
        admin.create_topics({name: {"num_partitions": 3, "replication_factor": 1}})
        with contextlib.closing(kafka.KafkaProducer(**at)) as producer:
            sent = [producer.send(name, value, key) for key, value in RECORDS]
            told = [each.get(DEADLINE_S) for each in sent]
        at |= {"auto_offset_reset": "earliest", "consumer_timeout_ms": DEADLINE_S * 1000}
        with contextlib.closing(kafka.KafkaConsumer(name, group_id=name, **at)) as consumer:
            found = [next(consumer) for _ in RECORDS]
            consumer.commit()
            assert sum(map(consumer.committed, consumer.assignment())) == len(RECORDS)
        places = {(each.partition, each.offset): (each.key, each.value) for each in found}
        assert [places[each.partition, each.offset] for each in told] == RECORDS
        admin.delete_topics([name])
        assert name not in admin.list_topics()


@pytest.mark.more
@pytest.mark.skipif(not shutil.which("kcat"), reason="kcat is not installed")
@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_kcat_compresses_and_reads_the_last_ten(cluster, codec):
    def kcat(*arguments, stdin=""):
        line = ["kcat", "-b", cluster.kafka, "-t", f"kcat-{codec}", "-p", "0", *arguments]
        return subprocess.run(
            line, input=stdin, capture_output=True, text=True, check=True, timeout=DEADLINE_S
        )

    lines = [f"{n:0200}\n" for n in range(100)]
    assert f", {codec})" in kcat("-P", "-z", codec, "-d", "msg", stdin="".join(lines)).stderr
    assert kcat("-C", "-o", "-10", "-c", "10").stdout == "".join(lines[-10:])


@pytest.mark.more
def test_unknown_api_versions_request_gets_a_fallback_and_junk_is_disconnected(cluster):
    address = parse_addresses(cluster.kafka)[0]
    with socket.create_connection(address, DEADLINE_S) as line, line.makefile("rb") as answers:
        known = wire.write_request(m.ApiVersionsRequest(), 0, 1, "")
        line.sendall(known[:6] + b"\0\x63" + known[8:] + known + b"GET / HTTP/1.1\r\n")
        frames = [memoryview(answers.read(int.from_bytes(answers.read(4)))) for _ in range(2)]
        assert answers.read() == b""
    refused, told = (wire.read_response(m.ApiVersionsRequest, 0, frame) for frame in frames)
    assert (refused.error_code, told.error_code) == (m.Code.UNSUPPORTED_VERSION, m.Code.NONE)
    assert refused.api_keys == [each for each in told.api_keys if each.api_key == 18]


@pytest.mark.more
def test_gateway_reports_a_startup_failure_in_one_line(cluster, tmp_path):
    taken = parse_addresses(cluster.kafka)[0]
    for options, status, why in [
        (("--listen", str(taken)), 5, "Address already in use"),
        (("--listen", "0.0.0.0:0"), 2, "--advertise"),
        (("--listen", "nowhere"), 2, "HOST:PORT"),
    ]:
        result = corfu("gateway", "kafka", *options, cluster=cluster.cluster)
        assert (result.returncode, why in complaint(result)) == (status, True), result
    # A gateway learns this from the log, whose replay it reports if earlier tests made it long.
    same_node = "--listen", "127.0.0.1:0", "--node", "1"
    result = corfu("gateway", "kafka", *same_node, cluster=cluster.cluster)
    *logged, last = result.stderr.decode().splitlines()
    assert (result.returncode, result.stdout) == (2, b""), result
    assert last.startswith(f"corfu: another gateway runs as node 1, at {taken}"), result
    assert all(re.match(r"\d{4}-\S+Z ", line) for line in logged), result
    options = *free_shape(), "--kafka-port", str(taken.port)
    assert "another --kafka-port" in complaint(corfu("dev", "--data", str(tmp_path), *options))


@pytest.mark.more
def test_missing_extra_is_one_line(cluster, tmp_path):
    for arguments in (
        ("gateway", "kafka", "--listen", "127.0.0.1:0", "--cluster", cluster.cluster),
        ("dev", "--kafka-port", "0", "--data", str(tmp_path), *free_shape()),
    ):
        result = without_module("kio", *arguments)
        assert "kio is missing: pip install 'corfu-log[kafka]'" in complaint(result)


@pytest.mark.more
def test_ctrl_c_hands_over_and_exits_0(cluster):
    def brokers():
        client = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka})
        return sorted(client.list_topics(timeout=DEADLINE_S).brokers)

    with gateway(cluster, "kafka", *ANY_PORT, stderr=subprocess.PIPE) as (third, _):
        assert brokers() == [1, 2, 3]
        third.send_signal(signal.SIGINT)
        assert "Traceback" not in third.communicate(timeout=DEADLINE_S)[1]
    assert (third.returncode, brokers()) == (0, [1, 2])
