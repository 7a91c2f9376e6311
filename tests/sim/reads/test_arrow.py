"""Arrow record batches of native, large and Kafka records, on a simulated cluster."""

import asyncio
import sys
from datetime import UTC, datetime

import pytest

import corfu
from corfu.formats import batches
from corfu.formats.batches import Codec, make_batch
from corfu.formats.labels import BatchLabel
from corfu.scans import columns
from tests.sim.kafka_records import mixed, scanned
from tests.sim.members import produce, simulated
from tests.unit.corfu.batching import RECORDS, encode_batches, entry_of
from tests.unit.corfu.scans.arrow_rows import row_of, rows


@pytest.mark.more
@simulated
async def test_kafka_records_have_the_columns_of_stream_records(log, world):
    records = [*RECORDS, (None, b"", (), -1)]
    for codec in Codec:
        await log.append_entry(entry_of((log.directory.known["s"], 0, records), codec=codec))
    table = await log.stream("s").to_arrow()
    assert rows(table) == [row_of(record) for record in await scanned(log)]
    assert table.num_rows == 4 * len(Codec)
    assert set(table["append_time"].to_pylist()) == {datetime.fromtimestamp(5, UTC)}


@pytest.mark.more
@simulated
async def test_range_may_start_and_end_inside_a_kafka_batch(log, world):
    await mixed(log)
    records, stream = await scanned(log), log.stream("s")
    expected = [row_of(record) for record in records]
    for number, record in enumerate(records):
        assert rows(await stream.to_arrow(record.position)) == expected[number:]
        assert rows(await stream.to_arrow(0, record.position)) == expected[:number]


@simulated
async def test_whole_log_has_the_records_of_scan_and_names_their_streams(log, world):
    await mixed(log)
    await log.append(b"of no stream")
    # A batch of an open transaction is in another stream than that of its topic.
    batch, own = make_batch(RECORDS), log.directory.known["s"]
    label = BatchLabel(98, 0, own, 1, 0, 1, len(RECORDS), len(batch), 0)
    await log.append_entry(encode_batches([batch], [label], 5))
    found = rows(await log.to_arrow())
    assert [((row["offset"], row["index"]), row["data"] or b"") for row in found] == [
        tuple(record) async for record in log.scan()
    ]
    # The directory does not know stream 99, as if it had been removed.
    assert [row["stream"] for row in found] == [*"ssss", *[None] * 3, *"ssssss", None]


@pytest.mark.more
@simulated
async def test_follower_names_a_stream_that_another_client_creates_later(log, world):
    following = log.follow_arrow(corfu.EARLIEST)
    await produce(log, [0])
    assert (await anext(following))["stream"].to_pylist() == ["s"]
    other, _, process = world.client()

    async def append():
        async with await other.open():
            await other.stream("later").append(b"1")

    await process.run(asyncio.ensure_future, append())
    assert (await anext(following))["stream"].to_pylist() == ["later"]
    await following.aclose()


@pytest.mark.more
@simulated
async def test_highly_compressed_entry_is_split_into_several_batches(log, world):
    parts = [(log.directory.known["s"], 0, [(None, bytes(3000), (), 0)])] * 5
    await log.append_entry(entry_of(*parts, codec=Codec.ZSTD))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(columns, "BATCH_BYTES", 4000)
        assert [len(batch) async for batch in log.scan_arrow()] == [2, 2, 1]
    assert (log.stats.entries_read, log.stats.records_read) == (1, 5)


@pytest.mark.more
@simulated
async def test_error_follows_the_records_before_it(log, world):
    own = log.directory.known["s"]
    await produce(log, [0])
    snappy = await log.append_entry(entry_of((own, 0, RECORDS), codec=Codec.SNAPPY))
    await log.append_entry(entry_of((own, 0, RECORDS), miscount=1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "cramjam", None)
        batches._library.cache_clear()
        scan = log.stream("s").scan_arrow()
        assert (await anext(scan))["data"].to_pylist() == [b"0"]
        with pytest.raises(corfu.MissingCodecError, match="the package cramjam"):
            await anext(scan)
    scan = log.scan_arrow(snappy)
    assert len(await anext(scan)) == len(RECORDS)
    with pytest.raises(corfu.ConflictError, match="label counts 4 records, but it has 3"):
        await anext(scan)


@pytest.mark.more
@simulated
async def test_large_record_is_one_row(log, world):
    data = bytes(range(256)) * 4200
    position = await log.stream("s").append(data, key=b"k", headers={"a": b"1"})
    for table in (await log.stream("s").to_arrow(), await log.to_arrow()):
        assert rows(table) == [row_of(record) for record in await scanned(log)]
        assert (table["offset"][0].as_py(), table["data"][0].as_py()) == (position.offset, data)
