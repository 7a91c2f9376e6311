"""`corfu read -o parquet` and `corfu bench arrow` on a real cluster."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.integration.running import corfu

pytestmark = [pytest.mark.processes, pytest.mark.more]


def test_parquet_has_the_selected_records_of_the_benchmark(shared_cluster, tmp_path):
    path = tmp_path / "all.parquet"

    def output_of(*arguments):
        done = corfu(*arguments, "--cluster", shared_cluster.cluster)
        assert done.returncode == 0, done.stderr
        return done.stdout

    report = output_of("bench", "arrow", "--records", "5000", "--rounds", "1", "-o", "json")
    output_of("read", "-o", "parquet", "--file", str(path))
    with pq.ParquetFile(path) as file:
        table = file.read(["stream", "key", "data"])
    stream = table["stream"][0].as_py()
    last = output_of(
        "read", "-o", "parquet", "--stream", stream, "--last", "3", "--follow", "-n", "2"
    )
    assert min(json.loads(report)["records_per_s"].values()) > 0
    assert table.num_rows == 5000
    assert pq.ParquetFile(pa.BufferReader(last)).read(table.column_names) == table.slice(4997, 2)
