"""A group's record that freezes each member for longer than its timeout."""

import asyncio

import pytest

from corfu.admin.group_client import GroupClient
from corfu.types import Position
from tests.sim.archive.cluster import archive_test
from tests.sim.frozen import hold_the_gil, start_process
from tests.sim.members import join, produce, rest

pytestmark = [pytest.mark.more, pytest.mark.rule("late-done-counts")]


@pytest.mark.parametrize("method", ["run", "run_batches"])
@pytest.mark.parametrize(("members", "remaining_s"), [(1, 0), (1, 0.1), (2, 0), (2, 0.1)])
@archive_test(archivers=0, members=1)
async def test_record_that_outlasts_every_lease_gets_done(scenario, method, members, remaining_s):
    await produce(log := await scenario.log(), [1])
    dead_s, starts = scenario.options.member_dead_s, []

    async def work(own, process):
        async def handle(record):
            starts.append(record)
            assert len(starts) <= 3
            await hold_the_gil(scenario, process, 1.4 * dead_s)
            await asyncio.sleep(remaining_s)

        async with join(own, idle_timeout=3 * dead_s) as member:
            await getattr(member, method)(handle)

    await asyncio.gather(*(start_process(scenario, work) for _ in range(members)))
    assert await rest(log) == []


@pytest.mark.parametrize(("timeouts", "resets"), [(1, False), (2, False), (2, True)])
@archive_test(archivers=0, members=1)
async def test_late_record_counts_after_two_timeouts_and_no_reset(scenario, timeouts, resets):
    await produce(log := await scenario.log(), [1])
    groups, dead_s = GroupClient(log), scenario.options.member_dead_s

    async def work(own, process):
        async with join(own) as member:
            records = aiter(member)
            for _ in range(timeouts):
                await anext(records)
                await hold_the_gil(scenario, process, 1.4 * dead_s)
                await asyncio.sleep(0.2)
            if resets:
                await groups.reset(await groups.find("g"), Position(0, 0))
            member.done()
            await asyncio.sleep(0.5)

    await start_process(scenario, work)
    assert await rest(log) == ([] if timeouts == 2 and not resets else [1])
