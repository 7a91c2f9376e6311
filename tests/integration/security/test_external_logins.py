"""Real Kafka and Pulsar clients log in by OAuth token and by certificate."""

import asyncio
import contextlib
import http.client
import json
import re
import socket
import ssl
import subprocess
import time
from types import SimpleNamespace

import pytest
from confluent_kafka import Consumer, Producer

from corfu.gateway.jwks_source import JwksSource
from corfu.gateway.pulsar.reauthentication import GRACE_S
from tests.certificates import CertificateAuthority
from tests.integration.consoles import console, get
from tests.integration.gateways import (
    ANY_PORT,
    certify,
    gateway,
    kafka_login,
    needs_openssl,
    produce_reporting,
    pulsar_client,
)
from tests.integration.running import (
    DEADLINE_S,
    ROOT,
    complaint,
    corfu,
    eventually,
    small_cluster,
    until,
)
from tests.integration.security.issuer_server import issuer_server
from tests.issuer import AUDIENCE, ISSUER, Issuer
from tests.kafka import downloads

pytestmark = [pytest.mark.processes, pytest.mark.more, needs_openssl]

CLAIMS = "--oauth-issuer", ISSUER, "--oauth-audience", AUDIENCE
LIFETIME_S = 5


@contextlib.contextmanager
def tls_gateway(site, protocol, log, *options):
    own = (
        *ANY_PORT,
        "--key",
        site.key_file("gateway"),
        "--tls-cert",
        site.tls[0],
        "--tls-key",
        site.tls[1],
    )
    own += ("--http-listen", "127.0.0.1:0") if protocol == "pulsar" else ()
    with gateway(site, protocol, *own, *options, log=log) as (process, address):
        assert address, log.read_text()
        found = SimpleNamespace(address=address, log=log)
        if protocol == "pulsar":
            found.http = eventually(lambda: re.search(r"is at https://(\S+)", log.read_text()))[1]
        yield found
        process.terminate()
        assert process.wait(DEADLINE_S) == 0
    assert not re.search("eyJ|corfu-key-|Traceback", log.read_text())


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("logins")
    with small_cluster(folder / "log", "--require-keys") as site, issuer_server() as site.issuer:
        site.create_key("writer", "gateway")
        site.as_admin("key gateway add gateway")
        site.tls, site.ca = certify(folder / "server"), CertificateAuthority(folder / "ca.pem")
        options = *CLAIMS, "--oauth-jwks", f"{site.issuer.url}/jwks", "--no-passwords"
        options += (
            "--tls-login-ca",
            site.ca.file,
            "--tls-login-map=boss=admin",
            "--tls-login-map=*=*",
        )
        with (
            tls_gateway(site, "kafka", folder / "kafka.log", *options) as site.kafka_gateway,
            tls_gateway(site, "pulsar", folder / "pulsar.log", *options) as site.pulsar_gateway,
        ):
            site.create_key("tenant", "shop", "--own shop.*")
            yield site


def kafka_settings(site, protocol, **more):
    settings = {
        "bootstrap_servers": site.kafka_gateway.address,
        "security_protocol": protocol,
    } | more
    return {name.replace("_", "."): value for name, value in settings.items()}


def librdkafka(site, protocol, **more):
    return kafka_settings(site, protocol, ssl_ca_location=site.tls[0], **more)


def with_certificate(site, file, protocol="SSL"):
    return librdkafka(site, protocol, ssl_certificate_location=file, ssl_key_location=file)


def produce(producer, topic):
    """Return the error code of one record, or None."""
    produce_reporting(producer, outcomes := [], topic, b"x")
    assert producer.flush(DEADLINE_S) == 0
    return outcomes[0]


def expect_error(settings, text):
    errors = []
    producer = Producer(settings | {"error_cb": lambda error: errors.append(error.str())})
    eventually(lambda: (producer.poll(0), errors), lambda found: text in str(found))


def repeat_for(seconds, call):
    end = time.monotonic() + seconds
    eventually(call, lambda _: time.monotonic() > end)


def test_librdkafka_gets_tokens_and_reauthenticates_on_its_connection(site):
    statistics = ['{"brokers": {}}']
    settings = librdkafka(
        site,
        "SASL_SSL",
        sasl_mechanism="OAUTHBEARER",
        sasl_oauthbearer_method="oidc",
        sasl_oauthbearer_client_id="shop",
        sasl_oauthbearer_client_secret=str(2 * LIFETIME_S),
        sasl_oauthbearer_token_endpoint_url=f"{site.issuer.url}/token",
        statistics_interval_ms=200,
    )
    producer = Producer(settings | {"stats_cb": statistics.append})
    assert produce(producer, "bank") is not None
    assert produce(producer, "shop.tokens") is None
    group = {"group.id": "shop.g", "auto.offset.reset": "earliest"}

    def has_reauthenticated():
        assert produce(producer, "shop.tokens") is None
        assert consumer.poll(DEADLINE_S).value() == b"x"
        brokers = json.loads(statistics[-1])["brokers"].values()
        return any(each["req"]["SaslAuthenticate"] > each["connects"] for each in brokers)

    with contextlib.closing(Consumer(settings | group)) as consumer:
        consumer.subscribe(["shop.tokens"])
        repeat_for(2 * LIFETIME_S + 1, has_reauthenticated)
        eventually(has_reauthenticated)


