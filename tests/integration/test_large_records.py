"""Records of 16 MiB through the commands and the blocking API, on a real cluster."""

import json
import random

import pytest

import corfu
from corfu.large import LARGE_BYTES_MAX
from corfu.tools.cli.local_cluster import free_base_port
from tests.integration.running import complaint, dev, remove_journals, shape_options
from tests.integration.running import corfu as command
from tests.integration.test_stream_records import told

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(200)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("large") / "data"
    shape = ("--sequencers", "1", "--chains", "2", "--replicas", "1", "--sync", "os")
    with dev(folder, *shape_options(free_base_port(3), *shape)) as running:
        yield running.cluster
    remove_journals(folder)


def test_commands_append_and_read_a_long_line_only_with_large(cluster):
    start = int(told(cluster, "tail"))
    lines = b"first\n" + b"x" * 2_000_000 + b"\nlast\n"
    refused = command("append", "--stream", "lines", cluster=cluster, stdin=lines[6:])
    assert "--stream with --large allows" in complaint(refused)
    assert b"add --stream" in command("append", "--large", cluster=cluster).stderr
    totals = json.loads(told(cluster, "append --stream lines --large -o json", lines))
    assert totals["records"] == 3
    assert told(cluster, "read --stream lines") == told(cluster, f"read --from {start}") == lines
    assert told(cluster, "read --last 2") == lines[6:]
    main = told(cluster, "read --stream lines --last 2 -n 1 -f %o").decode()
    assert told(cluster, f"read --raw --from {main} -n 1 -f %S") == b"0"
    assert b"main entry of a large append" in told(cluster, f"entry {main}")


def test_blocking_api_appends_and_reads_the_largest_record(cluster):
    data = random.Random(0).randbytes(LARGE_BYTES_MAX)
    with corfu.sync.connect(cluster, large=True) as log:
        position = log.stream("scans").append(data, key=b"k")
        assert log.read(position).data == data
        assert [(each.key, each.data) for each in log.stream("scans").scan()] == [(b"k", data)]
        assert [each.data for each in log.scan(position)] == [data]
        assert next(log.follow(position, raw=True)).data == b""
