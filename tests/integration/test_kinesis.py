"""Real Kinesis gateways with boto3, HTTP/2, TLS and keys, beside Kafka and native clients."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import boto3
import cbor2
import h2.connection
import h2.events
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from confluent_kafka import Consumer, Producer

import corfu.sync
from corfu.tools.cli.local_cluster import free_base_port
from tests.integration import running
from tests.integration.browser import CHROMIUM, browser
from tests.integration.running import DEADLINE_S, ROOT, command, complaint, dev, environment
from tests.integration.test_console import console, get
from tests.integration.test_kafka_security import certify

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("kinesis")]

FIRST = "shardId-000000000000"
MIB = 1 << 20


@pytest.fixture(autouse=True)
def _without_the_users_aws_settings(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)


def client(endpoint, label="example", secret="example", service="kinesis", **more):
    config = Config(retries={"total_max_attempts": 1}, proxies={}, read_timeout=DEADLINE_S)
    session = boto3.Session(label, secret, region_name="eu-west-1")
    return contextlib.closing(session.client(service, endpoint_url=endpoint, config=config, **more))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("kinesis") / "log"
    options = *running.shape_options(free_base_port(2)), "--sync", "os"
    with dev(folder, *options, "--kinesis-port", "0", "--kafka-port", "0") as cluster:
        (process,) = (each for each in cluster.processes if each["role"] == "kinesis")
        yield SimpleNamespace(
            cluster=cluster.cluster,
            kafka=cluster.kafka,
            endpoint=f"http://{process['address']}",
            pid=process["pid"],
        )
        assert cluster.stop() == 0
    assert "Traceback" not in (folder / "kinesis-1.log").read_text()
    running.remove_journals(folder)


@pytest.fixture
def kinesis(site):
    with client(site.endpoint) as found:
        yield found


@contextlib.contextmanager
def gateway(cluster, *options):
    """Run another gateway. Provide its process and its endpoint."""
    argv = command("gateway", "kinesis", "--listen", "127.0.0.1:0", *map(str, options))
    with subprocess.Popen(argv, env=environment(cluster), stdout=subprocess.PIPE) as process:
        try:
            yield process, process.stdout.readline().decode().split()[-1]
        finally:
            process.kill()


def read_all(kinesis, name):
    records = []
    for shard in kinesis.get_paginator("list_shards").paginate(StreamName=name).search("Shards"):
        start = {
            "StreamName": name,
            "ShardId": shard["ShardId"],
            "ShardIteratorType": "TRIM_HORIZON",
        }
        iterator = kinesis.get_shard_iterator(**start)["ShardIterator"]
        while iterator:
            page = kinesis.get_records(ShardIterator=iterator)
            records += [(each["PartitionKey"].encode(), each["Data"]) for each in page["Records"]]
            iterator = page["MillisBehindLatest"] and page["NextShardIterator"]
    return records


def new_consumer(kinesis, name):
    kinesis.create_stream(StreamName=name, ShardCount=1)
    arn = kinesis.describe_stream(StreamName=name)["StreamDescription"]["StreamARN"]
    return kinesis.register_stream_consumer(StreamARN=arn, ConsumerName="c")["Consumer"][
        "ConsumerARN"
    ]


def test_records_of_kinesis_kafka_and_native_writers_are_read_through_all_three(site, kinesis):
    kinesis.create_stream(StreamName="shared", ShardCount=1)
    kinesis.get_waiter("stream_exists").wait(StreamName="shared")
    producer, written = Producer({"bootstrap.servers": site.kafka}), []
    with corfu.sync.connect(site.cluster) as log:
        for count in (3, 2, 1):
            keys = [b"key%d" % n for n in range(8)]
            written += [
                (k, b"%b %d" % (by, count)) for by in (b"aws", b"kafka", b"log") for k in keys
            ]
            records = [{"PartitionKey": k.decode(), "Data": data} for k, data in written[-24:-16]]
            assert (
                kinesis.put_records(StreamName="shared", Records=records)["FailedRecordCount"] == 0
            )
            for key, data in written[-16:-8]:
                producer.produce("shared", data, key)
            assert producer.flush(DEADLINE_S) == 0
            for key, data in written[-8:]:
                log.stream("shared").append(data, key=key)
            kinesis.update_shard_count(
                StreamName="shared", TargetShardCount=count, ScalingType="UNIFORM_SCALING"
            )
        native = [(each.key, each.data) for each in log.stream("shared").scan()]
    settings = {"bootstrap.servers": site.kafka, "group.id": "g", "auto.offset.reset": "earliest"}
    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.subscribe(["shared"])
        kafka = [(each.key(), each.value()) for each in consumer.consume(len(written), DEADLINE_S)]
    for found in (native, read_all(kinesis, "shared")):
        assert sorted(found, key=lambda each: each[0]) == sorted(written, key=lambda each: each[0])
    assert sorted(kafka) == sorted(written)


def test_largest_records_are_stored_and_larger_requests_get_kinesis_errors(site, kinesis):
    def error(**record):
        with pytest.raises(ClientError) as refusal:
            kinesis.put_records(StreamName="large", Records=[{"PartitionKey": "k", **record}] * 2)
        return refusal.value.response["Error"]["Code"]

    kinesis.create_stream(StreamName="large", ShardCount=1)
    data = os.urandom(MIB)
    kinesis.put_record(StreamName="large", PartitionKey="k" * 256, Data=data)
    assert error(Data=data + b"x") == "ValidationException"
    arn = kinesis.describe_stream(StreamName="large")["StreamDescription"]["StreamARN"]
    kinesis.update_max_record_size(StreamARN=arn, MaxRecordSizeInKiB=10240)
    kinesis.put_record(StreamName="large", PartitionKey="k", Data=data * 10)
    assert (error(Data=data * 5), error(Data=data * 10)) == (
        "InvalidArgumentException",
        "ValidationException",
    )
    assert [each for _, each in read_all(kinesis, "large")] == [data, data * 10]
    with client(site.endpoint, service="sts") as sts:
        assert sts.get_caller_identity()["Account"] in arn


class Http2:
    """One request over cleartext HTTP/2 without an upgrade, as in the JavaScript SDK."""

    def __init__(self, endpoint, operation, **fields):
        url = urlsplit(endpoint)
        self.socket = socket.create_connection((url.hostname, url.port), DEADLINE_S)
        self.connection = h2.connection.H2Connection()
        self.connection.initiate_connection()
        headers = {":method": "POST", ":path": "/", ":scheme": "http", ":authority": url.netloc}
        headers["content-type"] = "application/x-amz-cbor-1.1"
        headers["x-amz-target"] = f"Kinesis_20131202.{operation}"
        self.connection.send_headers(1, list(headers.items()))
        self.connection.send_data(1, cbor2.dumps(fields), end_stream=True)
        self.socket.sendall(self.connection.data_to_send())

    def body(self):
        """Return the body. The window is never enlarged, so it must be short."""
        body = b""
        while data := self.socket.recv(65536):
            for event in self.connection.receive_data(data):
                body += event.data if isinstance(event, h2.events.DataReceived) else b""
                if isinstance(event, h2.events.StreamEnded):
                    return body
        raise AssertionError("the connection was closed")

    def close(self):
        self.socket.close()


def gateway_status(cluster, endpoint, is_wanted):
    """Return a gateway's entry in `corfu status`, or None, once it satisfies a condition."""
    give_up = time.monotonic() + DEADLINE_S
    while True:
        listed = json.loads(running.corfu("status", "-ojson", cluster=cluster).stdout)
        found = next((e for e in listed["kinesis_gateways"] if e["url"] == endpoint), None)
        if is_wanted(found):
            return found
        assert time.monotonic() < give_up, found


