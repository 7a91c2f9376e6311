"""A new member of `process` skips the old records of its done table, and still finds all rows."""

import asyncio

import pytest

from corfu.client.settings import ClientSettings
from corfu.messages import DONE_PREFIX
from corfu.tools.mirror.state import internal_table
from corfu.transactional import row_cache
from corfu.transactional.done_streams import STREAMS_KEY
from corfu.transactional.processing import done_row
from corfu.transactional.row_versions import RowVersions
from tests.sim.archive.cluster import archive_test, read

pytestmark = [pytest.mark.more, pytest.mark.rule("skipped-records-are-scanned-later")]


async def process_all(log, streams=("s",)):
    seen = set()
    async with log.group("g", streams=list(streams), idle_timeout=2) as member:
        await member.process(lambda _tx, record: seen.add(record.position))
    return seen


def slow_down_lookups(monkeypatch):
    """Make lookups as slow as in an archive in S3, and return the list of their keys."""
    searched, search = [], row_cache.RowCache._search

    async def slow_search(cache, table, key, *others):
        searched.append(key)
        await asyncio.sleep(0.05)
        return await search(cache, table, key, *others)

    monkeypatch.setattr(row_cache.RowCache, "_search", slow_search)
    return searched


@archive_test(archivers=0)
async def test_new_member_skips_history_but_finds_the_row_of_an_idle_slot(scenario, monkeypatch):
    monkeypatch.setattr(row_cache, "_RECENT_RECORDS", 100)
    log = await scenario.log()
    first = await log.append(b"below all records of the stream")
    await (stream := log.stream("s")).create()
    await process_all(log)
    (name,) = [each for each in log.internals.backend.guarded if each.startswith(DONE_PREFIX)]
    await stream.append_many([stream.record(b"", key=b"%d" % n) for n in range(200)])
    records, done = await read(log, "s"), internal_table(log, name)
    idle = records[-1]
    busy = [done_row(slot, first) for slot in range(1024) if slot != idle.slot]
    for number in range(200):
        await log.transact(lambda tx: [tx.put(done, *row) for row in busy])
        if number == 150:
            await done.put(*done_row(idle.slot, idle.position))
    fresh = await scenario.log()
    assert await process_all(fresh) == {each.position for each in records if each.slot != idle.slot}
    assert fresh.stats.bytes_read < 200 * len(busy) * len(busy[0][1]) / 2


@archive_test(archivers=0)
async def test_change_of_streams_scans_the_skipped_history_instead_of_looking_up_every_slot(
    scenario, monkeypatch
):
    monkeypatch.setattr(row_cache, "_RECENT_RECORDS", 100)
    log = await scenario.log()
    early = await log.stream("u").append(b"below the row of its slot", key="k")
    first = await log.stream("s").append(b"processed", key="k")
    assert await process_all(log) == {first}
    (name,) = [each for each in log.internals.backend.guarded if each.startswith(DONE_PREFIX)]
    await log.stream("t").append(b"processed after the first change")
    assert len(await process_all(log, ["s", "t"])) == 1
    await log.stream("s").append(b"processed, but above the cursor", key="idle")
    (record, idle), done = await read(log, "s"), internal_table(log, name)
    busy = [done_row((record.slot + number) % 1024, first) for number in range(100)]
    assert done_row(idle.slot, first) not in busy
    for number in range(200):
        await log.transact(lambda tx: [tx.put(done, *row) for row in busy])
        if number == 100:
            await done.put(*done_row(idle.slot, idle.position))
    # A scan skips only to a recent row that the member has read.
    await done.put(STREAMS_KEY, await done.get(STREAMS_KEY))
    searched, resets, reset = slow_down_lookups(monkeypatch), [], RowVersions.reset_scan

    def counted_reset(rows, *, is_partial=False):
        resets.append(is_partial)
        reset(rows, is_partial=is_partial)

    monkeypatch.setattr(RowVersions, "reset_scan", counted_reset)
    assert await process_all(await scenario.log(), ["s", "t", "u"]) == {early}
    assert (resets.count(True), resets[-1]) == (1, False)
    assert len(searched) < 50


@archive_test(archivers=0, client=ClientSettings(row_cache_bytes=0))
async def test_change_of_streams_without_a_row_cache_needs_few_lookups(scenario, monkeypatch):
    log = await scenario.log()
    early = await log.stream("t").append(b"below the row of its slot", key="a")
    old = {await log.stream("s").append(b"old", key=key) for key in "abc"}
    assert await process_all(log) == old
    new = {await log.stream(name).append(b"new", key="a") for name in "st"}
    searched = slow_down_lookups(monkeypatch)
    assert await process_all(await scenario.log(), ["s", "t"]) == {early, *new}
    assert len(searched) < 50
