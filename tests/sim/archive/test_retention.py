"""Retention deletes expired entries and never deletes early, despite failovers and faults."""

from __future__ import annotations

import asyncio
import random

import pytest
from msgspec.structs import replace

from corfu.errors import TrimmedError, UsageError
from corfu.formats.entry import encode_entry
from corfu.messages import Retention, SetRetention
from tests.sim.cluster import OPTIONS, ClusterScenario, cluster_test
from tests.size import sized

pytestmark = [pytest.mark.sized, pytest.mark.rule("retention-errs-late")]

SEQUENCER = replace(OPTIONS.sequencer, sample_s=1.0)


def mark_of(world):
    return max((state.trim_mark for state in world.states()), default=0)


async def inject_faults(world, rng, count):
    for _ in range(count):
        await asyncio.sleep(rng.uniform(1, 4))
        away = rng.choice(
            ([world.leader], [world.leader], world.replicas, [rng.choice(world.units)])
        )
        for host in away:
            host.cut_power()
        await asyncio.sleep(rng.uniform(0, 2))
        for host in away:
            host.start()


@pytest.mark.parametrize("seed", range(sized(1, 2, 100)))
@pytest.mark.parametrize(
    ("time_s", "size_bytes"), [(6, 0), (0, 20_000), pytest.param(6, 20_000, marks=pytest.mark.more)]
)
def test_entries_are_deleted_when_due_and_never_before(seed, time_s, size_bytes):
    rng = random.Random(seed)
    written = []

    async def watch(world):
        while True:
            mark = mark_of(world)
            gone = [at for offset, at, _ in written if offset < mark]
            kept = sum(size for offset, _, size in written if offset >= mark)
            old_enough = not gone or (time_s and world.loop.time() - gone[-1] >= time_s)
            assert old_enough or (size_bytes and kept >= size_bytes)
            await asyncio.sleep(0.02)

    async def test_body(world):
        log = await world.log()
        await log.directory.set_retention(time_s, size_bytes, world.within())
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(watch(world))
            injecting = tasks.create_task(inject_faults(world, rng, 4))
            while not injecting.done() or len(written) < 60:
                data = bytes(rng.choice((10, 700, 2000)))
                at, size = world.loop.time(), len(encode_entry((data,), 0))
                # The entry may be in the log before the append returns.
                written.append((1 << 62, at, size))
                written[-1] = (await log.append(data, timeout=60)).offset, at, size
                await asyncio.sleep(0.15)
            await asyncio.sleep(time_s + 10)
            watching.cancel()
        kept = sum(size for offset, _, size in written if offset >= mark_of(world))
        assert kept == 0 if time_s else kept < 1.3 * size_bytes + 2100
        # The mark may have just passed the junk of an epoch change, which the units learn later.
        mark = mark_of(world)
        await asyncio.sleep(1)
        for each in world.units:
            assert mark <= each.process.core.store.unit_state.trim_mark <= mark_of(world)
        with pytest.raises(TrimmedError):
            await (await world.log()).read(written[0][0])

    ClusterScenario(seed, chains=2, units_per_chain=2, sequencer=SEQUENCER).play(test_body)


@cluster_test()
async def test_entries_keep_ageing_across_frequent_failovers(world):
    log = await world.log()
    place = await log.append(b"a")
    # The entry's age counts from the next sample of the tail, which the next leader records.
    began = world.loop.time() + 5
    for _ in range(5):
        await asyncio.sleep(5)
        process = world.leader.process
        process._driver.run(process.core.hand_over(world.loop.time()))
    await asyncio.sleep(1)
    took_s = world.loop.time() - began
    assert took_s - 1 < world.leader.process.core.ages.recorded_age_s(place.offset) < took_s + 0.1


@cluster_test(chains=2, window_offsets_min=6000)
async def test_dry_run_predicts_deletions_and_a_silent_chain_counts_as_empty(world):
    log = await world.log()
    places = []
    for _ in range(3):
        places += [await log.append(bytes(1000)) for _ in range(10)]
        # The next epoch begins some blocks further on.
        leader = world.leader
        leader.kill()
        leader.start()
    await asyncio.sleep(5)
    trial = Retention(0, 0, 14_000)
    plan = await log.directory.retention(world.within(), trial, measure=True)
    assert (plan.mark, plan.unmeasured) == (places[15].offset, ())
    assert 0.8 * 30_000 < plan.held_bytes == 2 * plan.trimmable_bytes < 31_000
    await log.directory.set_retention(0, 0, world.within())
    assert mark_of(world) == 0
    await log.directory.set_retention(0, 14_000, world.within())
    await asyncio.sleep(1)
    assert mark_of(world) == plan.mark
    world.units[0].kill()
    partly = await log.directory.retention(world.within(), measure=True)
    assert (partly.mark, partly.unmeasured) == (plan.mark, (1,))


@cluster_test(sequencer=SEQUENCER)
async def test_retention_that_is_off_deletes_nothing_and_a_late_request_does_not_bring_it_back(
    world,
):
    log = await world.log()
    await log.directory.set_retention(5, 0, world.within())
    place = await log.append(b"a")
    await log.directory.set_retention(0, 0, world.within())
    late = SetRetention(log.endpoint.new_request(), Retention(1, 5, 0))
    with pytest.raises(UsageError, match="somebody else"):
        await log.directory.ask(late, world.within(), "set")
    await asyncio.sleep(12)
    assert mark_of(world) <= place.offset


@pytest.mark.parametrize("bounds", [(86400, 10**9), (0, 0), (2, 0)][: sized(1, 3, 3)])
def test_idle_cluster_chooses_nothing_and_sends_no_more_than_without_a_directory(bounds):
    async def idle(world):
        await asyncio.sleep(10)
        core, counters = world.leader.process.core, world.network.counters
        slot, sent = core.paxos.applied, counters.sent
        await asyncio.sleep(24)
        assert core.paxos.applied == slot
        return counters.sent - sent

    async def test_body(world):
        log = await world.log()
        await log.append(b"a")
        before = await idle(world)
        await log.directory.stream_ids(["a"], world.within(), create=True)
        await log.directory.set_retention(*bounds, world.within())
        assert await idle(world) <= 1.03 * before

    ClusterScenario(sequencer=SEQUENCER).play(test_body)
