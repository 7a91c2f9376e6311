"""Tenants with Kafka's own server, tools and Streams.

pytest tests/kafka/test_tenants.py -m long
"""

import asyncio
import contextlib
import shutil
import socket
import subprocess
import time
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka import wire
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration.gateways import ANY_PORT, gateway, kafka_login
from tests.integration.running import DEADLINE_S, background, small_cluster, succeeded
from tests.kafka import downloads
from tests.kafka import tenant_requests as r

pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not shutil.which("mvn"), reason="needs Java and Maven"),
]

PLAIN = "org.apache.kafka.common.security.plain.PlainLoginModule required"
WAIT_S_MAX = 240


class Site:
    """A cluster with keys, and a gateway whose writer key is marked."""

    def __init__(self, cluster, address):
        self.folder, self.address = cluster.folder, address
        self.create, self.password, self._cluster = cluster.create_key, cluster.secret, cluster

    def key(self, line):
        return succeeded(self._cluster.with_key("admin", f"key {line}"))

    def java_settings(self, user):
        file = self.folder / f"{user}.properties"
        login = f'{PLAIN} username="{user}" password="{self.password(user)}";'
        file.write_text(
            f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.jaas.config={login}\n"
        )
        return file

    def client(self, kind, user, **more):
        return kind(kafka_login(self.address, user, self.password(user), "SCRAM-SHA-512") | more)

    def tool(self, main, words, user="admin"):
        """Run one of Kafka's tools. Return whether it succeeded, and its output."""
        quiet = "-Dorg.slf4j.simpleLogger.defaultLogLevel=off"
        java = *downloads.JAVA, quiet, "-cp", downloads.kafka_jars()
        options = "--bootstrap-server", self.address, "--command-config", self.java_settings(user)
        done = subprocess.run(
            [*java, main, *options, *words.split()],
            capture_output=True,
            text=True,
            timeout=WAIT_S_MAX,
        )
        return done.returncode == 0, done.stdout + done.stderr


@pytest.fixture
def site(tmp_path):
    with small_cluster(tmp_path / "log", "--require-keys") as cluster:
        cluster.create_key("writer", "gw")
        cluster.as_admin("key gateway add gw")
        with gateway(cluster, "kafka", *ANY_PORT, "--key", cluster.key_file("gw")) as (_, address):
            yield Site(cluster, address)


class Connection:
    """A connection that has logged in with PLAIN, and sends one request at a time."""

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, address, user, password):
        self = cls()
        self.reader, self.writer = await asyncio.open_connection(*address.split(":"))
        with contextlib.closing(self.writer):
            await r.succeed(self, m.SaslHandshakeRequest("PLAIN"))
            await r.succeed(self, m.SaslAuthenticateRequest(f"\0{user}\0{password}".encode()))
            yield self

    async def ask(self, request, version=None):
        version = wire.newest_version(request) if version is None else version
        self.writer.write(wire.write_request(request, version, 1, "test"))
        async with asyncio.timeout(DEADLINE_S):
            frame = await self.reader.readexactly(int.from_bytes(await self.reader.readexactly(4)))
        return wire.read_response(type(request), version, memoryview(frame))


@pytest.fixture
def kafka(tmp_path):
    """The address of one Kafka server with the StandardAuthorizer. Each password is its user."""
    port = free_base_port(2, socket.SOCK_STREAM)
    settings = {
        "process.roles": "broker,controller",
        "node.id": 1,
        "controller.quorum.voters": f"1@127.0.0.1:{port + 1}",
        "controller.listener.names": "CONTROLLER",
        "listeners": f"SASL_PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{port + 1}",
        "listener.security.protocol.map": "SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name": "SASL_PLAINTEXT",
        "sasl.enabled.mechanisms": "PLAIN",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config": (
            f'{PLAIN} username="admin" password="admin" user_admin="admin" user_probe="probe";'
        ),
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:admin;User:ANONYMOUS",
        "log.dirs": tmp_path / "kafka",
        "log.cleaner.enable": "false",
        "offsets.topic.num.partitions": 1,
        "offsets.topic.replication.factor": 1,
        "transaction.state.log.num.partitions": 1,
        "transaction.state.log.replication.factor": 1,
        "transaction.state.log.min.isr": 1,
    }
    file = tmp_path / "server.properties"
    file.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    java = *downloads.JAVA, "-Xmx384m", "-cp", downloads.kafka_jars()
    formatting = "kafka.tools.StorageTool", "format", "-t", "Y29yZnUtYmVuY2gtMDAwMQ", "-c", file
    subprocess.run([*java, *formatting], check=True, capture_output=True)
    with background([*java, "kafka.Kafka", file], tmp_path / "java.log", cwd=tmp_path) as process:
        give_up = time.monotonic() + WAIT_S_MAX
        while "Kafka Server started" not in (log := (tmp_path / "java.log").read_text()):
            assert process.poll() is None, log[-2000:]
            assert time.monotonic() < give_up, log[-2000:]
            time.sleep(0.2)
        yield f"127.0.0.1:{port}"


