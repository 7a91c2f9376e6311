"""The test suites of Pulsar's Python and Go clients, its Java clients, and `pulsar-perf`.

pytest tests/pulsar -m long -s [-k java]
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import corfu.sync
from tests.integration import running
from tests.kafka import downloads

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(3600)]
needs_java = pytest.mark.skipif(not shutil.which("mvn"), reason="needs Java and Maven")

PROGRAMS = Path(__file__).with_name("programs")
JAVA = (*downloads.JAVA, "-Xmx512m", "--add-opens=java.base/sun.net=ALL-UNNAMED")
WAIT_S_MAX = 600


def has_network_namespaces():
    probe = "unshare --net --map-root-user ip link set lo up"
    return subprocess.run(probe, shell=True, capture_output=True).returncode == 0


@pytest.fixture
def gateway(tmp_path):
    """Provide the cluster's address, the service URL and the admin URL."""
    with running.small_cluster(tmp_path / "log", "--sync", "os", "--pulsar-port", "0") as cluster:
        yield cluster.cluster, cluster.pulsar, cluster.pulsar_admin


@pytest.mark.parametrize(("suite", "tool"), [("python", "git"), ("go", "go")])
def test_client_suite_passes_except_for_the_listed_tests(suite, tool, tmp_path):
    if not (shutil.which(tool) and has_network_namespaces()):
        pytest.skip(f"needs {tool} and network namespaces")
    argv = sys.executable, "-m", "tests.pulsar.suites", suite, "--logs", tmp_path
    assert subprocess.call(argv, cwd=running.ROOT) == 0


@needs_java
@pytest.mark.parametrize("program", ["ClientProbes", "NameProbes"])
def test_java_clients_observe_the_same_as_on_pulsar(program, gateway, tmp_path):
    """The text file is the program's output with Apache Pulsar 4.2.4."""
    client = "org.apache.pulsar:pulsar-client-admin-original:4.2.4"
    jars = downloads.jars("pulsar-java", client, "org.slf4j:slf4j-simple:2.0.17")
    downloads.compile_java(PROGRAMS / f"{program}.java", jars, tmp_path)
    argv = *JAVA, "-cp", f"{jars}:{tmp_path}", program, *gateway[1:]
    said = subprocess.check_output(argv, text=True, timeout=WAIT_S_MAX)
    assert said.splitlines() == (PROGRAMS / f"{program}.txt").read_text().splitlines()


@needs_java
def test_pulsar_perf_produces_records_that_native_clients_read(gateway, tmp_path):
    cluster, service, admin = gateway
    artifact = "org.apache.pulsar:pulsar-testclient:4.0.8"
    jars = downloads.jars("pulsar-perf", artifact, without=("org.apache.pulsar:pulsar-broker",))
    downloads.compile_java(PROGRAMS / "PerfProduce.java", jars, tmp_path)
    load = "--num-messages", "20000", "--rate", "10000", "--size", "100", "--partitions", "3"
    java = *JAVA, "-cp", f"{jars}:{tmp_path}", "PerfProduce"
    subprocess.check_call(
        [*java, "-u", service, "-au", admin, *load, "perf"], cwd=tmp_path, timeout=WAIT_S_MAX
    )
    with corfu.sync.connect(cluster) as log:
        sizes = [len(each.data) for each in log.stream("perf").scan()]
    # The tool exits without waiting for its last sends, of which it allows 1,000 per partition.
    assert set(sizes) == {100}
    assert len(sizes) >= 17_000
