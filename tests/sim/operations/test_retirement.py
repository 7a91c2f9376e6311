"""Retired chains and moves of their entries, in a simulated cluster."""

import asyncio
import re

import pytest

from corfu.admin.goal_client import newest_status, set_goal, watch
from corfu.cluster.goals import GoalKind, GoalStatus
from corfu.cluster.retirement import MOVE
from corfu.sequencer.leader import space_monitor
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.cli.common.connections import new_goal
from corfu.tools.cli.reports.retirement_text import retired_chains
from corfu.tools.lab.sim.checks.recovery import newest_state, wait_for_redundancy
from corfu.tools.lab.sim.clients.indexes import index_constants
from corfu.tools.lab.sim.fault.bit_rot import BitRot
from corfu.types import Range
from tests.sim.indexed_reads import Comparison, new_scenario
from tests.sim.released_clients import connect, released, released_clients
from tests.sim.unit_outages import OLD_BYTES, OLD_RECORD, scenario

pytestmark = pytest.mark.more

SLOW = SequencerSettings(rebuild_bytes_s=OLD_BYTES // 4)


async def request(world, *units, move=False, **options):
    goal = new_goal(GoalKind.RETIRE_CHAIN, *units, parameters=(MOVE,) if move else ())
    return await set_goal(world.operator, goal, 10, **options)


async def complete(world, reply):
    assert reply.accepted, reply.reason
    async with asyncio.timeout(60):
        record = await watch(world.operator, reply.record.goal.id, lambda _: None, 20)
    assert record.status is GoalStatus.DONE


async def retire(world, *units, move=False):
    await complete(world, await request(world, *units, move=move))


async def states(world):
    return {each.units: each.state for each in retired_chains(await newest_status(world.operator))}


def segments(world):
    return [segment.chains for segment in world.layout.segments]


def switch_off(world, *units):
    for id_ in units:
        world.units[id_ - 1].kill()


@pytest.mark.rule("restriped-once-copied")
@scenario(spares=3)
async def test_move_to_a_later_chain_needs_no_spare_and_no_pause(world):
    stale = await world.log()
    async with world.appending(0.1):
        addition = new_goal(GoalKind.ADD_CHAIN, 4, 5, 6)
        await complete(world, await set_goal(world.operator, addition, 10))
        await asyncio.sleep(1)
        await retire(world, 2, move=True)
    assert segments(world) == [((4, 5, 6),)]
    assert await states(world) == {(1, 2, 3): "removable"}
    switch_off(world, 1, 2, 3)
    await world.recovered()
    assert {each.position: each.data async for each in stale.scan()} == world.records
    assert (await request(world, 3, move=True)).record.status is GoalStatus.DONE
    assert "last chain" in (await request(world, 4)).reason


@scenario(chains=4, units_per_chain=2, spares=0)
async def test_units_keep_moved_entries_through_restarts_scrubs_and_further_moves(world):
    await retire(world, 3, move=True)
    assert segments(world) == [((1, 2), (5, 6), (7, 8))]
    for host in world.units:
        host.cut_power()
        host.start()
    await world.recovered()
    await retire(world, 1, 8, move=True)
    switch_off(world, 1, 2, 3, 4, 7, 8)
    await BitRot(world).scrub()
    await world.recovered()
    assert not any(host.process.core.store.damage.found for host in world.units[4:6])


@scenario(chains=2, spares=0)
async def test_unit_retains_moved_entries_through_an_outage(world):
    await retire(world, 1, move=True)
    copied = world.copied
    switch_off(world, 6)
    await world.until(lambda: world.chains[-1] == (4, 5))
    await asyncio.sleep(5)
    assert world.chains[-1] == (4, 5), "a retired unit is no spare"
    world.units[5].start()
    await world.recovered()
    assert world.copied == copied


@scenario(chains=2, spares=0, sequencer=SLOW)
async def test_move_continues_after_failures_of_the_leader_a_source_and_a_target(world):
    assert (await request(world, 1, move=True)).accepted
    await world.until(lambda: newest_state(world).rebuilt)
    for host in (world.leader, world.units[0], world.units[5]):
        host.kill()
        await asyncio.sleep(2.5)
        await world.check_records()
        host.start()
    await retire(world, 3, move=True)
    switch_off(world, 1, 2, 3)
    await world.recovered()


@scenario(chains=2, spares=1)
async def test_retired_chain_is_repaired_and_leaves_once_trimmed(world):
    await retire(world, 1)
    assert await states(world) == {(1, 2, 3): "retired"}
    switch_off(world, 2)
    await world.until(lambda: world.chains[0] == (1, 3, 7))
    world.units[1].start()
    await world.until(lambda: world.chains[0] == (1, 3, 2))
    await world.append()
    await world.check_records()
    assert segments(world)[1:] == [((4, 5, 6),)]
    await world.writer.trim(world.layout.open_segment.start)
    await world.until(lambda: len(world.layout.units) == 3)
    assert await states(world) == {(1, 2, 3): "removable"}
    assert newest_state(world).drained == (1, 2, 3)


@scenario(chains=3, units_per_chain=2, spares=0, sequencer=SLOW)
async def test_undo_during_a_move_reopens_the_chains(world):
    before = set(world.layout.open_segment.chains)
    await retire(world, 1, 3)
    await asyncio.sleep(3)
    assert (await request(world, 2, 4, move=True)).accepted
    await world.until(lambda: newest_state(world).rebuilt)
    assert (await request(world, 1, 4, undo=True)).accepted
    await world.recovered()
    assert set(world.layout.open_segment.chains) == before
    assert await states(world) == {}


@pytest.mark.rule("moved-from-own-chain")
@scenario(chains=3, units_per_chain=1, spares=0)
async def test_move_ignores_values_that_a_unit_has_outside_its_chain(world):
    world.units[0].process.core.store.put_junk(Range(1, 30), 3, world.layout.epoch)
    await retire(world, 1, move=True)
    await world.check_records()


@scenario(chains=3, units_per_chain=1, spares=0, sequencer=SLOW)
async def test_unit_indexes_its_new_stripe_before_it_serves_it(world):
    assert (await request(world, 1, move=True)).accepted
    index = world.units[1].process.core.stream_index
    await world.until(lambda: any(0 in file.offsets for file in index.files_of(range(0, 2, 2))))
    assert len(segments(world)[0]) == 3


@pytest.mark.rule("move-yields")
@scenario(chains=2, units_per_chain=1, spares=0, sequencer=SLOW, unit_journal_bytes=128 << 10)
async def test_move_is_refused_or_waits_while_space_is_missing(world):
    for _ in range(60):
        await world.append(4 * OLD_RECORD)
    disk = world.units[1].disk
    scarce = sum(map(disk.size, disk.names())) + (860 << 10)
    disk.capacity_bytes = scarce
    await asyncio.sleep(6)
    reason = (await request(world, 1, move=True)).reason
    assert re.search(r"too little for about .* About [1-9][\d.]* \w+ is missing$", reason), reason
    disk.capacity_bytes = None
    await asyncio.sleep(6)
    await retire(world, 1)
    reply = await request(world, 1, move=True)
    switch_off(world, 1)
    disk.capacity_bytes = scarce - (400 << 10)
    await asyncio.sleep(6)
    world.units[0].start()
    await asyncio.sleep(10)
    assert "unit 2 is low on disk space" in (await request(world, 1, move=True)).steps[0]
    await world.append(OLD_RECORD)
    disk.capacity_bytes = None
    await complete(world, reply)
    await world.check_records()


@pytest.mark.rule("move-yields")
@scenario(chains=2, units_per_chain=1, spares=0, unit_journal_bytes=128 << 10)
async def test_move_that_no_longer_fits_pauses_before_the_disk_is_full(world):
    for _ in range(80):
        await world.append(4 * OLD_RECORD)
    await retire(world, 1)
    reply = await request(world, 1, move=True)
    switch_off(world, 1)
    disk = world.units[1].disk
    disk.capacity_bytes = sum(map(disk.size, disk.names())) + (900 << 10)
    await asyncio.sleep(6)
    world.units[0].start()
    await asyncio.sleep(10)
    assert "unit 2 is low on disk space" in (await request(world, 1, move=True)).steps[0]
    for _ in range(5):
        await world.append(4 * OLD_RECORD)
    assert world.copied
    disk.capacity_bytes = None
    await complete(world, reply)
    await world.check_records()


@scenario(chains=2, units_per_chain=2, spares=0)
async def test_change_of_the_copies_does_not_wait_for_a_move(world, monkeypatch):
    monkeypatch.setattr(space_monitor, "lacks_room", lambda _: True)
    assert (await request(world, 1, move=True)).accepted
    fewer = new_goal(GoalKind.SET_COPIES, parameters=(1, 1))
    await complete(world, await set_goal(world.operator, fewer, 10))
    assert await states(world) == {(1, 2): "moving"}


@pytest.mark.rule("restriped-before-leaving")
@scenario(chains=3, units_per_chain=1, spares=0)
async def test_released_clients_and_tools_accept_a_move(world):
    with released_clients():
        old = await connect(world)
        await retire(world, 3, move=True)
        switch_off(world, 3)
        expected = [(position.offset, data) for position, data in world.records.items()]
        assert [(each.position.offset, each.data) async for each in old.scan()] == expected
        history = [*newest_state(world).history, world.layout]
        (departure,) = released("health.departures").departures(history, {3})
        assert not departure.abandoned
        await old.close()


@pytest.mark.parametrize(("chains", "native_share"), [(2, 0), (3, 1)])
def test_indexed_reads_equal_a_full_scan_during_and_after_a_move(chains, native_share):
    world = new_scenario(1, archive=False, kafka=False, native_share=native_share, chains=chains)
    comparison = Comparison(world)

    async def move():
        await wait_for_redundancy(world)
        world.operator, _ = world.admin()
        await world.operator.open(5)
        reply = await request(world, 1, move=True)
        while not newest_state(world).rebuilt:
            assert len(newest_state(world).active.segments[0].chains) == chains
            await asyncio.sleep(0.001)
        await comparison.compare(await world.log(), "during the move")
        await complete(world, reply)

    with index_constants(world.options):
        world.play(lambda _: comparison.run([move, comparison.crash]))


def test_retired_chain_leaves_once_its_entries_are_evicted():
    async def run(world):
        log = await world.log()
        await world.archive_on(hot_s=3600)
        positions = [await log.append(b"old") for _ in range(6)]
        world.operator, _ = world.admin()
        await world.operator.open(5)
        await retire(world, 1)
        positions.append(await log.append(b"new"))
        await world.run_archive(log)
        await asyncio.sleep(5)
        assert await states(world) == {(1, 2): "removable"}
        switch_off(world, 1, 2)
        assert [each.position async for each in (await world.log()).scan()] == positions

    new_scenario(1, archive=True, kafka=False, native_share=1, chains=2).play(run)
