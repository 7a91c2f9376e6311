"""Native clients read the records of Kafka producers, on a simulated cluster."""

import base64
import random
import sys
import zlib

import pytest
from aiokafka.partitioner import DefaultPartitioner

import corfu
from corfu import Position, stream_records
from corfu.errors import ConflictError
from corfu.formats import batches
from corfu.formats.batches import Codec
from corfu.formats.labels import partition_of, slot_of
from corfu.messages import KeyHash, Shape, SlotMapping
from corfu.tools.console.records import records_json
from tests.sim.kafka_records import mixed, scanned
from tests.sim.members import join, produce, rest, simulated
from tests.unit.corfu.batching import RECORDS, entry_of


@simulated
async def test_follower_gets_keys_nulls_headers_and_times_of_every_codec(log, world):
    following = log.stream("s").follow(corfu.EARLIEST)
    for codec in Codec:
        await log.append_entry(entry_of((log.directory.known["s"], 256, RECORDS), codec=codec))
        found = [await anext(following) for _ in RECORDS]
        assert [(r.key, r.data, r.headers, round(r.time * 1e3)) for r in found] == RECORDS
        assert {r.stream for r in found} == {"s"}
        assert all(r.slot == slot_of(r.key) for r in found if r.key is not None)
    await following.aclose()


@simulated
async def test_record_without_a_valid_timestamp_gets_that_of_its_entry(log, world):
    records = [(None, b"", (), time_ms) for time_ms in (-1, 2**62, 0)]
    await log.append_entry(entry_of((log.directory.known["s"], 0, records)))
    assert [record.time for record in await scanned(log)] == [5, 5, 0]


@pytest.mark.more
@simulated
async def test_every_position_names_one_record_for_read_and_for_both_ends_of_a_scan(log, world):
    offset = await mixed(log)
    records = await scanned(log)
    assert [int(record.data) for record in records] == list(range(10))
    assert [record.position.index for record in records[1:6]] == [3, 4, 5, 9, 10]
    for number, record in enumerate(records):
        assert await scanned(log, record.position) == records[number:]
        assert await scanned(log, 0, record.position) == records[:number]
    whole = [record async for record in log.scan()]
    raw = [record async for record in log.scan(raw=True)]
    assert (len(whole), len(raw)) == (len(records) + len(RECORDS), 6)
    for record in (*records, *whole, *raw):
        assert (await log.read(record.position)).data == record.data
    with pytest.raises(corfu.UnwrittenError):
        await log.read(Position(offset, 11))
    # The cursor that an earlier version stores after it has received all three batches.
    assert await scanned(log, Position(offset, 3)) == records[1:]


@pytest.mark.more
@simulated
async def test_group_resumes_in_the_middle_of_a_batch(log, world):
    await mixed(log)
    seen = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stream_records, "_EXPANDED_BYTES_PER_BATCH", 1)
        for _ in range(7):
            async with join(log) as member:
                seen.append(int((await anext(aiter(member))).data))
                member.done()
    assert sorted(seen + await rest(log)) == list(range(10))


@pytest.mark.more
@simulated
async def test_highly_compressed_entry_is_yielded_in_parts_that_report_their_extent(log, world):
    own, large = log.directory.known["s"], [(None, bytes(3 << 20), (), 0)]
    parts = [(own, slot, large) for slot in (0, 0, 1, 0, 0, 0)]
    offset = await log.append_entry(entry_of(*parts, codec=Codec.ZSTD))
    found = [
        ([record.position.index for record in batch.records], batch.reached)
        async for batch in log.internals.scanner.read_streams(
            ["s"], offset, follow=False, slots={0}, mapping=SlotMapping.STORED
        )
    ]
    assert found == [([6, 7], (offset, 9)), ([9, 10], (offset, 11)), ([11], (offset + 1, 0))]


@simulated
async def test_label_that_miscounts_is_an_error(log, world):
    offset = await log.append_entry(entry_of((log.directory.known["s"], 0, RECORDS), miscount=1))
    for reading in (scanned(log), log.read(Position(offset, 4))):
        with pytest.raises(ConflictError, match="label counts 4 records, but it has 3"):
            await reading


@pytest.mark.more
@simulated
async def test_missing_codec_is_named_and_stops_only_readers_of_its_records(log, world):
    await log.append_entry(entry_of((99, 0, RECORDS), codec=Codec.SNAPPY))
    await produce(log, [0])
    await log.append_entry(entry_of((log.directory.known["s"], 0, RECORDS), codec=Codec.SNAPPY))
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "cramjam", None)
        batches._library.cache_clear()
        scan = log.stream("s").scan()
        assert (await anext(scan)).data == b"0"
        with pytest.raises(corfu.MissingCodecError, match="the package cramjam"):
            await anext(scan)
        with pytest.raises(corfu.MissingCodecError, match="the package cramjam"):
            await anext(log.scan())
        assert len([record async for record in log.scan(raw=True)]) == 3


@pytest.mark.more
@simulated
async def test_console_shows_the_data_inside_a_batch(log, world):
    await mixed(log)
    shown = (await records_json(log, {}))["records"]
    assert [base64.b64decode(each["data"]) for each in shown[:3]] == [b"0", b"1", b"2"]
    shown = (await records_json(log, {"raw": "true"}))["records"]
    assert [each.get("holds") for each in shown] == [None, 3, 3, 2, 3, None]
    assert [base64.b64decode(each) for each in shown[1]["first"]] == [b"1", b"2", b"3"]


@pytest.mark.more
@simulated
async def test_native_writer_puts_keys_where_kafkas_producers_do(log, world):
    keys = [random.Random(length).randbytes(length) for length in range(40)]
    first_slots = [min(n for n in range(1024) if partition_of(n, 7) == p) for p in range(7)]
    wanted = {
        KeyHash.MURMUR2: [DefaultPartitioner()(key, first_slots, first_slots) for key in keys],
        KeyHash.CRC32: [first_slots[zlib.crc32(key) % 7] for key in keys],
        KeyHash.NATIVE: [slot_of(key) for key in keys],
    }
    for revision, (hash_, slots) in enumerate(wanted.items(), 1):
        shape, start = Shape(7, hash_, False, revision), await log.tail()
        await log.directory.open_gateways(log.internals.deadline(None))
        await log.directory.shape_streams({"s": shape}, log.internals.deadline(None))
        for submitted in [log.stream("s").submit(b"", key=key) for key in keys]:
            await submitted
        stored = log.internals.scanner.read_streams(
            ["s"], start, follow=False, mapping=SlotMapping.STORED
        )
        assert [record.slot async for batch in stored for record in batch.records] == slots
        assert [record.slot for record in await scanned(log, start)] == wanted[KeyHash.NATIVE]
        assert [slot_of(key, shape) for key in keys] == slots
