"""Arrow record batches of the embedded log, through the async and the blocking API."""

import asyncio
import sys
from contextlib import closing
from datetime import UTC, datetime

import pytest

import corfu
import corfu.sync
from corfu.scans import columns
from corfu.scans.arrow import schema
from tests.unit.corfu.scans.arrow_rows import row_of, rows, varied


@pytest.fixture
def blocking(tmp_path):
    with corfu.sync.local(tmp_path / "log") as log:
        clicks = log.stream("clicks")
        for first in (0, 3):
            numbers = range(first, first + 3)
            clicks.append_many([clicks.record(b"%d" % n, key=b"k%d" % (n % 2)) for n in numbers])
        yield log


@pytest.mark.more
@pytest.mark.parametrize("compression", [None, "zstd"])
async def test_columns_have_the_fields_of_stream_records(tmp_path, either, compression):
    async with corfu.local(tmp_path / "log", compression=compression) as log:
        log.internals.backend.codec.native = either
        for _ in range(3):
            await log.append_many(varied(log))
        bare = await log.read(await log.append(b"alone"))
        records = [record async for record in log.scan(streams=["a", "b"])]
        expected = [row_of(record) for record in records]
        assert rows(await log.to_arrow(streams=["a", "b"])) == expected
        assert rows(await log.stream("b").to_arrow()) == expected[1::4]
        span = records[1].position, records[7].position
        assert rows(await log.to_arrow(*span, streams=["a", "b"])) == expected[1:7]
        whole = await log.to_arrow()
        assert [row for row in rows(whole) if row["stream"]] == expected
        assert rows(whole)[-1] == row_of(corfu.StreamRecord(None, *bare, time=bare.time))
        assert whole["stream"].null_count == 4
        appended = [datetime.fromtimestamp(record.time, UTC) async for record in log.scan()]
        assert whole["append_time"].to_pylist() == appended


async def test_scan_fills_batches_and_follow_survives_a_cancelled_wait(tmp_path, monkeypatch):
    monkeypatch.setattr(columns, "BATCH_BYTES", 1000)
    async with corfu.local(tmp_path / "log") as log:
        stream = log.stream("a")
        for _ in range(5):
            await stream.append(bytes(500))
        assert [len(batch) async for batch in stream.scan_arrow()] == [2, 2, 1]
        following = stream.follow_arrow(await log.tail())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(following), 0.001)
        await stream.append(b"new")
        assert (await anext(following))["data"].to_pylist() == [b"new"]
        await following.aclose()


def test_blocking_scan_reads_the_same_range_each_time(blocking):
    clicks = blocking.stream("clicks")
    scan = clicks.scan_arrow()
    clicks.append(b"6")
    for _ in range(2):
        assert [int(data) for batch in scan for data in batch["data"].to_pylist()] == [*range(6)]
    with closing(clicks.follow_arrow(scan.end)) as following:
        assert next(following)["data"].to_pylist() == [b"6"]
    assert clicks.scan_arrow(end=corfu.Position(1, 2)).end == (1, 2)
    assert clicks.scan_arrow(end=corfu.Position(99, 2)).end == blocking.tail()
    assert rows(clicks.to_arrow(corfu.LATEST)) == []


def test_blocking_scan_refuses_bad_arguments_at_once(blocking):
    blocking.trim(1)
    for arguments, error in (
        ({"streams": ["click"]}, corfu.UnknownStreamError),
        ({"streams": "clicks"}, corfu.UsageError),
        ({"start": 99}, corfu.UnwrittenError),
        ({"start": "0"}, corfu.UsageError),
        ({"on_lost": "ignore"}, corfu.UsageError),
    ):
        with pytest.raises(error):
            blocking.scan_arrow(**arguments)
    with pytest.raises(corfu.TrimmedError):
        blocking.to_arrow(0)
    assert blocking.to_arrow().num_rows == 3


def test_missing_pyarrow_is_reported_with_the_remedy(blocking, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    schema.cache_clear()
    for call in (blocking.scan_arrow, blocking.follow_arrow, blocking.to_arrow):
        with pytest.raises(corfu.UsageError, match="pip install pyarrow"):
            call()


@pytest.mark.more
def test_pandas_takes_a_stream(blocking):
    pytest.importorskip("pandas")
    frame = blocking.stream("clicks").to_arrow().to_pandas()
    assert frame.groupby("key").size().to_dict() == {b"k0": 3, b"k1": 3}
    position = corfu.Position(*frame[["offset", "index"]].to_numpy()[4])
    assert blocking.read(position).data == b"4"
    assert blocking.to_arrow(position).num_rows == 2


@pytest.mark.more
def test_polars_takes_a_stream(blocking):
    polars = pytest.importorskip("polars")
    frame = polars.DataFrame(blocking.stream("clicks").scan_arrow())
    assert frame["data"].cast(polars.String).to_list() == list("012345")


@pytest.mark.more
def test_duckdb_queries_a_scan_repeatedly_and_reports_its_errors(blocking):
    duckdb = pytest.importorskip("duckdb")
    clicks = blocking.stream("clicks").scan_arrow(0)  # noqa: F841 - DuckDB finds it by name
    with duckdb.connect() as database:
        assert database.sql("select count(*) from clicks").fetchall() == [(6,)]
        pairs = "select count(*) from clicks a join clicks b using (key)"
        assert database.sql(pairs).fetchall() == [(18,)]
        blocking.trim(1)
        with pytest.raises(duckdb.Error, match="trimmed"):
            database.sql("select count(*) from clicks").fetchall()