async def probe(address, password_of):
    """Return the error codes for every sample, version and right, if they include a denial."""
    async with (
        Connection.open(address, "admin", password_of("admin")) as admin,
        Connection.open(address, "probe", password_of("probe")) as tenant,
    ):
        await r.succeed(admin, m.CreateAclsRequest([r.acl("probe", e) for e in r.PROBE_RULES]))
        return {
            (sample.title, version, str(kind), str(op)): found if found & r.DENIALS else None
            async for sample, version, kind, op, found in r.probe(admin, tenant)
        }


async def test_denials_have_the_error_codes_of_kafkas_standard_authorizer(site, kafka, monkeypatch):
    # Kafka has error codes that no gateway returns. None of them is a denial.
    monkeypatch.setattr(Code, "_missing_", lambda _: Code.INVALID_REQUEST, raising=False)
    site.create("tenant", "probe")
    ours, theirs = await probe(site.address, site.password), await probe(kafka, str)
    assert sum(map(bool, theirs.values())) > 1000
    differences = [f"{c}: {ours[c]}, Kafka: {theirs[c]}" for c in ours if ours[c] != theirs[c]]
    assert not differences, "\n".join(differences)


def test_kafka_acls_adds_lists_and_removes_rules(site):
    def acls(words, user="admin"):
        return site.tool("org.apache.kafka.tools.AclCommand", words, user)

    site.create("tenant", "shop")
    grant = "--allow-principal User:shop --topic shop. --resource-pattern-type prefixed"
    assert acls(f"--add {grant} --producer --consumer --group shop. --transactional-id shop.")[0]
    assert acls("--add --allow-principal User:shop --producer --idempotent --topic prices")[0]
    succeeded, listed = acls("--list --topic shop.t --resource-pattern-type match")
    assert (succeeded, listed.count("principal=User:shop")) == (True, 4), listed
    assert "shop.*" in site.key("show shop")
    assert "only ALLOW is supported" in acls("--add --deny-principal User:shop --topic t")[1]
    assert "host must be *" in acls(f"--add {grant} --allow-host 127.0.0.1")[1]
    assert "ClusterAuthorizationException" in acls("--list", "shop")[1]
    assert acls("--remove --force --topic shop. --resource-pattern-type prefixed")[0]
    listed = acls("--list --principal User:shop")[1]
    assert ("TOPIC, name=shop." in listed, "TOPIC, name=prices" in listed) == (False, True)


def test_kafka_configs_sets_describes_and_deletes_quotas(site):
    def configs(words):
        return site.tool("kafka.admin.ConfigCommand", words)

    site.create("tenant", "shop")
    assert configs(
        "--alter --user shop --add-config producer_byte_rate=1024,consumer_byte_rate=2048"
    )[0]
    assert configs("--alter --user-defaults --add-config consumer_byte_rate=4096")[0]
    assert configs("--alter --user shop --delete-config consumer_byte_rate")[0]
    succeeded, listed = configs("--describe --entity-type users")
    assert succeeded, listed
    assert "'shop' are producer_byte_rate=1024.0\n" in listed
    assert "default user-principal are consumer_byte_rate=4096.0\n" in listed
    assert configs("--describe --user shop") == (
        True,
        "Quota configs for user-principal 'shop' are producer_byte_rate=1024.0\n",
    )
    succeeded, reason = configs("--alter --client app --add-config producer_byte_rate=1")
    assert (succeeded, "not to client ids" in reason) == (False, True)


def test_exactly_once_streams_runs_as_a_tenant_and_restores_its_state(site, tmp_path):
    keys, half = 10, 2000
    site.create("tenant", "app", "--own streams*")
    site.key("allow app --read in --write out")
    site.key("quota app --produce 100K --fetch 100K")
    jars = downloads.jars(
        "streams",
        f"org.apache.kafka:kafka-streams:{downloads.KAFKA}",
        "org.slf4j:slf4j-simple:1.7.36",
    )
    source = Path(__file__).with_name("programs") / "StreamsCount.java"
    downloads.compile_java(source, jars, tmp_path)
    java = *downloads.JAVA, "-Xmx256m", "-cp", f"{jars}:."
    argv = *java, "StreamsCount", site.address, keys, site.java_settings("app")
    producer, arrived = site.client(Producer, "admin"), []
    partitions = producer.list_topics("out", DEADLINE_S).topics["out"].partitions
    with contextlib.closing(site.client(Consumer, "admin", **{"group.id": "check"})) as consumer:
        consumer.assign([TopicPartition("out", each, OFFSET_BEGINNING) for each in partitions])
        for end in (half, 2 * half):
            for number in range(end - half, end):
                producer.produce("in", str(number), str(number % keys))
            assert producer.flush(DEADLINE_S) == 0
            shutil.rmtree(tmp_path / "state", ignore_errors=True)
            with background(argv, tmp_path / "java.log", cwd=tmp_path):
                give_up = time.monotonic() + WAIT_S_MAX
                while len(arrived) < end:
                    assert time.monotonic() < give_up, (tmp_path / "java.log").read_text()[-3000:]
                    arrived += [int(each.value()) for each in consumer.consume(half, 0.5)]
    assert sorted(arrived) == list(range(2 * half))
    assert "AuthorizationException" not in (tmp_path / "java.log").read_text()
