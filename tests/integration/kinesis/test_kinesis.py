"""Real Kinesis gateways with boto3, HTTP/2, TLS and keys, beside Kafka and native clients."""

import asyncio
import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import cbor2
import h2.connection
import h2.events
import pytest
from botocore.exceptions import ClientError

import corfu.sync
from tests.integration import running
from tests.integration.consoles import console, get
from tests.integration.gateways import (
    ANY_PORT,
    certify,
    gateway,
    kinesis_client,
    listed_gateways,
    needs_openssl,
    read_shards,
    without_module,
    without_the_users_aws_settings,  # noqa: F401
)
from tests.integration.running import DEADLINE_S, ROOT, complaint, environment, small_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.xdist_group("kinesis")]

FIRST = "shardId-000000000000"
MIB = 1 << 20


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("kinesis") / "log"
    with small_cluster(folder, "--sync", "os", "--kinesis-port", "0") as cluster:
        yield cluster


@pytest.fixture
def kinesis(site):
    with kinesis_client(site.kinesis) as found:
        yield found


def new_consumer(kinesis, name):
    kinesis.create_stream(StreamName=name, ShardCount=1)
    arn = kinesis.describe_stream(StreamName=name)["StreamDescription"]["StreamARN"]
    return kinesis.register_stream_consumer(StreamARN=arn, ConsumerName="c")["Consumer"][
        "ConsumerARN"
    ]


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
    assert [each for _, each in read_shards(kinesis, "large")] == [data, data * 10]
    with kinesis_client(site.kinesis, service="sts") as sts:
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

    def own(listed):
        return next((each for each in listed if each["url"] == endpoint), None)

    return own(listed_gateways(cluster, "kinesis", lambda listed: is_wanted(own(listed))))


def test_http2_has_cbor_and_a_stalled_subscriber_stops_the_reading(site, kinesis):
    consumer = new_consumer(kinesis, "stalled")
    fields = {"StreamName": "stalled", "PartitionKey": "k"}
    with contextlib.closing(Http2(site.kinesis, "PutRecord", **fields, Data=b"x")) as put:
        assert cbor2.loads(put.body())["ShardId"] == FIRST
    with corfu.sync.connect(site.cluster) as log:
        for _ in range(40):
            log.stream("stalled").append_many([bytes(100_000)] * 10)
    before = gateway_status(site.cluster, site.kinesis, bool)["counters"]["bytes_read"]
    start = {"ShardId": FIRST, "StartingPosition": {"Type": "TRIM_HORIZON"}}
    with contextlib.closing(Http2(site.kinesis, "SubscribeToShard", ConsumerARN=consumer, **start)):
        first = gateway_status(site.cluster, site.kinesis, lambda e: e["subscriptions"] == 1)
        kinesis.list_streams()
        requests = first["counters"]["requests"]
        later = gateway_status(
            site.cluster, site.kinesis, lambda e: e["counters"]["requests"] > requests
        )
        assert 0 < later["counters"]["bytes_read"] - before < 16 * MIB
    gateway_status(site.cluster, site.kinesis, lambda e: e["subscriptions"] == 0)


def test_second_gateway_pushes_records_and_ends_its_subscriptions_on_sigterm(site, kinesis):
    consumer = new_consumer(kinesis, "pushed")
    with (
        gateway(site, "kinesis", *ANY_PORT) as (process, endpoint),
        kinesis_client(endpoint) as other,
    ):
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


async def test_console_serves_the_gateways_metrics(site):
    await asyncio.to_thread(gateway_status, site.cluster, site.kinesis, bool)
    async with console(site.cluster) as url:
        metrics = (await get(f"{url}/metrics")).decode()
        assert f'corfu_kinesis_records_put_total{{gateway="{site.kinesis}"}} ' in metrics


def test_gateway_explains_a_used_port_a_bad_certificate_and_a_missing_extra(site):
    used = running.corfu("gateway", "kinesis", "--listen", site.kinesis[7:], cluster=site.cluster)
    assert "Address already in use" in complaint(used)
    options = "--listen", "127.0.0.1:0", "--tls-cert", __file__
    assert "TLS needs" in complaint(
        running.corfu("gateway", "kinesis", *options, cluster=site.cluster)
    )
    missing = without_module("granian", "gateway", "kinesis", cluster=site)
    assert (missing.returncode, "corfu-log[kinesis]" in complaint(missing)) == (2, True)


@needs_openssl
def test_cluster_with_keys_needs_a_marked_gateway_and_signed_requests(tmp_path):
    with small_cluster(tmp_path / "log", "--require-keys") as cluster:
        cluster.create_key("writer", "gw")
        cluster.create_key("tenant", "shop", "--own shop.*")
        for key, advice in ((None, "key"), ("gw", "corfu key gateway add gw")):
            refused = cluster.with_key(key, "gateway kinesis --listen 127.0.0.1:0")
            assert (refused.returncode, advice in complaint(refused)) == (2, True)
        cluster.as_admin("key gateway add gw")
        certificate, private = certify(tmp_path / "tls")
        options = "--key", cluster.key_file("gw"), "--tls-cert", certificate, "--tls-key", private
        with (
            gateway(cluster, "kinesis", *ANY_PORT, *options) as (_, endpoint),
            kinesis_client(endpoint, "shop", cluster.secret("shop"), verify=certificate) as shop,
            kinesis_client(endpoint, "shop", "wrong", verify=certificate) as stranger,
        ):
            assert endpoint.startswith("https://")
            shop.create_stream(StreamName="shop.orders", ShardCount=1)
            shop.put_record(StreamName="shop.orders", PartitionKey="k", Data=b"signed")
            assert read_shards(shop, "shop.orders") == [(b"k", b"signed")]
            with pytest.raises(shop.exceptions.AccessDeniedException):
                shop.list_shards(StreamName="bank")
            with pytest.raises(ClientError, match="InvalidSignatureException"):
                stranger.list_streams()

            def has_one_denial(listed):
                keys = [key for each in listed for key in each["keys"]]
                return [(key["label"], key["denials"]) for key in keys] == [("shop", 1)]

            listed_gateways(cluster, "kinesis", has_one_denial, "--key", cluster.key_file("admin"))


@pytest.mark.skipif(shutil.which("aws") is None, reason="needs the AWS CLI")
def test_example_runs_boto3_and_the_aws_cli(site):
    own = {"AWS_ENDPOINT_URL_KINESIS": site.kinesis, "PYTHON": sys.executable}
    argv = "sh", str(Path(ROOT, "examples/kinesis/run.sh"))
    said = subprocess.check_output(argv, env=environment(site.cluster) | own, text=True)
    assert said.split()[-2:] == ["total", "2001"]
