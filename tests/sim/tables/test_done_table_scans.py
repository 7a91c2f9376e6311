"""A new member of `process` skips the old records of its done table, and still finds all rows."""

import pytest

from corfu.messages import DONE_PREFIX
from corfu.tools.mirror.state import internal_table
from corfu.transactional import row_cache
from corfu.transactional.processing import done_row
from tests.sim.archive.cluster import archive_test, read

pytestmark = pytest.mark.more


async def process_all(log):
    seen = set()
    async with log.group("g", streams=["s"], idle_timeout=2) as member:
        await member.process(lambda _tx, record: seen.add(record.position))
    return seen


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
