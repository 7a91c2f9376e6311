"""`corfu read -o parquet` on a real cluster."""

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from corfu import sync
from tests.integration.running import corfu

pytestmark = [pytest.mark.processes, pytest.mark.more]


def test_parquet_has_the_selected_records(shared_cluster, tmp_path):
    path = tmp_path / "all.parquet"

    def output_of(*arguments):
        done = corfu(*arguments, "--cluster", shared_cluster.cluster)
        assert done.returncode == 0, done.stderr
        return done.stdout

    with sync.connect(shared_cluster.cluster) as log:
        events = log.stream("events")
        for first in range(0, 5000, 500):
            numbers = range(first, first + 500)
            events.append_many([events.record(b"%100d" % n, key=b"%d" % n) for n in numbers])
    output_of("read", "-o", "parquet", "--file", str(path))
    with pq.ParquetFile(path) as file:
        table = file.read(["stream", "key", "data"])
    stream = table["stream"][0].as_py()
    last = output_of(
        "read", "-o", "parquet", "--stream", stream, "--last", "3", "--follow", "-n", "2"
    )
    assert table.num_rows == 5000
    assert pq.ParquetFile(pa.BufferReader(last)).read(table.column_names) == table.slice(4997, 2)
