"""Real clients continue after an outage that is longer than a gateway waits for the leader."""

import os
import shutil
import signal
import subprocess
import sys
import threading

import pytest

from corfu.tools.cli.local.processes import pause_process
from tests.integration.gateways import ANY_PORT, gateway
from tests.integration.running import ROOT, background, small_cluster
from tests.kafka import downloads

pytestmark = [pytest.mark.processes, pytest.mark.long]

PULSAR_PROGRAM = """
import pulsar, sys
input("ready\\n")
client = pulsar.Client(sys.argv[1], authentication=pulsar.AuthenticationToken(sys.argv[2]))
client.create_producer("t").send(b"x")
client.close()
"""


def run_through_outage(cluster, argv, outage_s, **options):
    """Pause the leader once a program is ready, and let the program continue. It must succeed."""
    (pid,) = (each["pid"] for each in cluster.processes if each["role"] == "sequencer")
    resume = threading.Timer(outage_s, os.kill, (pid, signal.SIGCONT))
    with background(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options) as program:
        assert program.stdout.readline() == b"ready\n"
        pause_process(pid)
        resume.start()
        program.communicate(b"\n", timeout=90)
        resume.join()
        assert program.returncode == 0


def test_pulsars_older_python_client_repeats_its_login(tmp_path):
    packages = downloads.python_packages("pulsar-client-3.8", "pulsar-client==3.8.0")
    with small_cluster(tmp_path / "log", "--require-keys") as cluster:
        options = *ANY_PORT, "--http-listen", "127.0.0.1:0", "--key", cluster.key_file("admin")
        with gateway(cluster, "pulsar", *options) as (_, url):
            argv = sys.executable, "-c", PULSAR_PROGRAM, url, cluster.secret("admin")
            run_through_outage(cluster, argv, 7, env={"PYTHONPATH": str(packages)})


@pytest.mark.skipif(not shutil.which("mvn"), reason="needs Java and Maven")
def test_kafkas_java_admin_client_repeats_its_requests(tmp_path):
    jars = downloads.jars("kafka-clients", f"org.apache.kafka:kafka-clients:{downloads.KAFKA}")
    downloads.compile_java(ROOT / "tests/kafka/programs/AdminRetries.java", jars, tmp_path)
    with small_cluster(tmp_path / "log", "--kafka-port", "0") as cluster:
        argv = *downloads.JAVA, "-cp", f"{jars}:{tmp_path}", "AdminRetries", cluster.kafka
        run_through_outage(cluster, argv, 13)