def test_http2_has_cbor_and_a_stalled_subscriber_stops_the_reading(site, kinesis):
    consumer = new_consumer(kinesis, "stalled")
    fields = {"StreamName": "stalled", "PartitionKey": "k"}
    with contextlib.closing(Http2(site.endpoint, "PutRecord", **fields, Data=b"x")) as put:
        assert cbor2.loads(put.body())["ShardId"] == FIRST
    with corfu.sync.connect(site.cluster) as log:
        log.stream("stalled").append_many([bytes(100_000)] * 400)
    before = gateway_status(site.cluster, site.endpoint, bool)["counters"]["bytes_read"]
    start = {"ShardId": FIRST, "StartingPosition": {"Type": "TRIM_HORIZON"}}
    with contextlib.closing(
        Http2(site.endpoint, "SubscribeToShard", ConsumerARN=consumer, **start)
    ):
        first = gateway_status(site.cluster, site.endpoint, lambda e: e["subscriptions"] == 1)
        kinesis.list_streams()
        requests = first["counters"]["requests"]
        later = gateway_status(
            site.cluster, site.endpoint, lambda e: e["counters"]["requests"] > requests
        )
        assert 0 < later["counters"]["bytes_read"] - before < 16 * MIB
    gateway_status(site.cluster, site.endpoint, lambda e: e["subscriptions"] == 0)


def test_second_gateway_pushes_records_and_ends_its_subscriptions_on_sigterm(site, kinesis):
    consumer = new_consumer(kinesis, "pushed")
    with gateway(site.cluster) as (process, endpoint), client(endpoint) as other:
        start = {"ShardId": FIRST, "StartingPosition": {"Type": "LATEST"}}
        events = iter(other.subscribe_to_shard(ConsumerARN=consumer, **start)["EventStream"])
        kinesis.put_record(StreamName="pushed", PartitionKey="k", Data=b"new")
        records = (e for event in events for e in event["SubscribeToShardEvent"]["Records"])
        assert next(records)["Data"] == b"new"
        gateway_status(site.cluster, endpoint, bool)
        process.send_signal(signal.SIGTERM)
        assert list(records) == []
        assert process.wait(DEADLINE_S) == 0
    assert endpoint not in running.corfu("status", cluster=site.cluster).stdout.decode()


