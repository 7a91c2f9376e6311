"""Parquet output of `corfu read`: row groups, and what a failure leaves behind."""

import asyncio
import gc
import sys

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import corfu
from corfu.scans import columns
from corfu.tools.cli.data import parquet
from corfu.tools.cli.data.parquet import ParquetTarget, write_parquet
from corfu.tools.cli.main import main
from tests.unit.corfu.scans.arrow_rows import varied


@pytest.fixture
async def log(tmp_path_factory, monkeypatch):
    """A log of three entries, each of which becomes a record batch and a row group."""
    monkeypatch.setattr(columns, "BATCH_BYTES", 1)
    monkeypatch.setattr(parquet, "ROW_GROUP_BYTES", 1)
    async with corfu.local(tmp_path_factory.mktemp("log")) as log:
        for _ in range(3):
            await log.append_many(varied(log))
        yield log


async def failing(log, error):
    for batch in (await log.to_arrow()).to_batches():
        yield batch
    raise error


@pytest.mark.more
@pytest.mark.parametrize(("count", "row_groups"), [(None, 3), (7, 2), (0, 1)])
async def test_file_has_the_records_in_row_groups(log, tmp_path, count, row_groups):
    path = tmp_path / "log.parquet"
    await write_parquet(log.scan_arrow(), ParquetTarget(path), count)
    with pq.ParquetFile(path) as file:
        assert file.num_row_groups == row_groups
        assert file.read().to_pylist() == (await log.to_arrow()).to_pylist()[:count]
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.more
@pytest.mark.parametrize("error", [corfu.LostError(3), asyncio.CancelledError()])
async def test_failure_keeps_the_previous_file(log, tmp_path, error):
    path = tmp_path / "log.parquet"
    path.write_bytes(b"previous")
    with pytest.raises(type(error)):
        await write_parquet(failing(log, error), ParquetTarget(path), None)
    assert {each: each.read_bytes() for each in tmp_path.iterdir()} == {path: b"previous"}


@pytest.mark.more
async def test_standard_output_has_no_footer_after_a_failure(log, tmp_path, monkeypatch):
    path = tmp_path / "log.parquet"
    with path.open("w") as file, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", file)
        patch.setattr("corfu.tools.cli.common.output._CHUNK_BYTES", 1)
        with pytest.raises(corfu.LostError):
            await write_parquet(failing(log, corfu.LostError(3)), ParquetTarget(None), None)
        gc.collect(1)
    assert path.read_bytes().startswith(b"PAR1"), "row groups are written before the scan ends"
    with pytest.raises(pa.ArrowInvalid, match="footer"):
        pq.read_metadata(path)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("--file", "a"), "only to -o parquet"),
        (("-o", "parquet", "--follow"), "--follow"),
        (("-o", "parquet", "--raw"), "--raw"),
        (("-o", "parquet", "--group", "g"), "--group"),
        (("-o", "parquet", "-f", "%s"), "-f"),
    ],
)
def test_conflicting_options_are_refused(arguments, text, capsys):
    with pytest.raises(SystemExit) as ended:
        main(["read", "--cluster", "127.0.0.1:9", *arguments])
    assert ended.value.code == 2
    assert text in capsys.readouterr().err
