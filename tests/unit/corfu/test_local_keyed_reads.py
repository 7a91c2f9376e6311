"""Reads by key in the embedded log and the blocking API, and the embedded log's index."""

import asyncio

import pytest

import corfu
import corfu.sync
from corfu.storage_units.storage.posting_file import POSTINGS_PREFIX
from corfu.tools.lab.sim.machine.disk import SimDisk
from tests.keyed_reads import append_keys, check_keys, listed
from tests.unit.corfu.fake_local_log import fake_log

ENTRY_BYTES = 40_000


@pytest.fixture(autouse=True)
def close_waits_for_the_index(monkeypatch):
    monkeypatch.setattr("corfu.embedded.index._CLOSE_S", 60)


def posting_files(disk):
    return [name for name in disk.names() if name.startswith(POSTINGS_PREFIX)]


async def filled_disk():
    """Return a folder with a key's two records and a row, among 70 large entries."""
    disk = SimDisk()
    await fake_log(disk)[0].close()
    # In a folder of an earlier version, all entries stay in the journal.
    disk.remove("manifest")
    async with fake_log(disk)[0] as log:
        await log.table("t").put("row", b"value")
        for number in range(70):
            await log.stream("s").append(bytes(ENTRY_BYTES), key="hot")
            if number in (3, 40):
                await log.stream("s").append(b"%d" % number, key="cold")
    return disk


async def journal_bytes_read(disk):
    """Open the folder, check the key and the row, and return the bytes of entries that took."""
    log, worker = fake_log(disk)
    fetch, lengths = worker.fetch, []

    def counted(name, position, length, *rest, **options):
        lengths.append(0 if name.startswith(POSTINGS_PREFIX) else length)
        fetch(name, position, length, *rest, **options)

    worker.fetch = counted
    async with log:
        assert [each.data async for each in log.stream("s").scan(key="cold")] == [b"3", b"40"]
        assert (await log.stream("s").last(key="cold")).data == b"40"
        assert await log.stream("s").last(key="absent") is None
        assert await log.table("t").get("row") == b"value"
    return sum(lengths)


@pytest.mark.more
@pytest.mark.parametrize("codec", [None, "lz4"])
async def test_reads_by_key_equal_a_scan_after_reopening_and_trimming(tmp_path, codec):
    for mark, records in ((0, 24), (5, 38), (36, 0)):
        async with corfu.local(tmp_path, file_bytes=4 << 20, compression=codec) as log:
            stream = await append_keys(log)
            await log.trim(mark)
            assert len(await check_keys(stream)) == records


@pytest.mark.more
@pytest.mark.parametrize("fault", ["missing", "damaged"])
async def test_index_survives_a_close_and_is_rebuilt_after_a_fault(fault):
    disk = await filled_disk()
    assert await journal_bytes_read(disk) < ENTRY_BYTES
    for name in posting_files(disk):
        if fault == "missing":
            disk.remove(name)
        else:
            disk.write(name, 0, b"damage")
    assert await journal_bytes_read(disk) > 60 * ENTRY_BYTES
    assert await journal_bytes_read(disk) < ENTRY_BYTES


async def test_trim_between_two_indexed_entries_is_reported_and_removes_the_files():
    disk = await filled_disk()
    async with fake_log(disk)[0] as log:
        records = log.stream("s").scan(key="cold")
        assert (await anext(records)).data == b"3"
        await log.trim(corfu.LATEST, force=True)
        with pytest.raises(corfu.TrimmedError):
            await listed(records)
    assert not posting_files(disk)


async def test_entry_that_is_not_durable_is_in_no_index_file():
    disk = SimDisk()
    log, worker = fake_log(disk)
    stream = await append_keys(log, 70)
    worker.stalled = []
    pending = asyncio.ensure_future(stream.append(b"pending", key="new"))
    await worker.stalled_one.wait()
    assert await stream.last(key="new") is None
    index = log.internals.backend._reader.index
    await index.finish(60)
    assert index._index.files[-1].offsets.stop == 70
    await log.close(timeout=0.001)
    with pytest.raises(corfu.AppendUnknownError):
        await pending


@pytest.mark.more
@pytest.mark.parametrize("has_fast_path", [False, True])
def test_every_blocking_read_selects_by_key(tmp_path, has_fast_path):
    with corfu.sync.local(tmp_path, file_bytes=4 << 20) as log:
        if not has_fast_path:
            log._log.internals.backend.codec.native = None
        stream = log.stream("s")
        pairs = (b"1", "é"), (b"2", ""), (None, "é"), (b"4", None)
        positions = stream.append_many([stream.record(data, key=key) for data, key in pairs])
        for key, wanted in (("é", [b"1", None]), (b"", [b"2"])):
            for records in (
                stream.scan(key=key),
                next(stream.scan_batches(key=key)),
                next(stream.follow_batches(0, key=key)),
            ):
                assert [each.data for each in records] == wanted
            for columns in (
                stream.to_arrow(key=key),
                next(iter(stream.scan_arrow(key=key))),
                next(stream.follow_arrow(0, key=key)),
            ):
                assert columns["data"].to_pylist() == wanted
            assert next(stream.follow(0, key=key)).data == wanted[0]
            assert stream.last(key=key).data == wanted[-1]
        assert [each.position for each in stream.scan(positions[1], key="é")] == [positions[2]]
        assert stream.last().data == b"4"
        for read in (stream.scan, stream.follow, stream.last, stream.scan_arrow):
            with pytest.raises(corfu.UsageError, match="a key must be bytes, str or None, not int"):
                read(key=7)
