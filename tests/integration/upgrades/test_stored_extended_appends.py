"""Large appends of both formats, as this release and the last one read them."""

import sys

import pytest

import corfu.sync
from tests.integration.releases import old_environment, unpacked
from tests.integration.running import program_output

COUNTS = {"basic": 2000, "extended": 5000}

READ = """
import sys, corfu, corfu.sync
opened = corfu.sync.local if sys.argv[1] == "local" else corfu.sync.connect
with opened(sys.argv[2]) as log:
    for name in sys.argv[3:]:
        stream = log.stream(name)
        for read in (lambda: len(list(stream.scan())), lambda: stream.last(key="%36d" % 7).data):
            try:
                print(read())
            except (corfu.CorfuError, corfu.errors.WireError):
                print("error")
"""


def rows(count):
    return [(b"%36d" % number, b"%d" % number) for number in range(count)]


def write(log, prefix=""):
    """Append what the stored embedded log `extended_appends` has."""
    for name, count in COUNTS.items():
        stream = log.stream(prefix + name)
        stream.append_many([stream.record(data, key=key) for key, data in rows(count)])


def check(log, prefix=""):
    for name, count in COUNTS.items():
        stream = log.stream(prefix + name)
        found = list(stream.scan())
        assert [(each.key, each.data) for each in found] == rows(count)
        assert len({each.position.offset for each in found}) == 1
        assert stream.last(key=found[7].key) == found[7]


def read_with_last_release(how, where, prefix=""):
    argv = sys.executable, "-c", READ, how, str(where), *(prefix + name for name in COUNTS)
    return program_output(None, *argv, env=old_environment()).split()


def test_stored_embedded_log_opens_with_its_large_appends(tmp_path):
    with corfu.sync.local(unpacked("extended_appends", tmp_path) / "log") as log:
        check(log)


@pytest.mark.more
@pytest.mark.processes
def test_last_release_fails_at_an_extended_append_of_an_embedded_log_and_keeps_it(tmp_path):
    folder = unpacked("extended_appends", tmp_path) / "log"
    assert read_with_last_release("local", folder) == ["error"] * 4
    with corfu.sync.local(folder) as log:
        check(log)


@pytest.mark.more
@pytest.mark.processes
@pytest.mark.rule("extended-after-upgrade")
def test_client_of_the_last_release_reads_a_basic_append_and_fails_at_another(shared_cluster):
    with corfu.sync.connect(shared_cluster.cluster) as log:
        write(log, "large-")
        check(log, "large-")
    found = read_with_last_release("connect", shared_cluster.cluster, "large-")
    assert found == ["2000", "b'7'", "error", "error"]
