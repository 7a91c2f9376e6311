"""The process of a real Pulsar gateway: its options, TLS and tokens, status, and its stop."""

import contextlib
import http.client
import signal
import socket
import ssl

import pytest

from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration import running
from tests.integration.consoles import console, get
from tests.integration.gateways import (
    certify,
    gateway,
    listed_gateways,
    needs_openssl,
    pulsar_client,
    without_module,
)
from tests.integration.running import DEADLINE_S, complaint, small_cluster

pulsar = pytest.importorskip("pulsar")

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.xdist_group("pulsar-gateway")]

ANY_PORTS = "--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pulsar") / "log"
    with small_cluster(folder, "--sync", "os", "--pulsar-port", "0") as cluster:
        yield cluster


def test_every_codec_and_a_large_message_reach_consumers_and_native_readers(site):
    payloads = [bytes([n]) * size for n, size in enumerate([0, 100, 100, 6 << 20])]
    codecs = pulsar.CompressionType.__members__.values()
    with pulsar_client(site.pulsar) as own:
        consumer = own.subscribe("codecs", "s")
        for codec in codecs:
            producer = own.create_producer("codecs", compression_type=codec, batching_enabled=True)
            sent = payloads if codec == pulsar.CompressionType.LZ4 else payloads[:3]
            for payload in sent:
                producer.send_async(payload, None, partition_key="k")
            producer.flush()
            assert [consumer.receive(int(DEADLINE_S * 1000)).data() for _ in sent] == sent
    read = running.corfu("read", "--stream", "codecs", cluster=site.cluster).stdout
    assert read.count(payloads[2] + b"\n") == len(codecs)


def test_admin_api_without_a_key_refuses_another_host_and_origin(site):
    def status(headers):
        address = site.pulsar_admin.removeprefix("http://")
        with contextlib.closing(http.client.HTTPConnection(address, timeout=DEADLINE_S)) as admin:
            admin.request("PUT", "/admin/v2/persistent/public/default/checked", headers=headers)
            return admin.getresponse().status

    assert status({"Host": "other.example"}) == 421
    assert status({"Origin": "http://other.example"}) == 403
    assert status({}) == 204


def test_http_request_on_the_binary_port_is_closed(site):
    host, port = site.pulsar.removeprefix("pulsar://").split(":")
    with socket.create_connection((host, int(port)), timeout=DEADLINE_S) as connection:
        connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert connection.recv(1) == b""


async def test_console_serves_the_gateways_metrics(site):
    listed_gateways(site, "pulsar", bool)
    async with console(site.cluster) as url:
        metrics = (await get(f"{url}/metrics")).decode()
        assert f'corfu_pulsar_messages_in_total{{gateway="{site.pulsar}"}} ' in metrics


def test_gateway_explains_unusable_options_and_a_missing_extra(site):
    used, free = (
        site.pulsar.removeprefix("pulsar://"),
        f"127.0.0.1:{free_base_port(1, socket.SOCK_STREAM)}",
    )
    for options, advice in (
        (("--listen", used), "Address already in use"),
        (("--listen", free, "--http-listen", free), "twice"),
        (("--listen", "0.0.0.0:0"), "--advertise"),
        ((*ANY_PORTS, "--tls-cert", __file__), "TLS needs"),
    ):
        assert advice in complaint(
            running.corfu("gateway", "pulsar", *options, cluster=site.cluster)
        )
    missing = without_module("google", "gateway", "pulsar", cluster=site)
    assert (missing.returncode, "corfu-log[pulsar]" in complaint(missing)) == (2, True)


def admin_status(port, certificate, token):
    context = ssl.create_default_context(cafile=certificate)
    connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=DEADLINE_S, context=context)
    with contextlib.closing(connection):
        headers = {"Authorization": f"Bearer {token}"}
        connection.request("GET", "/admin/v2/persistent/public/default", headers=headers)
        return connection.getresponse().status


@needs_openssl
def test_cluster_with_keys_serves_a_tenant_over_tls_and_stops_on_sigterm(tmp_path):
    http_port = free_base_port(1, socket.SOCK_STREAM)
    with small_cluster(tmp_path / "log", "--require-keys") as cluster:
        cluster.create_key("writer", "gw")
        cluster.create_key("tenant", "shop", "--own shop.*")
        cluster.as_admin("key gateway add gw")
        token, admin = cluster.secret("shop"), ("--key", cluster.key_file("admin"))
        exposed = cluster.with_key(
            "gw", "gateway pulsar --listen 0.0.0.0:0 --advertise 127.0.0.1:6650"
        )
        assert (exposed.returncode, "--plaintext" in complaint(exposed)) == (2, True)
        certificate, private = certify(tmp_path / "tls")
        options = *ANY_PORTS[:3], f"127.0.0.1:{http_port}", "--key", cluster.key_file("gw")
        options += "--tls-cert", certificate, "--tls-key", private
        tls = {"tls_trust_certs_file_path": certificate}
        with gateway(cluster, "pulsar", *options) as (process, url):
            assert url.startswith("pulsar+ssl://")
            with pulsar_client(
                url, authentication=pulsar.AuthenticationToken(token), **tls
            ) as shop:
                consumer = shop.subscribe("shop.orders", "s")
                process.send_signal(signal.SIGHUP)
                shop.create_producer("shop.orders").send(bytes(300_000))
                assert consumer.receive(int(DEADLINE_S * 1000)).data() == bytes(300_000)
                with pytest.raises(pulsar.AuthorizationError):
                    shop.create_producer("bank")
            # This client ignores the error of a handshake, and reconnects until its timeout.
            with (
                pulsar_client(url, operation_timeout_seconds=1, **tls) as stranger,
                pytest.raises(pulsar.Timeout),
            ):
                stranger.create_producer("shop.orders")
            assert [admin_status(http_port, certificate, e) for e in (token, "wrong")] == [200, 401]
            listed_gateways(cluster, "pulsar", lambda found: found and found[0]["keys"], *admin)
            process.send_signal(signal.SIGTERM)
            assert process.wait(DEADLINE_S) == 0
        assert url not in cluster.with_key("admin", "status").stdout.decode()
