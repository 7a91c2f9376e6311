"""Real gateways with a plain and a TLS listener, and the errors of `--listener`."""

import json

import pytest
from click.testing import CliRunner
from confluent_kafka import Producer

from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.gateways.gateway import kafka
from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration.gateways import certify, gateway, needs_openssl
from tests.integration.running import DEADLINE_S, corfu, small_cluster

pytestmark = pytest.mark.more

ANY_PORT = "listen=127.0.0.1:0"


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        (["--listener", "127.0.0.1:0"], "is not KEY=VALUE"),
        (["--listener", "name=A"], "add listen=HOST:PORT"),
        (["--listener", f"{ANY_PORT},{ANY_PORT}"], "listen is given twice"),
        (["--listener", f"{ANY_PORT},name=a b"], "a name has 1 to 32"),
        (["--listener", f"{ANY_PORT},anonymous=root"], "one of reader, writer, admin"),
        (["--listener", f"{ANY_PORT},sasl=PLAIN"], "add --key"),
        (["--listener", f"{ANY_PORT},tls-key=a.pem"], "needs the gateway's certificate"),
        (["--listener", "listen=0.0.0.0:0"], "wildcard address"),
        (["--listener", ANY_PORT, "--listen", "127.0.0.1:0"], "2 listeners are named PLAINTEXT"),
        (["--listener", ANY_PORT, "--anonymous", "reader"], "only to the address in --listen"),
        (["--listener", ANY_PORT] * 17, "at most 16 listeners"),
    ],
)
def test_invalid_listener_is_refused_with_the_rule(options, complaint):
    cluster = f"127.0.0.1:{free_base_port(1)}"
    with pytest.raises(CommandError, match=complaint):
        CliRunner().invoke(
            kafka, [*options, "--cluster", cluster], catch_exceptions=False, standalone_mode=False
        )


def produce_everywhere(address, **settings):
    """Write to each partition of a topic, and return the addresses of its leaders."""
    producer, errors = Producer({"bootstrap.servers": address, **settings}), []
    for number in range(16):
        producer.produce("t", b"x", partition=number, on_delivery=lambda e, _: errors.append(e))
    assert (producer.flush(DEADLINE_S), errors) == (0, [None] * 16)
    brokers = producer.list_topics("t", DEADLINE_S).brokers.values()
    return {f"{each.host}:{each.port}" for each in brokers}


@pytest.mark.processes
@needs_openssl
def test_plain_and_tls_clients_reach_every_partition_on_their_own_listener(tmp_path):
    certificate, key = certify(tmp_path / "gateway")
    plain, tls = ANY_PORT, f"{ANY_PORT},tls-cert={certificate},tls-key={key}"
    secure = {"security.protocol": "SSL", "ssl.ca.location": certificate}
    common = "--partitions", "16"
    with (
        small_cluster(tmp_path / "log") as log,
        gateway(log, "kafka", *common, "--listener", plain, "--listener", tls) as (_, first),
        gateway(log, "kafka", *common, "--listener", tls, "--listener", plain) as (_, second),
        gateway(
            log, "kafka", "--listen", "127.0.0.1:0", "--tls-cert", certificate, "--tls-key", key
        ) as (_, standby),
    ):
        plain_addresses = produce_everywhere(first)
        tls_addresses = produce_everywhere(second, **secure)
        assert len(plain_addresses | tls_addresses) == 4
        assert produce_everywhere(standby, **secure) == tls_addresses
        status = json.loads(corfu("status", "-o", "json", cluster=log.cluster).stdout)
    assert {each["address"]: each["listeners"] for each in status["gateways"]} == {
        first: ["PLAINTEXT", "SSL/TLS"],
        second: ["SSL/TLS", "PLAINTEXT"],
        standby: ["SSL/TLS"],
    }
    (problem,) = status["problems"]
    assert problem.startswith(f"gateway {standby} is on standby")
