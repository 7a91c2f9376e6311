"""Batches and idle timeouts of consumer group members, on a simulated cluster."""

import asyncio
import random

import pytest

import corfu
from corfu.messages import GetGroup, RangeCursor, ResetGroup
from tests.sim.members import join, letters, produce, rest, simulated, supervise


def numbers(batch):
    return [int(record.data) for record in batch]


@pytest.mark.more
@simulated
async def test_batch_is_done_only_when_the_next_is_requested(log, world):
    await produce(log, range(100), keys=7)
    # A batch that outlasts a heartbeat has been moved to the queues of its slots.
    for busy_s, first in ((0, 0), (2.5, 10)):
        async with join(log) as member:
            batches = member.batches(size=10)
            for start in (first, first + 10):
                assert numbers(await anext(batches)) == list(range(start, start + 10))
                await asyncio.sleep(busy_s)
    async with join(log) as member:
        await anext(member.batches(size=5))
        batch = await anext(member.batches(size=50))
        assert numbers(batch) == list(range(20, 70))
        assert all(record.fence for record in batch)
        member.done()
    assert await rest(log) == list(range(70, 100))


@pytest.mark.more
@simulated
async def test_batch_waits_to_fill_and_a_cancelled_wait_loses_nothing(log, world):
    async with join(log, idle_timeout=0.5) as member:
        batches = member.batches(size=3, wait=2)
        assert await anext(batches, None) is None
        await produce(log, [0])
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(batches), 1)
        await produce(log, [1, 2, 3])
        began = log.internals.now()
        assert numbers(await anext(batches)) == [0, 1, 2]
        assert log.internals.now() - began < 0.1
        assert numbers(await anext(batches)) == [3]
        assert 2 <= round(log.internals.now() - began, 6) < 2.2
        for wrong in ({"size": 0}, {"size": 1.5}, {"wait": -1}, {"wait": None}):
            with pytest.raises(corfu.UsageError, match=next(iter(wrong))):
                member.batches(**wrong)


@pytest.mark.more
@simulated
async def test_idle_timeout_ends_run_only_when_all_workers_are_idle(log, world):
    await produce(log, [0])
    seen = []

    async def handle(record):
        seen.append(int(record.data))
        if seen == [0]:
            await asyncio.sleep(1)
            await produce(log, [1], keys=2)

    async with join(log, idle_timeout=0.3) as member:
        await member.run(handle, parallel=3)
        await produce(log, [2])
        assert [*seen, *numbers([record async for record in member])] == [0, 1, 2]


@pytest.mark.more
@simulated
async def test_failing_batch_is_retried_and_only_its_bad_records_are_dead_letters(log, world):
    await produce(log, range(60), keys=5)
    done, calls = [], []

    def handle(batch):
        calls.append(numbers(batch))
        if len(calls) == 1 or {23, 24} & set(calls[-1]):
            raise ValueError("rejected")
        done.extend(calls[-1])

    async with join(log, idle_timeout=0.5) as member:
        with pytest.raises(ValueError, match="rejected"):
            await member.run_batches(handle, size=20, tries=2, dead=False)
        assert [call[0] for call in calls] == [0, 0, 20, 20]
        await member.run_batches(handle, size=20, tries=2, dead="dead")
    assert done == [*range(23), *range(25, 60)]
    assert numbers(await letters(log)) == [23, 24]
    assert (calls.count([23]), len(calls) < 25) == (2, True)


@pytest.mark.more
@simulated
async def test_skip_cancels_a_stuck_batch_and_its_other_records_are_redelivered(log, world):
    position = (await produce(log, range(6), keys=3))[1]
    done, slot = [], (await log.stream("s").read(position)).slot

    async def handle(batch):
        if 1 in numbers(batch):
            await asyncio.Event().wait()
        done.extend(numbers(batch))

    async def ask(kind, *arguments):
        message = kind(log.endpoint.new_request(), "g", *arguments)
        return await log.directory.ask(message, log.internals.now() + 5, "")

    async with join(log, idle_timeout=0.5) as member:
        running = asyncio.create_task(member.run_batches(handle))
        await asyncio.sleep(2)
        shown = await ask(GetGroup)
        to = RangeCursor(slot, slot + 1, shown.fence, position._replace(index=2))
        await ask(ResetGroup, shown.summary.group, to, True, 1)
        await running
    assert sorted(done) == [0, 2, 3, 4, 5]


@pytest.mark.more
@simulated
async def test_record_that_crashes_a_batch_is_the_only_dead_letter(log, world):
    await produce(log, range(20), keys=5)
    done = set()

    async def handle(batch, crash):
        if 10 in numbers(batch):
            await crash()
        done.update(numbers(batch))

    await supervise(world, handle, lambda: len(done) == 19, "run_batches", size=8, dead="dead")
    assert numbers(await letters(log)) == [10]


@pytest.mark.more
@simulated
async def test_members_that_come_and_go_process_each_record_once_and_in_order(log, world):
    rng, seen, owners = random.Random(1), [], {}
    for first in range(0, 3000, 100):
        await produce(log, range(first, first + 100), keys=50)

    async def work(begin_s, for_s):
        def on_slots(gained, lost):
            assert all(owners.pop(slot) is member for slot in lost)
            assert not gained & owners.keys()
            owners.update(dict.fromkeys(gained, member))

        await asyncio.sleep(begin_s)
        async with join(log, on_slots=on_slots) as member:
            asyncio.get_running_loop().call_later(for_s, member.stop)
            async for batch in member.batches(size=rng.choice((7, 30)), wait=0.01):
                await asyncio.sleep(rng.expovariate(20))
                assert all(owners[record.slot] is member for record in batch)
                seen.extend(numbers(batch))

    await asyncio.gather(work(0, 1), work(0.3, 1.2), work(0.6, 0.3), work(0.6, 1))
    assert 300 < len(seen) < 3000
    seen += await rest(log)
    for key in range(50):
        assert [n for n in seen if n % 50 == key] == list(range(key, 3000, 50))
