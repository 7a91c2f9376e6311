"""Processes that are started by hand beyond loopback, in a network namespace."""

import contextlib

import pytest

from tests.integration.machines import machines
from tests.integration.running import background, eventually
from tests.integration.s3 import s3_variables

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.rule("closed-by-default")]

CLUSTER = "127.0.0.1:9700"
ID = "--cluster-id", "8f3a6c11d2e94b07"


@pytest.fixture
def machine(tmp_path):
    with machines(1, tmp_path) as (made,):
        yield made


def formatted(machine, host, *options):
    """Format a replica and a unit, and return the result of the bootstrap."""
    unit = machine.output(
        "corfu-storage", "format", "/var/lib/unit", "--id=1", *ID, "--journal-mb=4"
    )
    servers = f"--replica=1={host}:9700", f"--unit=1:{unit.split()[-1]}={host}:9710", "--chain=1"
    done = machine.run("corfu-sequencer", "bootstrap", *ID, *servers, *options)
    if not done.returncode:
        (file := machine.disk / "bootstrap.json").write_bytes(done.stdout)
        machine.output(
            "corfu-sequencer", "format", "/var/lib/replica", "--id=1", f"--bootstrap={file}"
        )
    return done


@contextlib.contextmanager
def ready(machine, name, *argv):
    log = machine.disk / f"{name}.log"
    with background(machine.enter(*argv), log, env=machine.environment):
        eventually(log.read_text, lambda text: "ready:" in text)
        yield


def assert_refused(machine, remedy, line):
    done = machine.run(*line.split())
    assert (done.returncode, remedy.encode() in done.stderr) == (2, True), (line, done)


def test_bootstrap_beyond_loopback_needs_keys_or_open(machine):
    done = formatted(machine, machine.address)
    assert (done.returncode, done.stdout, b"--open" in done.stderr) == (1, b"", True)


def test_open_bootstrap_admits_the_other_processes_of_its_cluster(machine):
    host = machine.address
    assert formatted(machine, host, "--open").returncode == 0
    cluster = f"--cluster={host}:9700"
    with (
        ready(machine, "replica", "corfu-sequencer", "start", "/var/lib/replica"),
        ready(
            machine,
            "unit",
            "corfu-storage",
            "start",
            "/var/lib/unit",
            f"--listen={host}:9710",
            cluster,
        ),
        ready(machine, "kinesis", "corfu", "gateway", "kinesis", f"--listen={host}:4567", cluster),
    ):
        eventually(lambda: machine.run("corfu", "status", cluster).returncode == 0)
        joining = "/var/lib/second"
        machine.output("corfu-sequencer", "format", joining, "--id=2", f"--join={host}:9700")
        with ready(machine, "second", "corfu-sequencer", "start", joining, f"--listen={host}:9701"):
            pass


def test_cluster_on_loopback_admits_no_process_beyond_it(machine):
    assert formatted(machine, "127.0.0.1").returncode == 0
    at, replica = (
        f"--listen {machine.address}:9800",
        ("corfu-sequencer", "start", "/var/lib/replica"),
    )
    assert_refused(machine, "--open", f"{' '.join(replica)} {at}")
    with ready(machine, "replica", *replica):
        for program in (
            "corfu-storage start /var/lib/unit",
            "corfu archive start --data /var/lib/archive",
            "corfu gateway kafka",
            "corfu gateway kinesis",
            "corfu gateway pulsar",
            "corfu console --token secret",
        ):
            assert_refused(machine, "--open", f"{program} {at} --cluster {CLUSTER}")


def test_processes_with_a_key_need_tls_beyond_loopback(machine):
    shape = "--base-port=9700", "--sequencers=1", "--chains=1", "--copies=1", "--no-archive"
    argv = machine.enter("corfu", "dev", "--data=/var/lib/log", "--require-keys", *shape)
    with background(argv, log := machine.disk / "dev.log", env=machine.environment):
        eventually(log.read_text, lambda text: "Ctrl-C" in text)
        own, at = f"--cluster {CLUSTER} --key /var/lib/log/admin.key", f"{machine.address}:9800"
        for program in (
            f"gateway kafka --listen 127.0.0.1:0 --listener name=B,listen={at}",
            f"gateway kinesis --open --listen {at}",
            f"gateway pulsar --listen 127.0.0.1:0 --http-listen {at}",
            f"console --token secret --listen {at}",
        ):
            assert_refused(machine, "--tls-cert", f"corfu {program} {own}")
        s3 = f"env {' '.join(s3_variables(at))} AWS_ALLOW_HTTP="
        archiver = f"corfu archive start --data /var/lib/archive {own.replace('admin', 'cluster')}"
        for program in (archiver, f"corfu backup s3://shop {own}"):
            assert_refused(machine, "AWS_ALLOW_HTTP=true", f"{s3}false {program}")
        with ready(machine, "archiver", *f"{s3}true {archiver}".split()):
            pass
        with ready(
            machine, "kinesis", *f"corfu gateway kinesis --plaintext --listen {at} {own}".split()
        ):
            pass
