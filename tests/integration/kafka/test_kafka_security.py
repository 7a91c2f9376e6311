"""A gateway with TLS and a writer key: logins of real clients, and monitoring with a reader key."""

import contextlib
import json
import os
import signal
import socket
import ssl
import subprocess
from types import SimpleNamespace

import pytest
from aiokafka import AIOKafkaProducer
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from scramp import ScramClient

from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka import wire
from corfu.tools.cli.gateways.gateway import MECHANISMS, _authentication
from tests.integration.browser import CHROMIUM, browser
from tests.integration.consoles import MARKUP, console, get, login_url
from tests.integration.gateways import (
    ANY_PORT,
    certify,
    gateway,
    kafka_login,
    needs_openssl,
    produce_reporting,
)
from tests.integration.running import DEADLINE_S, complaint, corfu, small_cluster, until
from tests.kafka.downloads import JAVA, kafka_jars

pytestmark = [pytest.mark.processes, pytest.mark.more, needs_openssl]


@contextlib.contextmanager
def tls_gateway(site, name, *options, status=0):
    certificate, key = certify(site.folder / name)
    own = *ANY_PORT, "--key", site.key_file("shop"), "--tls-cert", certificate, "--tls-key", key
    log = site.folder / f"{name}.log"
    with gateway(site, "kafka", *own, *options, log=log) as (process, address):
        assert address, log.read_text()
        yield SimpleNamespace(address=address, certificate=certificate, process=process, log=log)
        process.terminate()
        assert process.wait(DEADLINE_S) == status
    assert "corfu-key-" not in log.read_text()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with small_cluster(tmp_path_factory.mktemp("kafka") / "log", "--require-keys") as site:
        site.create_key("writer", "shop")
        site.create_key("reader", "viewer")
        with tls_gateway(site, "first") as site.gateway:
            yield site


def settings(site, user, mechanism="SCRAM-SHA-256"):
    login = kafka_login(site.gateway.address, user, site.secret(user), mechanism)
    return login | {"security.protocol": "SASL_SSL", "ssl.ca.location": site.gateway.certificate}


def produce(config, topic, values):
    """Return the codes of the errors."""
    producer, errors = Producer(config), []
    for value in values:
        produce_reporting(producer, errors, topic, value, partition=0)
    assert producer.flush(DEADLINE_S) == 0
    return list(filter(None, errors))


@contextlib.contextmanager
def connection(to, *own):
    """Yield a call that sends a frame over TLS and returns the answer; empty if it is closed."""
    context, (host, port) = ssl.create_default_context(cafile=to.certificate), to.address.split(":")
    if own:
        context.load_cert_chain(*own)
    plain = socket.create_connection((host, port), DEADLINE_S)
    with context.wrap_socket(plain, server_hostname=host) as tls, tls.makefile("rb") as answers:

        def ask(frame):
            try:
                tls.sendall(frame)
                return answers.read(int.from_bytes(answers.read(4)))
            except (ssl.SSLError, ConnectionError):
                return b""

        yield ask


METADATA = wire.write_request(m.MetadataRequest([]), 1, 1, "test")


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_librdkafka_writes_and_reads_within_its_role(site, mechanism):
    values = [os.urandom(size) for size in (1, 70_000, 900_000) * 4]
    assert produce(settings(site, "shop", mechanism), mechanism, values) == []
    reader = settings(site, "viewer", mechanism)
    assert produce(reader, mechanism, [b"x"]) == [KafkaError.TOPIC_AUTHORIZATION_FAILED]
    with contextlib.closing(
        Consumer({**reader, "group.id": "g", "enable.auto.commit": False})
    ) as consumer:
        consumer.assign([TopicPartition(mechanism, 0, 0)])
        assert [each.value() for each in consumer.consume(len(values), DEADLINE_S)] == values
    writer, admin = (AdminClient(settings(site, user, mechanism)) for user in ("shop", "admin"))
    with pytest.raises(KafkaException, match="TOPIC_AUTHORIZATION_FAILED"):
        writer.delete_topics([mechanism])[mechanism].result(DEADLINE_S)
    admin.delete_topics([mechanism])[mechanism].result(DEADLINE_S)


async def test_librdkafka_login_error_explains_the_user_and_password(site):
    errors = []
    swapped = {"sasl.username": site.secret("shop"), "sasl.password": "shop"}
    producer = Producer({**settings(site, "shop"), **swapped, "error_cb": errors.append})
    await until(
        lambda: producer.poll(0) and "user is a key's name" in str([e.str() for e in errors])
    )


async def test_aiokafka_logs_in(site):
    async with AIOKafkaProducer(
        bootstrap_servers=site.gateway.address,
        security_protocol="SASL_SSL",
        ssl_context=ssl.create_default_context(cafile=site.gateway.certificate),
        sasl_mechanism="SCRAM-SHA-512",
        sasl_plain_username="shop",
        sasl_plain_password=site.secret("shop"),
    ) as producer:
        assert (await producer.send_and_wait("aio", b"x")).offset == 0


