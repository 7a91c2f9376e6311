"""A generated systemd deployment on emulated machines, from the first start to a lost machine."""

from __future__ import annotations

import shutil
import sys

import pytest

from tests.integration.machines import INSTALL, Site, machines
from tests.integration.running import complaint

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(600)]

PRODUCE = """
import sys
from kafka import KafkaProducer
producer = KafkaProducer(
    bootstrap_servers=sys.argv[1], security_protocol="SASL_PLAINTEXT",
    sasl_mechanism="SCRAM-SHA-256", sasl_plain_username="gateway", sasl_plain_password=sys.argv[2],
)
producer.send("clicks", b"hello").get(60)
"""


def install(machine, folder):
    shutil.copytree(folder / machine.address, machine.disk / "lib" / "setup")
    return machine.output("sh", INSTALL)


def test_deployment_serves_kafka_and_survives_the_loss_of_a_machine(tmp_path):
    with machines(4, tmp_path, port=7700) as (operator, *servers):
        first, _, last = servers
        lines = [
            f'"{each.address}" = {{replica = true, units = 1, zone = "z{number}"}}'
            for number, each in enumerate(servers)
        ]
        lines[0] = lines[0].replace("}", ", gateway = true}")
        settings = ["keys = true", "journal_mb = 4", "replica_port = 7700", "unit_port = 7710"]
        settings += ["tls = false", "gateway_port = 7092", 'data = "/var/lib/disk"', "[machines]"]
        (tmp_path / "clicks.toml").write_text("\n".join(settings + lines))
        operator.output("corfu", "deploy", "init", str(tmp_path / "clicks.toml"))
        folder = tmp_path / "clicks"
        site = Site(operator, {each.address: each for each in servers}, folder / "admin.key")
        assert "gateway-1 needs a key" in "".join(install(each, folder) for each in servers)
        site.until(lambda: b"has never started" in site.corfu("status").stdout)
        assert b"keys: required\n" in site.corfu("status").stdout
        assert "CORFU_KEY" in complaint(site.with_key("").corfu("status"))

        key = first.disk / "lib" / "setup" / "gateway.key"
        assert site.corfu("key", "create", "writer", "gateway", "--file", str(key)).returncode == 0
        password = key.read_text().strip()
        assert first.output("sh", INSTALL).count("formatted already") == 2
        assert not list((first.disk / "lib").rglob("*.key"))
        site.until(lambda: "ready" in first.log("gateway-1"))
        site.healthy()
        operator.output(sys.executable, "-c", PRODUCE, f"{first.address}:7092", password)

        # The machine loses everything, and is installed again from the operator's unused copy.
        for server in ("sequencer-3", "storage-3", "archiver-3"):
            last.kill(server)
        last.output("rm", "-r", "/var/lib/disk", "/var/lib/setup", "/etc/corfu")
        output = install(last, folder)
        assert "votes only after it has caught up" in output
        assert "a spare with a new incarnation" in output
        site.healthy()
        assert site.corfu("read", "--stream", "clicks").stdout == b"hello\n"
