"""Records of 16 MiB through the commands and the blocking API, on a real cluster."""

import json
import random

import pytest

import corfu
from corfu.formats.large import LARGE_BYTES_MAX
from tests.integration.running import complaint, output_of, small_cluster
from tests.integration.running import corfu as command

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("large") / "data"
    with small_cluster(folder, "--sync", "os", chains=2) as running:
        yield running.cluster


def test_commands_append_and_read_a_long_line_only_in_a_stream(cluster):
    def told(line, stdin=b""):
        return output_of(cluster, *line.split(), stdin=stdin).encode()

    start = int(told("tail"))
    lines = b"first\n" + b"x" * 2_000_000 + b"\nlast\n"
    refused = command("append", cluster=cluster, stdin=lines[6:])
    assert "--stream allows" in complaint(refused)
    totals = json.loads(told("append --stream lines -o json", lines))
    assert totals["records"] == 3
    assert told("read --stream lines") == told(f"read --from {start}") == lines
    assert told("read --last 2") == lines[6:]
    main = told("read --stream lines --last 2 -n 1 -f %o").decode()
    # The main entry has only its list of keys.
    assert told(f"read --raw --from {main} -n 1 -f %S") == b"1"
    assert b"main entry of a large append" in told(f"entry {main}")


def test_blocking_api_appends_and_reads_the_largest_record(cluster):
    data = random.Random(0).randbytes(LARGE_BYTES_MAX)
    with corfu.sync.connect(cluster) as log:
        position = log.stream("scans").append(data, key=b"k")
        assert log.read(position).data == data
        assert [(each.key, each.data) for each in log.stream("scans").scan()] == [(b"k", data)]
        assert [each.data for each in log.scan(position)] == [data]
        assert len(next(log.follow(position, raw=True)).data) == 6