@pytest.mark.parametrize("user", ["shop", "viewer"])
def test_oldest_handshake_is_followed_by_bare_messages(site, user):
    client = ScramClient(["SCRAM-SHA-256"], user, site.secret("shop"))
    with connection(site.gateway) as ask:

        def say(message):
            return ask(len(message).to_bytes(4) + message.encode()).decode()

        ask(wire.write_request(m.SaslHandshakeRequest("SCRAM-SHA-256"), 0, 1, "test"))
        client.set_server_first(say(client.get_client_first()))
        if answer := say(client.get_client_final()):
            client.set_server_final(answer)
        assert bool(answer) == bool(ask(METADATA)) == (user == "shop")


def test_client_that_does_not_log_in_gets_nothing(site):
    with connection(site.gateway) as ask:
        assert not ask(METADATA)


@pytest.mark.long
@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_java_logs_in_or_reports_the_reason(site, mechanism):
    module = "plain.Plain" if mechanism == "PLAIN" else "scram.Scram"
    file = site.folder / "client.properties"
    tool = *JAVA, "-cp", kafka_jars(), "org.apache.kafka.tools.VerifiableProducer"
    options = f"--bootstrap-server {site.gateway.address} --topic java --max-messages 3".split()
    for user, expected in (("shop", '"acked":3'), ("viewer", "wrong user or password")):
        file.write_text(
            f"security.protocol=SASL_SSL\nsasl.mechanism={mechanism}\nretries=9\n"
            f"ssl.truststore.type=PEM\nssl.truststore.location={site.gateway.certificate}\n"
            f"sasl.jaas.config=org.apache.kafka.common.security.{module}LoginModule required "
            f'username="{user}" password="{site.secret("shop")}";\n'
        )
        argv = *tool, *options, "--producer.config", file
        assert expected in subprocess.check_output(argv, text=True, timeout=2 * DEADLINE_S)


@pytest.mark.skipif(CHROMIUM is None, reason="needs a browser: install chromium")
async def test_page_metrics_and_top_need_only_a_readers_key_and_no_extra(
    site, tmp_path, monkeypatch
):
    assert produce(settings(site, "shop"), "seen", [b"x"] * 10) == []
    with contextlib.closing(Consumer({**settings(site, "viewer"), "group.id": MARKUP})) as consumer:
        consumer.commit(offsets=[TopicPartition("seen", 0, 3)], asynchronous=False)
    for name in ("kio", "crc32c", "cramjam", "re2", "lz4", "zstandard"):
        (tmp_path / f"{name}.py").write_text("raise ImportError(name=__name__)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("CORFU_KEY", str(site.key_file("viewer")))
    top = corfu("top", "-n1", "--every=0.2", "-ojson", cluster=site.cluster)
    assert [each["lag"] for each in json.loads(top.stdout)["kafka"]["groups"]] == [7]
    async with console(site.cluster) as url, browser(tmp_path / "profile") as page:
        await page.open(f"{login_url(url)}#/groups")
        name = "document.querySelector('#groups a')"
        await page.until(f"{name}?.textContent == {json.dumps(MARKUP)}")
        await page.evaluate(f"{name}.click()")
        cells = "[...groups.querySelectorAll('.plain td')].map((each) => each.textContent).join()"
        await page.until(f"{cells} == 'seen,unassigned,0,3,10,7'")
        await page.until(f"gateways.textContent.includes('{site.gateway.address}')")
        await page.evaluate("location.hash = '/streams'")
        await page.until("streams.textContent.includes('seen')")
        assert "kafka:" not in await page.evaluate("streams.textContent + groups.textContent")
        assert b'topic="seen",partition="0"} 7' in await get(f"{url}/metrics")


async def test_client_certificates_are_checked_and_sighup_reloads_the_gateway_certificate(site):
    own, strangers = certify(site.folder / "client"), certify(site.folder / "stranger")
    with tls_gateway(site, "second", "--tls-client-ca", own[0], "--anonymous", "reader") as second:

        def is_served(*certificate):
            with connection(second, *certificate) as ask:
                return bool(ask(METADATA))

        (site.folder / "second.pem").write_text("half written")
        for said in ("keeping the old certificate", "read the certificate again"):
            second.process.send_signal(signal.SIGHUP)
            await until(lambda said=said: said in second.log.read_text())
            assert [is_served(*own), is_served(), is_served(*strangers)] == [True, False, False]
            certify(site.folder / "second")


def test_wrong_options_are_refused_in_one_line(site):
    for options, said in (
        (("--tls-key", __file__), "add --tls-cert"),
        (("--tls-cert", site.gateway.certificate), "and its key, unencrypted"),
        (("--sasl", "PLAIN"), "add --key"),
    ):
        done = corfu("gateway", "kafka", "--listen=127.0.0.1:0", *options, cluster=site.cluster)
        assert (done.returncode, said in complaint(done)) == (2, True)


def test_plain_is_not_offered_in_the_clear_unless_asked_for(site, monkeypatch):
    monkeypatch.setenv("CORFU_KEY", str(site.key_file("shop")))
    assert _authentication(None, (), is_private=False) == (None, ("SCRAM-SHA-256", "SCRAM-SHA-512"))
    assert _authentication(None, ("PLAIN",), is_private=False) == (None, ("PLAIN",))


@pytest.mark.long
def test_gateway_whose_key_is_revoked_exits_with_an_error(site):
    site.create_key("writer", "doomed")
    with tls_gateway(site, "third", "--key", site.key_file("doomed"), status=2) as third:
        site.as_admin("key revoke doomed")
        third.process.wait(DEADLINE_S)
    assert "was revoked" in third.log.read_text().splitlines()[-1]
