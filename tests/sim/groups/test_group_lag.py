"""Lag and trims of a consumer group while other streams are written, on a simulated cluster."""

import asyncio
import random

import pytest

import corfu
from corfu.admin.group_client import GroupClient
from corfu.messages import ReadFiltered
from corfu.sequencer.leader.context import TermContext
from corfu.sequencer.state.groups import ChangeRanges
from tests.sim.members import join, produce, rest, simulated
from tests.size import sized

pytestmark = pytest.mark.sized


async def write_other(log, count=20):
    for _ in range(count):
        await log.stream("other").append(b"x", key=b"0")


async def lag(log):
    """Return the lag of the group in offsets, on which all reports must agree."""
    client = GroupClient(log)
    (listed,), shown = await client.all(), await client.one("g")
    assert listed.lag_offsets == shown.summary.lag_offsets
    assert listed.lag_offsets == max(each.lag_offsets for each in shown.ranges)
    assert listed.lag_offsets or not listed.lag_ms
    assert listed.cursor.offset >= shown.trim_mark
    return listed.lag_offsets


@simulated
async def test_group_without_members_lags_only_from_its_first_pending_record(log, world):
    await produce(log, [0])
    assert await rest(log) == [0]
    await write_other(log)
    await asyncio.sleep(2)
    assert await lag(log) == 0
    await produce(log, [1])
    await write_other(log, 3)
    assert await lag(log) == 4
    assert await rest(log) == [1]


@pytest.mark.more
@simulated
async def test_idle_members_show_no_lag_while_another_stream_is_written(log, world):
    async with join(log), join(log):
        for _ in range(3):
            await write_other(log)
            assert await lag(log) == 0


@pytest.mark.rule("scan-before-trim")
@simulated
async def test_stopped_group_survives_a_trim_of_other_streams_and_a_failover(log, world):
    await produce(log, [0])
    assert await rest(log) == [0]
    await write_other(log)
    await log.trim(corfu.LATEST)
    (leader,) = world.leaders()
    leader.kill()
    await produce(log, [1])
    assert await rest(log) == [1]


@pytest.mark.rule("scan-before-trim")
def test_trim_waits_for_a_scan_that_units_answer_late(monkeypatch):
    ask, ignored = TermContext.ask, [ReadFiltered]

    async def ask_unless_ignored(context, address, message, budget_s):
        if type(message) in ignored:
            return await asyncio.sleep(budget_s)
        return await ask(context, address, message, budget_s)

    @simulated
    async def run(log, world):
        assert await rest(log) == []
        await write_other(log)
        asyncio.get_running_loop().call_later(6, ignored.clear)
        assert await log.trim(corfu.LATEST, timeout=20) == 20
        await produce(log, [1])
        assert await rest(log) == [1]

    monkeypatch.setattr(TermContext, "ask", ask_unless_ignored)
    run()


@pytest.mark.rule("scan-before-trim")
def test_group_survives_a_trim_whose_scan_ends_while_its_slots_change_owners(monkeypatch):
    decide, scanned, changed = TermContext.decide, asyncio.Event(), asyncio.Event()

    async def decide_late(context, command):
        if isinstance(command, ChangeRanges):
            scanned.set()
            await changed.wait()
        return await decide(context, command)

    @simulated
    async def run(log, world):
        assert await rest(log) == []
        await write_other(log)
        monkeypatch.setattr(TermContext, "decide", decide_late)
        trim = asyncio.create_task(log.trim(corfu.LATEST))
        await scanned.wait()
        async with join(log):
            pass
        changed.set()
        assert await trim == 20
        await produce(log, [1])
        assert await rest(log) == [1]

    run()


@pytest.mark.more
@simulated
async def test_stopped_group_survives_retention_of_other_streams(log, world):
    assert await rest(log) == []
    await write_other(log)
    for pause_s in (2.5, 1.2):
        # Each change of the policy makes the leader sample the tail and trim at once.
        await asyncio.sleep(pause_s)
        await log.directory.set_retention(1, 0, log.internals.deadline(None))
    await asyncio.sleep(0.1)
    assert (await GroupClient(log).one("g")).trim_mark == 20
    await produce(log, [1])
    assert await rest(log) == [1]


@pytest.mark.rule("scan-before-trim")
@simulated
async def test_members_that_have_read_their_records_survive_a_trim(log, world):
    seen, trimmed = [], asyncio.Event()

    async def handle(record):
        await trimmed.wait()
        seen.append(int(record.data))
        if len(seen) == 4:
            first.stop()
            second.stop()

    async with join(log) as first, join(log) as second:
        runs = asyncio.gather(first.run(handle), second.run(handle))
        await asyncio.sleep(0.5)
        # One member holds these records unprocessed. The other's filter hides them from it.
        await produce(log, range(3))
        await asyncio.sleep(0.05)
        for _ in range(2):
            await write_other(log)
            await log.trim(corfu.LATEST)
        trimmed.set()
        await asyncio.sleep(2)
        await produce(log, [3])
        await runs
    assert seen == [0, 1, 2, 3]


@pytest.mark.more
@simulated
async def test_member_that_has_not_read_a_trimmed_record_gets_an_error(log, world):
    async with join(log) as member:
        member._assignment.front.queued_bytes += 1 << 30
        await write_other(log)
        await asyncio.sleep(3)
        await produce(log, [0])
        await write_other(log)
        await log.trim(corfu.LATEST)
        member._assignment.front.queued_bytes -= 1 << 30
        with pytest.raises(corfu.TrimmedError):
            await anext(aiter(member))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(sized(2, 6, 30)))
def test_trims_at_random_times_never_lose_a_record_without_an_error(seed):
    rng, seen = random.Random(seed), []

    async def work(log):
        async def handle(record):
            await asyncio.sleep(rng.expovariate(20))
            seen.append(int(record.data))

        while True:
            await asyncio.sleep(rng.uniform(0, 0.5))
            async with join(log) as member:
                asyncio.get_running_loop().call_later(rng.uniform(0, 2), member.stop)
                await member.run(handle, parallel=2)

    @simulated
    async def run(log, world):
        await rest(log)
        workers = [asyncio.create_task(work(log)) for _ in range(3)]
        for number in range(12):
            await produce(log, [number], keys=5)
            is_safe = rng.random() < 0.9
            while is_safe and (await GroupClient(log).one("g")).summary.lag_offsets:  # noqa: ASYNC110
                await asyncio.sleep(0.3)
            await write_other(log, rng.randrange(5))
            await log.trim(corfu.LATEST)
            await asyncio.sleep(0 if is_safe else 3)
            if errors := [worker.exception() for worker in workers if worker.done()]:
                assert not is_safe
                assert all(isinstance(error, corfu.TrimmedError) for error in errors)
                break
            assert seen == list(range(number + 1))
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)

    run()
