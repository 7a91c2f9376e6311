"""A new member of `process` finds the rows of its done table without reading its history."""

import pytest

from corfu.client.settings import ClientSettings
from corfu.messages import DONE_PREFIX
from corfu.tools.mirror.state import internal_table
from corfu.transactional.processing import done_row
from tests.sim.archive.cluster import archive_test, read
from tests.sim.harness import calls_of

pytestmark = pytest.mark.more


async def process_all(log, streams=("s",)):
    seen = set()
    async with log.group("g", streams=list(streams), idle_timeout=2) as member:
        await member.process(lambda _tx, record: seen.add(record.position))
    return seen


@archive_test(archivers=0)
async def test_new_member_skips_history_but_finds_the_row_of_an_idle_slot(scenario):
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
async def test_change_of_streams_finds_the_rows_of_all_slots_together(scenario):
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
    lookups = calls_of((fresh := await scenario.log()).internals.row_cache, "_look_up")
    assert await process_all(fresh, ["s", "t", "u"]) == {early}
    assert len(lookups) < 5


@archive_test(archivers=0, client=ClientSettings(row_cache_bytes=0))
async def test_change_of_streams_without_a_row_cache_needs_few_lookups(scenario):
    log = await scenario.log()
    early = await log.stream("t").append(b"below the row of its slot", key="a")
    old = {await log.stream("s").append(b"old", key=key) for key in "abc"}
    assert await process_all(log) == old
    new = {await log.stream(name).append(b"new", key="a") for name in "st"}
    lookups = calls_of((fresh := await scenario.log()).internals.row_cache, "_look_up")
    assert await process_all(fresh, ["s", "t"]) == {early, *new}
    assert len(lookups) < 5