def test_librdkafka_reports_why_a_token_or_a_password_is_refused(site):
    settings = librdkafka(site, "SASL_SSL", sasl_mechanism="OAUTHBEARER")
    for reason, token in site.issuer.invalid_tokens("shop").items():
        expect_error(settings | {"oauth_cb": lambda _, t=token: (t, time.time() + 600)}, reason)
    password = kafka_login("", "shop", site.secret("shop")) | librdkafka(site, "SASL_SSL")
    expect_error(password, "supported mechanisms: OAUTHBEARER")


def test_librdkafka_logs_in_by_certificate(site):
    producer = Producer(with_certificate(site, site.ca.issue("shop")))
    assert [produce(producer, name) is None for name in ("shop.tls", "bank")] == [True, False]
    assert produce(Producer(with_certificate(site, site.ca.issue("admin"))), "shop.tls")


def admin_status(site, path, *, token=None, certificate=None, at=None, method="GET"):
    """Return the status of an admin request, or None if TLS has refused the client."""
    context = ssl.create_default_context(cafile=site.tls[0])
    if certificate:
        context.load_cert_chain(certificate)
    address, headers = (at or site.pulsar_gateway).http, {"authorization": f"Bearer {token}"}
    client = http.client.HTTPSConnection(address, timeout=DEADLINE_S, context=context)
    with contextlib.closing(client), contextlib.suppress(ssl.SSLError, ConnectionError):
        client.request(method, f"/admin/v2/{path}", headers=headers if token else {})
        with client.getresponse() as response:
            return response.status
    return None


def test_pulsar_admin_api_takes_tokens_and_certificates(site, tmp_path):
    def create(topic, **login):
        return admin_status(site, f"persistent/public/default/{topic}", method="PUT", **login)

    logins = {
        "token": site.issuer.token("shop", pad="x" * 20_000),
        "certificate": site.ca.issue("shop"),
    }
    for kind, login in logins.items():
        assert [create(each, **{kind: login}) for each in (f"shop.{kind}", "x")] == [204, 403]
    for token in (None, site.secret("shop"), *site.issuer.invalid_tokens("shop").values()):
        assert create("shop.x", token=token) == 401
    assert [create("x", certificate=site.ca.issue(name)) for name in ("admin", "boss")] == [
        401,
        204,
    ]
    for file in (CertificateAuthority(tmp_path / "ca.pem").issue("shop"), site.ca.issue("shop", 1)):
        assert create("shop.x", certificate=file) is None


def test_listener_with_client_certificates_issues_no_session_ticket(site):
    context, session = ssl.create_default_context(cafile=site.tls[0]), None
    context.load_cert_chain(site.ca.issue("shop"))
    host, port = site.pulsar_gateway.http.split(":")
    with contextlib.ExitStack() as stack:
        for _ in range(2):
            plain = socket.create_connection((host, port), DEADLINE_S)
            tls = stack.enter_context(
                context.wrap_socket(plain, server_hostname=host, session=session)
            )
            tls.sendall(b"GET /admin/v2/clusters HTTP/1.1\r\nhost: x\r\n\r\n")
            assert (tls.recv(12), tls.session_reused) == (b"HTTP/1.1 200", False)
            session = tls.session


def credentials_file(folder, lifetime_s):
    file = folder / "credentials.json"
    file.write_text(json.dumps({"client_id": "shop", "client_secret": str(lifetime_s)}))
    return file


def test_pulsar_client_logs_in_both_ways_and_answers_challenges(site, tmp_path):
    pulsar = pytest.importorskip("pulsar")
    at, file = site.pulsar_gateway, site.ca.issue("shop")
    oauth = {
        "issuer_url": site.issuer.url,
        "private_key": str(credentials_file(tmp_path, LIFETIME_S)),
    }
    for url, login, seconds in (
        (at.address, pulsar.AuthenticationOauth2(json.dumps(oauth)), LIFETIME_S + GRACE_S + 1),
        (f"https://{at.http}", pulsar.AuthenticationTLS(file, file), 0),
    ):
        with pulsar_client(
            url, authentication=login, tls_trust_certs_file_path=site.tls[0]
        ) as client:
            consumer = client.subscribe("shop.python", "shop.s")
            producer = client.create_producer("shop.python")
            repeat_for(seconds, lambda producer=producer: producer.send(b"x"))
            assert consumer.receive(int(DEADLINE_S * 1000)).data() == b"x"
            with pytest.raises(pulsar.PulsarException):
                client.create_producer("bank")
    assert "closed a connection" not in at.log.read_text()