async def test_console_shows_the_gateway_and_its_metrics(site, tmp_path):
    await asyncio.to_thread(gateway_status, site.cluster, site.endpoint, bool)
    async with console(site.cluster) as url:
        metrics = (await get(f"{url}/metrics")).decode()
        assert f'corfu_kinesis_records_put_total{{gateway="{site.endpoint}"}} ' in metrics
        if CHROMIUM is not None:
            async with browser(tmp_path / "profile") as page:
                await page.open(url)
                await page.until(
                    f"!kinesis.hidden && kinesis.textContent.includes('{site.endpoint}')"
                )


def test_gateway_explains_a_used_port_a_bad_certificate_and_a_missing_extra(site):
    used = running.corfu("gateway", "kinesis", "--listen", site.endpoint[7:], cluster=site.cluster)
    assert "Address already in use" in complaint(used)
    options = "--listen", "127.0.0.1:0", "--tls-cert", __file__
    assert "TLS needs" in complaint(
        running.corfu("gateway", "kinesis", *options, cluster=site.cluster)
    )
    code = (
        "import sys; sys.modules['granian'] = None; from corfu.tools.__main__ import main; main()"
    )
    argv = sys.executable, "-c", code, "gateway", "kinesis"
    missing = subprocess.run(argv, env=environment(site.cluster), capture_output=True, check=False)
    assert (missing.returncode, "corfu-log[kinesis]" in complaint(missing)) == (2, True)


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
def test_cluster_with_keys_needs_a_marked_gateway_and_signed_requests(tmp_path):
    folder = tmp_path / "log"
    with dev(folder, *running.shape_options(free_base_port(2)), "--keys") as cluster:

        def run(*arguments, key="admin"):
            option = ("--key", str(folder / f"{key}.key")) if key else ()
            return running.corfu(*arguments, *option, cluster=cluster.cluster)

        run("key", "create", "writer", "gw", "--file", str(folder / "gw.key"))
        secret = run("key", "create", "tenant", "shop", "--own", "shop.*").stdout.decode().strip()
        start = "gateway", "kinesis", "--listen", "127.0.0.1:0"
        for key, advice in ((None, "key"), ("gw", "corfu key gateway add gw")):
            refused = run(*start, key=key)
            assert (refused.returncode, advice in complaint(refused)) == (2, True)
        assert run("key", "gateway", "add", "gw").returncode == 0
        certificate, private = certify(tmp_path / "tls")
        options = "--key", folder / "gw.key", "--tls-cert", certificate, "--tls-key", private
        with (
            gateway(cluster.cluster, *options) as (_, endpoint),
            client(endpoint, "shop", secret, verify=certificate) as shop,
            client(endpoint, "shop", "wrong", verify=certificate) as stranger,
        ):
            assert endpoint.startswith("https://")
            shop.create_stream(StreamName="shop.orders", ShardCount=1)
            shop.put_record(StreamName="shop.orders", PartitionKey="k", Data=b"signed")
            assert read_all(shop, "shop.orders") == [(b"k", b"signed")]
            with pytest.raises(shop.exceptions.AccessDeniedException):
                shop.list_shards(StreamName="bank")
            with pytest.raises(ClientError, match="InvalidSignatureException"):
                stranger.list_streams()
            give_up, keys = time.monotonic() + DEADLINE_S, []
            while [(each["label"], each["denials"]) for each in keys] != [("shop", 1)]:
                assert time.monotonic() < give_up, keys
                listed = json.loads(run("status", "-ojson").stdout)["kinesis_gateways"]
                keys = [key for each in listed for key in each["keys"]]


@pytest.mark.skipif(shutil.which("aws") is None, reason="needs the AWS CLI")
def test_example_runs_boto3_and_the_aws_cli(site):
    own = {"AWS_ENDPOINT_URL_KINESIS": site.endpoint, "PYTHON": sys.executable}
    argv = "sh", str(Path(ROOT, "examples/kinesis/run.sh"))
    said = subprocess.check_output(argv, env=environment(site.cluster) | own, text=True)
    assert said.split()[-2:] == ["total", "2001"]


@pytest.mark.long
def test_benchmark_gives_a_figure_for_each_goal_of_the_gateway_alone(tmp_path):
    short = "--records", "2000", "--calls", "10", "--sync", "os", "-o", "json"
    done = running.corfu("bench", "kinesis", *short, *running.SMALL, "--data", str(tmp_path))
    assert done.returncode == 0, done.stderr
    judged = {each["work"] for each in json.loads(done.stdout)["results"] if each["goal"]}
    assert judged == {"put_records", "get_records", "subscribe"}
