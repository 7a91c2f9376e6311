"""Gateways and the console load renewed certificates, and report when they expire."""

import contextlib
import http.client
import json
import re
import signal
import ssl
from functools import partial
from urllib.request import urlopen

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from corfu.tools.cli.local.free_ports import free_base_port
from tests.certificates import issue
from tests.integration.gateways import ANY_PORT, gateway
from tests.integration.running import (
    DEADLINE_S,
    command,
    corfu,
    eventually,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]

PAST, FUTURE = 1_600_000_000, 4_000_000_000
UNVERIFIED = ssl._create_unverified_context()


def port_of(address):
    return int(address.rpartition(":")[2])


def served(port):
    fetch = partial(ssl.get_server_certificate, ("127.0.0.1", port), timeout=DEADLINE_S)
    try:
        return fetch()
    except (ssl.SSLZeroReturnError, ssl.SSLEOFError, ConnectionResetError):
        # The replaced HTTPS worker closes the connections that are still in their handshake.
        return fetch()


def test_every_listener_serves_a_renewed_certificate_and_reports_its_expiry(
    shared_cluster, tmp_path
):
    file, admin_port = tmp_path / "tls.pem", free_base_port(1)
    issue(file, PAST)
    options = *ANY_PORT, "--tls-cert", file
    with (
        gateway(shared_cluster, "kafka", *options) as (_, kafka),
        gateway(shared_cluster, "kinesis", *options) as (_, kinesis),
        gateway(shared_cluster, "pulsar", *options, f"--http-listen=127.0.0.1:{admin_port}") as (
            _,
            pulsar,
        ),
        gateway(shared_cluster, "console", *options, program=command()) as (process, console),
    ):

        def expiries():
            with urlopen(f"{console}/metrics", context=UNVERIFIED, timeout=DEADLINE_S) as reply:
                found = re.findall(
                    r'corfu_certificate\w+{listener="(.*)"} (.*)', reply.read().decode()
                )
            return {listener: float(value) for listener, value in found}

        def notes():
            return corfu("status", cluster=shared_cluster).stdout.count(b"has expired: renew")

        listeners = kafka, kinesis, pulsar, "console"
        eventually(expiries, dict.fromkeys(listeners, PAST).__eq__)
        eventually(notes, lambda count: count == 3)
        renewed = issue(file, FUTURE)
        ports = admin_port, *map(port_of, (kafka, kinesis, pulsar, console))
        eventually(expiries, dict.fromkeys(listeners, FUTURE).__eq__)
        eventually(lambda: set(map(served, ports)), {renewed}.__eq__)
        assert notes() == 0
        process.send_signal(signal.SIGHUP)
        assert served(port_of(console)) == renewed
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 130


@contextlib.contextmanager
def kinesis_request(port, operation, **arguments):
    """Send all of a request but its last byte. Yield a function that completes it."""
    body = json.dumps(arguments).encode()
    headers = {
        "content-type": "application/x-amz-json-1.1",
        "x-amz-target": f"Kinesis_20131202.{operation}",
        "content-length": len(body),
        "x-amz-date": "20260101T000000Z",
        "authorization": "AWS4-HMAC-SHA256 Credential=a/20260101/us-east-1/kinesis/aws4_request, "
        "SignedHeaders=host, Signature=0",
    }
    https = http.client.HTTPSConnection("127.0.0.1", port, timeout=DEADLINE_S, context=UNVERIFIED)

    def complete():
        https.send(body[-1:])
        reply = https.getresponse()
        assert reply.status == 200, reply.read()
        return reply

    with contextlib.closing(https):
        https.request("POST", "/", body[:-1], headers)
        yield complete


def kinesis_call(port, operation, **arguments):
    with kinesis_request(port, operation, **arguments) as complete:
        return json.loads(complete().read() or "{}")


def test_https_renewal_completes_open_requests_and_refuses_an_unsupported_key(
    shared_cluster, tmp_path
):
    file, log = tmp_path / "tls.pem", tmp_path / "log"
    first = issue(file, FUTURE)
    with (
        log.open("w") as errors,
        gateway(shared_cluster, "kinesis", *ANY_PORT, "--tls-cert", file, stderr=errors) as (
            process,
            url,
        ),
    ):
        port, stream = port_of(url), {"StreamName": "clicks"}
        issue(file, FUTURE, ec.generate_private_key(ec.SECP521R1()))
        process.send_signal(signal.SIGHUP)
        eventually(lambda: "keeping the old certificate: TLS needs" in log.read_text())
        assert served(port) == first

        kinesis_call(port, "CreateStream", **stream, ShardCount=1)
        arn = kinesis_call(port, "DescribeStream", **stream)["StreamDescription"]["StreamARN"]
        consumer = kinesis_call(port, "RegisterStreamConsumer", StreamARN=arn, ConsumerName="c")
        shard = {"ShardId": "shardId-000000000000", "StartingPosition": {"Type": "LATEST"}}
        shard["ConsumerARN"] = consumer["Consumer"]["ConsumerARN"]
        with (
            kinesis_request(port, "PutRecord", **stream, PartitionKey="k", Data="bGF0ZQ==") as put,
            kinesis_request(port, "SubscribeToShard", **shard) as subscribe,
        ):
            events = subscribe()
            for _ in range(2):
                renewed = issue(file, FUTURE)
                process.send_signal(signal.SIGHUP)
                eventually(lambda: served(port), renewed.__eq__)
            put()
            while b"bGF0ZQ==" not in (event := events.read1()):
                assert event, log.read_text()
        process.terminate()
        assert process.wait(DEADLINE_S) == 0
    assert "Traceback" not in log.read_text()