async def test_issuer_outage_keeps_known_keys_and_shows_in_the_metrics(site):
    old, label = site.issuer.token("shop"), f'gateway="{site.pulsar_gateway.address}"'

    def log_in_with_new_key():
        token = site.issuer.token("shop")
        return eventually(lambda: admin_status(site, "clusters", token=token), lambda s: s != 503)

    def metrics_with(is_failing):
        line = f"corfu_gateway_jwks_failing{{{label}}} {is_failing:d}".encode()
        return until(lambda: get(f"{url}/metrics"), lambda text: line in text)

    async with console(site.cluster, "--key", site.key_file("admin")) as url:
        site.issuer.is_down = True
        site.issuer.rotate()
        waiting = asyncio.create_task(asyncio.to_thread(log_in_with_new_key))
        await metrics_with(is_failing=True)
        assert (admin_status(site, "clusters", token=old), waiting.done()) == (200, False)
        site.issuer.is_down = False
        assert await waiting == 200
        metrics = await metrics_with(is_failing=False)
    accepted = f'logins_total{{{label},method="token",result="accepted"}}'
    assert re.search(f"{re.escape(accepted)} [1-9]", metrics.decode())
    assert f'logins_total{{gateway="{site.kafka_gateway.address}"' in metrics.decode()
    assert "answered with status 503" in site.pulsar_gateway.log.read_text()


def test_replaced_jwks_file_and_ca_file_take_effect(site, tmp_path):
    def replace_files():
        issuer, ca = Issuer(time.time), CertificateAuthority(tmp_path / "ca.pem")
        (tmp_path / "jwks.json").write_bytes(issuer.jwks())
        return [{"token": issuer.token("shop")}, {"certificate": ca.issue("shop")}]

    logins = [{"token": site.secret("shop")}, *replace_files()]
    files = "--oauth-jwks", tmp_path / "jwks.json", "--tls-login-ca", tmp_path / "ca.pem"
    with tls_gateway(site, "pulsar", tmp_path / "log", *CLAIMS, *files) as second:

        def statuses():
            return [admin_status(site, "clusters", at=second, **each) for each in logins]

        assert statuses() == [200, 200, 200]
        logins += replace_files()
        eventually(statuses, [200, 401, None, 200, 200].__eq__)


