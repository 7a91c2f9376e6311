"""Directed tests of the races that `corfu simulate --archive` has found, or rarely reaches."""

import asyncio
import itertools
from contextlib import aclosing
from unittest.mock import patch

import pytest

from corfu.archiver.worker.compaction import Compaction
from corfu.errors import TrimmedError, WireError
from corfu.formats.archive_results import FileChunk, decode_result, encode_result
from corfu.places import LATEST
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.retention import OffsetAges
from corfu.tools.lab.sim.machine.object_store import STORE_URL, SimObjectStore
from corfu.types import State
from tests.sim.archive.cluster import archive_test

LONG_KEY = b"k" * 70_000
"""Too long for one entry, so its record becomes a large append."""


def test_cluster_clock_counts_no_time_twice_after_a_reading_at_an_earlier_time():
    directory = Directory()
    ages = OffsetAges(directory, 0.0)
    for now in (0.5, 0.25, 0.5):
        ages.advance(directory, 0, now)
    assert ages.now_ms == 500


@pytest.mark.rule("result-has-digest")
def test_parts_of_two_results_are_not_accepted_as_one():
    old, new = (encode_result(FileChunk(memoryview(each * 100))) for each in (b"x", b"y"))
    assert decode_result(new).data == b"y" * 100
    with pytest.raises(WireError, match="digest"):
        decode_result(old[:50] + new[50:])


@pytest.mark.more
@archive_test(chains=2, units_per_chain=2)
async def test_trim_of_a_stream_returns_only_when_every_unit_has_evicted(scenario):
    log = await scenario.archive_on(hot_s=3600)
    for _ in range(5):
        position = await log.stream("s").append(b"secret")
        await log.stream("s").trim(position.offset + 1)
        for unit in scenario.units:
            assert unit.process.core.store.unit_state.trim_mark > position.offset


@pytest.mark.more
@pytest.mark.parametrize("deletion", ["compaction", "trim"])
def test_scan_turns_to_the_archive_when_the_parts_of_a_large_append_are_evicted(deletion):
    @archive_test()
    async def play(scenario):
        log = await scenario.archive_on(hot_s=3600)
        stream = log.stream("s")
        await stream.append(b"first")
        await stream.append(b"large", key=LONG_KEY)
        await stream.append(b"last", key=LONG_KEY)
        await asyncio.sleep(2)
        async with aclosing((await scenario.log()).scan(streams=["s"])) as scan:
            # The scan has received the main entry, but not its parts.
            assert (await anext(scan)).data == b"first"
            if deletion == "trim":
                start = await stream.trim(LATEST)
                with pytest.raises(TrimmedError, match=f"stream s begins at {start}"):
                    await anext(scan)
            else:
                await stream.retain(compact=True)
                await scenario.run_archive(log)
                assert [record.data async for record in scan] == [b"last"]

    play()


@pytest.mark.more
@archive_test()
async def test_scan_keeps_its_extended_end_when_it_turns_to_the_archive_again(scenario):
    log = await scenario.archive_on(hot_s=3600)
    stream = log.stream("s")
    for n in range(1500):
        await stream.append(b"." * 1000, key=f"k{n}")
    await stream.retain(compact=True)
    await scenario.run_archive(log)
    async with aclosing((await scenario.log()).scan(streams=["s"])) as scan:
        await anext(scan)
        await stream.append(b"before", key="other")
        await stream.append(b"large", key=LONG_KEY)
        await stream.append(b"newer", key="k1499")
        await asyncio.sleep(20)
        # The units miss the eviction, so the scan gets the main entry from them.
        replicas, units = (
            [h.address for h in each] for each in (scenario.replicas, scenario.units)
        )
        scenario.network.block(replicas, units)
        await log.archive.request_run(scenario.deadline(), purges=True)
        await asyncio.sleep(20)
        while (await anext(scan)).data != b"before":
            pass
        scenario.network.heal()
        await asyncio.sleep(20)
        assert [record.data async for record in scan] == [b"large", b"newer"]


@pytest.mark.more
@archive_test(archiver={"keys_max": 4})
async def test_compaction_advances_although_old_tombstones_fill_its_memory(scenario):
    log = await scenario.archive_on()
    stream = log.stream("s")
    await stream.append_many([stream.record(None, key=f"gone{n}") for n in range(6)])
    await stream.retain(compact=True)
    await scenario.run_archive(log)
    for data in (b"old", b"new"):
        await stream.append(data, key="k")
    await scenario.run_archive(log)
    assert [record.data async for record in stream.scan() if record.data] == [b"new"]


@pytest.mark.more
@archive_test(archiver={"keys_max": 4})
async def test_run_ends_although_keys_arrive_faster_than_compaction(scenario):
    log = await scenario.archive_on()
    stream, find_latest, passes = log.stream("s"), Compaction.find_latest, itertools.count()

    async def append_and_evict():
        for n in range(8):
            last = await stream.append(b".", key=f"k{n}")
        assert await log.archive.wait_for(lambda s: s.trim_mark > last.offset, scenario.deadline())

    async def slow_pass(compaction, keys_max):
        assert next(passes) < 30
        await append_and_evict()
        await find_latest(compaction, keys_max)

    await append_and_evict()
    with patch.object(Compaction, "find_latest", slow_pass):
        await stream.retain(compact=True)
        await scenario.run_archive(log)
    assert next(passes) > 1


@pytest.mark.more
@archive_test()
async def test_fill_of_an_evicted_offset_reports_its_value(scenario):
    log = await scenario.archive_on()
    first, second = await log.append(b"first"), await log.append(b"second")
    await scenario.run_archive(log)
    await log.trim(second.offset)
    assert await (await scenario.log()).fill(second.offset) is State.DATA
    assert await (await scenario.log()).fill(first.offset) is State.TRIMMED


class SlowStore(SimObjectStore):
    """A store whose reads take `read_s`."""

    read_s = 0.0

    async def get(self, name, position, length, *, fresh=False):
        await asyncio.sleep(self.read_s)
        return await super().get(name, position, length)


@pytest.mark.more
def test_scan_of_many_small_files_in_a_slow_store_advances():
    stores = {STORE_URL: None}

    @archive_test(stores=stores, archiver={"file_bytes": 1, "cache_bytes": 1})
    async def play(scenario):
        store = stores[STORE_URL] = SlowStore(scenario)
        log = await scenario.archive_on(store=STORE_URL)
        for number in range(30):
            await log.stream("quiet").append(b"%d" % number)
        await scenario.run_archive(log)
        store.read_s = 0.5
        assert [int(record.data) async for record in log.stream("quiet").scan()] == [*range(30)]

    play()


@pytest.mark.more
def test_page_whose_blocks_load_slowly_has_more_than_one_row():
    stores = {STORE_URL: None}

    @archive_test(stores=stores, archiver={"cache_bytes": 1})
    async def play(scenario):
        store = stores[STORE_URL] = SlowStore(scenario)
        log = await scenario.archive_on(store=STORE_URL)
        for number in range(60):
            await log.stream("abc"[number % 3]).append(b"%d" % number)
        await scenario.run_archive(log)
        store.read_s = 0.3
        async with asyncio.timeout(10):
            assert [int(record.data) async for record in log.scan()] == [*range(60)]

    play()