def test_client_ca_with_sasl_works_as_before_even_while_the_issuer_hangs(site, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        jwks = f"http://127.0.0.1:{silent.getsockname()[1]}/jwks"
        options = *CLAIMS, "--oauth-jwks", jwks, "--tls-client-ca", site.ca.file
        with tls_gateway(site, "kafka", tmp_path / "log", *options) as second:
            tls = with_certificate(site, site.ca.issue("shop"))
            login = tls | kafka_login(second.address, "shop", site.secret("shop"))
            assert (
                Producer(login | {"security.protocol": "SASL_SSL"})
                .list_topics(None, DEADLINE_S)
                .brokers
            )
            without_sasl = Producer(tls | {"bootstrap.servers": second.address})
            eventually(
                lambda: (without_sasl.poll(0), second.log.read_text()),
                lambda found: "did not log in" in found[1],
            )


async def test_jwks_download_verifies_the_server_and_follows_no_redirect(tmp_path):
    files = certify(tmp_path / "issuer")
    with issuer_server(*files) as issuer:
        assert await JwksSource(f"{issuer.url}/jwks", files[0]).read() == issuer.jwks()
        for path, ca, reason in (("jwks", None, "VERIFY_FAILED"), ("moved", files[0], "302")):
            with pytest.raises(OSError, match=reason):
                await JwksSource(f"{issuer.url}/{path}", ca).read()


async def test_jwks_download_sends_the_current_bearer_token(tmp_path):
    with issuer_server() as issuer:
        source = JwksSource(f"{issuer.url}/protected", None, str(file := tmp_path / "token"))
        for text, reason in (("old", "401"), ("two\nlines", "one bearer token$")):
            file.write_text(text)
            with pytest.raises(OSError, match=reason):
                await source.read()
        file.write_text("valid\n")
        assert await source.read() == issuer.jwks()


def test_wildcard_does_not_map_to_the_own_key_of_a_gateway_without_the_mark(site, tmp_path):
    site.create_key("writer", "unmarked")
    options = "--key", site.key_file("unmarked"), "--oauth-jwks", f"{site.issuer.url}/jwks"
    with gateway(site, "kafka", *ANY_PORT, *options, *CLAIMS, log=tmp_path / "log") as (
        process,
        at,
    ):
        settings = kafka_settings(
            site, "SASL_PLAINTEXT", bootstrap_servers=at, sasl_mechanism="OAUTHBEARER"
        )
        token = site.issuer.token("unmarked"), time.time() + 600
        expect_error(settings | {"oauth_cb": lambda _: token}, "a gateway's key needs")
        process.terminate()
        assert process.wait(DEADLINE_S) == 0


def test_wrong_login_options_are_refused_in_one_line(site):
    key, ca = ("--key", site.key_file("gateway")), ("--tls-login-ca", site.ca.file)
    oauth = *key, *CLAIMS, "--oauth-jwks", f"{site.issuer.url}/jwks"
    for options, said in (
        (oauth[2:], "add --key"),
        (oauth[:-2], "needs --oauth-jwks"),
        ((*key, *oauth[-2:]), "needs --oauth-issuer and --oauth-audience"),
        ((*oauth[:-1], __file__), "not a JWKS"),
        ((*oauth, "--sasl=PLAIN"), "no listener offers OAUTHBEARER"),
        ((*oauth, "--sasl=PLAIN", "--no-passwords"), "conflicts with"),
        ((*key, "--no-passwords"), "needs --oauth-jwks or --tls-login-ca"),
        ((*key, *ca), "add --tls-cert"),
        ((*key, *ca, "--tls-client-ca", site.tls[0]), "the same file"),
    ):
        done = corfu("gateway", "kafka", *ANY_PORT, *options, cluster=site)
        assert said in complaint(done)
        assert done.returncode == 2


@pytest.mark.long
def test_kafkas_java_client_logs_in_both_ways_and_reauthenticates(site, tmp_path):
    jars, url = downloads.kafka_jars(), f"{site.issuer.url}/token"
    downloads.compile_java(ROOT / "tests/kafka/programs/KafkaLogins.java", jars, tmp_path)
    java = *downloads.JAVA, f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={url}"

    def run(seconds, protocol, **more):
        settings = kafka_settings(
            site, protocol, ssl_truststore_type="PEM", ssl_truststore_location=site.tls[0], **more
        )
        return subprocess.run(
            [*java, "-cp", f"{jars}:{tmp_path}", "KafkaLogins", str(seconds)],
            input="".join(f"{name}={value}\n" for name, value in settings.items()),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=3 * DEADLINE_S,
        ).stdout

    def by_token(name):
        prefix = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLogin"
        return run(
            25,
            "SASL_SSL",
            sasl_mechanism="OAUTHBEARER",
            sasl_oauthbearer_token_endpoint_url=url,
            sasl_login_callback_handler_class=f"{prefix}CallbackHandler",
            sasl_jaas_config=f'{prefix}Module required clientId="{name}" clientSecret="15";',
        )

    said = by_token("shop")
    assert re.search("successful-reauthentication-total=[1-9]", said), said
    assert "connection-close-total=0.0" in said
    assert "admin key needs" in by_token("admin")
    for name, expected in (
        ("shop", "record-send-total=10.0"),
        ("admin", "TopicAuthorizationException"),
    ):
        file = site.ca.issue(name)
        assert expected in run(1, "SSL", ssl_keystore_type="PEM", ssl_keystore_location=file)


@pytest.mark.long
def test_pulsars_java_clients_log_in_both_ways_and_answer_challenges(site, tmp_path):
    client, at = "org.apache.pulsar:pulsar-client-admin-original:4.2.4", site.pulsar_gateway
    jars = downloads.jars("pulsar-java", client, "org.slf4j:slf4j-simple:2.0.17")
    downloads.compile_java(ROOT / "tests/pulsar/programs/PulsarLogins.java", jars, tmp_path)
    java = *downloads.JAVA, "-cp", f"{jars}:{tmp_path}", "PulsarLogins"
    oauth = "25", site.issuer.url, credentials_file(tmp_path, 15).as_uri()
    key, certificate = site.ca.issue("shop"), tmp_path / "shop.crt"
    subprocess.check_call(["openssl", "x509", "-in", key, "-out", certificate])
    for login in (oauth, ("1", certificate, key)):
        argv = *java, at.address, f"https://{at.http}", site.tls[0], *login
        said = subprocess.check_output(argv, text=True, timeout=3 * DEADLINE_S)
        assert said.splitlines() == ["disconnected at 0", "producers 1"]
