"""Maintenance and clean stops in simulated clusters: pauses, copies, expiry and failures."""

import asyncio
from dataclasses import replace

import pytest
from msgspec import structs

from corfu.admin.goal_client import set_goal
from corfu.admin.maintenance_client import (
    MaintenanceRefusedError,
    end_maintenance,
    get_maintenance,
    start_maintenance,
)
from corfu.cluster.generations import next_generation_epoch
from corfu.cluster.goals import Goal, GoalKind
from corfu.errors import LostError, UnavailableError
from corfu.messages import ChainLoss, GetRetained, Rebuild
from corfu.sequencer.leader.context import TermContext
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.chain_loss import lose_offsets
from corfu.sequencer.state.retained import final_ranges
from corfu.tools.lab.sim.checks.recovery import newest_state
from corfu.tools.lab.sim.draw import draw_without_streams, with_maintenance
from corfu.tools.lab.sim.seed import simulate
from corfu.types import SyncMode
from tests.sim.unit_outages import OLD_BYTES, OLD_RECORDS, scenario
from tests.size import sized

pytestmark = [pytest.mark.sized, pytest.mark.more]


@pytest.mark.rule("substitute-copies-nothing")
@pytest.mark.parametrize("id_", [1, 2, 3])
@scenario(change_gap_s=10.0)
async def test_clean_stop_keeps_three_copies_and_copies_only_new_entries(world, id_):
    host, before = world.units[id_ - 1], world.layout.unit(id_)
    others = tuple(each for each in (1, 2, 3) if each != id_)
    async with world.appending():
        await host.stop()
        await asyncio.sleep(2)
        assert (world.chains, world.copied) == ([others, (*others, 4)], 0)
        host.start()
        await world.until(lambda: world.chains == [(*others, id_)], 3)
    assert 0 < world.copied < 0.05 * OLD_BYTES
    assert world.layout.unit(id_) == before
    await world.recovered()


@pytest.mark.rule("detached-once-closed")
@scenario(spares=0)
async def test_return_without_a_spare_does_not_even_verify_old_entries(world):
    await world.units[0].stop()
    await world.append()
    await world.check_records()
    world.units[0].start()
    handlers, offsets = world.units[0].process.core._handlers, []
    rebuild = handlers[Rebuild]

    def record(message, *rest):
        offsets.extend(item.offset for item in message.items)
        return rebuild(message, *rest)

    handlers[Rebuild] = record
    await world.recovered()
    assert min(offsets) >= OLD_RECORDS


@scenario(keys="on", chains=2)
async def test_rolling_restart_of_machines_with_the_leader_pauses_briefly(world):
    async with world.appending():
        for first in range(3):
            hosts = world.leader, world.units[first], world.units[first + 3]
            await asyncio.gather(*(host.stop() for host in hosts))
            assert world.detached == [first + 1, first + 4]
            for host in hosts:
                host.start()
            await end_maintenance(world.operator, [first + 1, first + 4], 20)
            assert world.copied < 0.05 * OLD_BYTES
    for layout in newest_state(world).history:
        assert sum(map(len, layout.open_segment.chains)) >= 5, "the spare was not used"
    assert [each.chains for each in world.layout.segments] == [((1, 2, 3), (4, 5, 6))]
    await world.recovered()


@pytest.mark.parametrize("native_share", [0, 1])
@scenario()
async def test_client_that_was_idle_while_the_leader_stopped_pauses_briefly(world, native_share):
    world.options = replace(world.options, native_share=native_share)
    world.writer = await world.log()
    for _ in range(3):
        await world.append()
    await world.leader.stop()
    async with world.appending():
        await asyncio.sleep(0.5)


@scenario(sequencer=SequencerSettings(stop_grace_s=1))
async def test_maintenance_survives_crashes_failovers_and_the_stop_grace(world):
    await start_maintenance(world.operator, [2], 600, 5)
    for host in (world.units[1], world.leader):
        host.cut_power()
        await asyncio.sleep(3)
        host.start()
    await world.append()
    (unit,) = (await get_maintenance(world.operator, 5)).units
    assert (unit.unit, unit.may_stop, unit.responds) == (2, True, True)
    assert 590_000 < unit.left_ms < 595_000
    await end_maintenance(world.operator, [2], 20)
    # The released unit registers as a spare only after it has restarted.
    await world.until(lambda: newest_state(world).registered, 1)
    assert (world.chains, [u.id for u in newest_state(world).registered]) == ([(1, 3, 2)], [4])
    assert world.copied < 1000


@pytest.mark.parametrize("cause", ["stop grace", "window", "force", "new disk"])
@scenario(sequencer=SequencerSettings(stop_grace_s=3))
async def test_unit_that_does_not_return_is_replaced(world, cause):
    if cause != "stop grace":
        await start_maintenance(world.operator, [2], 4 if cause == "window" else 600, 5)
    await world.units[1].stop()
    with pytest.raises(UnavailableError, match="unit 2 does not answer"):
        await end_maintenance(world.operator, [2], 2)
    assert (world.detached, world.copied) == ([2], 0)
    if cause == "force":
        await end_maintenance(world.operator, [2], 20, force=True)
    elif cause == "new disk":
        world.wipe(world.units[1])
        world.units[1].start()
    await world.until(lambda: world.chains == [(1, 3, 4)])
    await world.check_records()
    assert world.copied >= OLD_BYTES


@scenario()
async def test_running_unit_returns_at_the_expiry_and_its_next_stop_is_waited_for(world):
    await start_maintenance(world.operator, [2], 1, 5)
    await world.recovered()
    await world.units[1].stop()
    await asyncio.sleep(3)
    assert (world.detached, world.copied) == ([2], 0)


@scenario(sync=SyncMode.OS)
async def test_unit_that_lost_its_page_cache_is_dropped_before_the_expiry(world):
    await start_maintenance(world.operator, [2], 600, 5)
    world.units[1].cut_power()
    world.units[1].start()
    await end_maintenance(world.operator, [2], 40)
    await world.recovered()


@scenario()
async def test_unit_that_stalls_during_its_hand_over_does_not_report_a_silent_leader(world):
    host = world.units[0]
    stop = asyncio.ensure_future(host.stop())
    await asyncio.sleep(0.02)
    host.pause()
    await asyncio.sleep(1.2)
    host.resume()
    await stop
    assert not [line for line in host.log if "no leader answers" in line]


@pytest.mark.rule("maintenance-yields")
@scenario(spares=0)
async def test_maintenance_never_takes_a_chain_below_the_minimum(world):
    for units, why in [([1, 2], "fewer than 2 copies"), ([9], "not known"), ([], "no unit")]:
        with pytest.raises(MaintenanceRefusedError, match=why):
            await start_maintenance(world.operator, units, 600, 5)
    planned = await start_maintenance(world.operator, [1], 600, 5, dry_run=True)
    assert (planned.open_chains, planned.units) == (((2, 3),), ())
    await start_maintenance(world.operator, [1], 600, 5)
    await world.units[1].stop()
    assert "without a hand-over" in world.units[1].log[-1]
    await world.append()
    assert world.chains[-1] == (3, 1)
    (unit,) = (await get_maintenance(world.operator, 5)).units
    assert not unit.may_stop


@pytest.mark.rule("maintenance-yields")
@scenario(units_per_chain=2, sequencer=SequencerSettings(stop_grace_s=3))
async def test_stopped_unit_with_the_last_copy_outlasts_its_expiry(world):
    await world.units[0].stop()
    await world.append()
    world.units[1].kill()
    await asyncio.sleep(6)
    world.units[0].start()
    await world.recovered()


@scenario(spares=2)
async def test_failure_during_a_maintenance_is_rebuilt_on_one_spare(world):
    await world.units[0].stop()
    world.units[1].kill()
    await world.until(lambda: world.chains[0] == (3, 4))
    world.units[0].start()
    await world.recovered()
    assert world.chains == [(3, 4, 1)]
    assert world.copied < 1.5 * OLD_BYTES


@scenario()
async def test_stopped_unit_blocks_no_trim_and_cannot_be_drained(world):
    await world.units[2].stop()
    await world.writer.trim(10, timeout=2)
    reply = await set_goal(world.operator, Goal(bytes(16), GoalKind.DRAIN_UNIT, (3,)), 5)
    assert "in maintenance" in reply.reason
    world.units[2].start()
    await world.until(lambda: not world.detached)
    assert world.units[2].process.core.store.unit_state.trim_mark == 10


@pytest.mark.parametrize("with_replicas", [False, True])
@scenario()
async def test_stop_of_all_units_at_once_is_prompt_and_copies_nothing(world, with_replicas):
    async with asyncio.timeout(2):
        await asyncio.gather(*(h.stop() for h in (world.hosts if with_replicas else world.units)))
    world.start()
    await world.recovered()
    assert world.copied == 0


@scenario()
async def test_next_leader_completes_a_hand_over_that_crashes_interrupted(world):
    stopping = asyncio.ensure_future(world.units[0].stop())
    await world.until(lambda: world.chains == [(1, 2, 3), (2, 3, 4)])
    world.leader.kill()
    world.units[0].kill()
    world.units[0].start()
    await stopping
    await world.until(lambda: world.chains == [(2, 3, 1)])
    assert world.copied == 0


@pytest.mark.parametrize("seed", range(sized(1, 2, 40)))
def test_simulate_with_planned_work_breaks_no_rule(seed):
    assert simulate(seed, with_maintenance(draw_without_streams(seed), seed)).problem is None


@pytest.mark.rule("detached-once-closed")
@scenario()
async def test_disaster_recovery_voids_what_a_detached_unit_is_known_to_hold(world):
    await world.units[0].stop()
    state, layout = newest_state(world), world.layout
    assert final_ranges(state, layout.unit(1))
    forced = structs.replace(layout, epoch=next_generation_epoch(layout.epoch))
    assert not final_ranges(structs.replace(state, active=forced), layout.unit(1))
    loss = ChainLoss(epoch=layout.epoch, runs=(), resuming=(1, 2, 3, 4), serving=())
    assert not final_ranges(lose_offsets(state, loss)[0], layout.unit(1))


@scenario()
async def test_unit_that_stopped_without_a_hand_over_starts_none_when_a_spare_returns(world):
    for host in reversed(world.units[1:]):
        await host.stop()
    world.units[3].start()
    await asyncio.sleep(0.4)
    world.start()
    await world.recovered()
    assert sum("hand over for maintenance" in line for line in world.leader.log) == 1


@pytest.mark.rule("eviction-cannot-cascade")
@scenario()
async def test_unit_that_stalls_during_the_restart_of_another_is_not_dropped(world):
    returning, stalling = world.units[:2]
    await returning.stop()
    returning.start()
    await world.until(lambda: not world.detached)
    epoch = world.layout.epoch
    stalling.pause()
    await asyncio.sleep(3)
    assert world.layout.epoch == epoch
    stalling.kill()
    await world.until(lambda: all(2 not in chain for chain in world.chains[-1:]), 3)


async def damage_record(hosts, data):
    """Change a byte of a record while each unit is down, so that it cannot use its cache."""
    for host in hosts:
        host.cut_power()
        for name, content in host.disk.copy().files.items():
            if data in content:
                host.disk.flip(name, content.index(data), 0)
        host.start()
    await asyncio.sleep(3)


@pytest.mark.rule("lost-awaits-holders")
@pytest.mark.parametrize("holder", ["running", "stopped", "damaged too", "never returns"])
@pytest.mark.parametrize("copies", [2, 3])
def test_entry_is_not_lost_while_a_unit_in_maintenance_may_have_it(copies, holder):
    @scenario(units_per_chain=copies)
    async def run(world):
        await world.append(data := b"the damaged record")
        (position,) = [at for at, each in world.records.items() if each == data]
        await world.append()
        first, *others = world.units[:copies]
        await start_maintenance(world.operator, [1], 60, 5)
        if holder == "damaged too":
            await damage_record([first], data)
        elif holder != "running":
            await first.stop()
        await damage_record(others, data)
        reader = await world.log()
        with pytest.raises(UnavailableError):
            await reader.read(position, timeout=15)
        await world.append()
        if holder == "stopped":
            first.start()
        if holder == "never returns":
            await asyncio.sleep(60)
            await set_goal(world.operator, Goal(bytes(16), GoalKind.DRAIN_UNIT, (1,)), 5)
        else:
            await end_maintenance(world.operator, [1], 30)
        if holder in ("running", "stopped"):
            await world.recovered()
        else:
            with pytest.raises(LostError):
                await reader.read(position, timeout=30)

    run()


@pytest.mark.rule("lost-awaits-holders")
@pytest.mark.parametrize("holder", ["returns", "damaged too", "wiped", "drained"])
@pytest.mark.parametrize(("copies", "spares"), [(2, 1), (3, 0)])
def test_entry_is_not_lost_while_a_failed_unit_may_have_it(copies, spares, holder):
    @scenario(units_per_chain=copies, spares=spares)
    async def run(world):
        await world.append(data := b"the damaged record")
        (position,) = [at for at, each in world.records.items() if each == data]
        await asyncio.sleep(3)
        failed, *remaining = world.units[:copies]
        failed.kill()
        await world.until(lambda: all(1 not in chain for chain in world.chains))
        await damage_record(remaining, data)
        reader = await world.log()
        with pytest.raises(UnavailableError):
            await reader.read(position, timeout=30)
        if holder == "damaged too":
            await damage_record([failed], data)
        elif holder == "drained":
            await set_goal(world.operator, Goal(bytes(16), GoalKind.DRAIN_UNIT, (1,)), 5)
        else:
            if holder == "wiped":
                world.wipe(failed)
            failed.start()
        if holder == "returns":
            await world.recovered()
        else:
            with pytest.raises(LostError):
                await reader.read(position, timeout=30)

    run()


@pytest.mark.rule("lost-awaits-holders")
@pytest.mark.parametrize("fault", ["crashes again", "requests are lost"])
@pytest.mark.parametrize(("copies", "spares"), [(2, 1), (3, 0)])
def test_entry_is_not_lost_if_its_holder_does_not_answer_after_its_return(
    copies, spares, fault, monkeypatch
):
    @scenario(units_per_chain=copies, spares=spares)
    async def run(world):
        await world.append(data := b"the damaged record")
        await asyncio.sleep(3)
        failed, *remaining = world.units[:copies]
        failed.kill()
        await world.until(lambda: all(1 not in chain for chain in world.chains))
        await damage_record(remaining, data)
        ask, asked = TermContext.ask, []

        async def faulty(self, to, message, timeout_s):
            if isinstance(message, GetRetained) and to == failed.address:
                asked.append(message)
                if fault == "requests are lost":
                    return await asyncio.sleep(timeout_s)
                if failed.running:
                    failed.kill()
            return await ask(self, to, message, timeout_s)

        with monkeypatch.context() as patch:
            patch.setattr(TermContext, "ask", faulty)
            failed.start()
            await asyncio.sleep(20)
        assert asked
        assert not newest_state(world).lost
        if not failed.running:
            failed.start()
        await world.recovered(60)

    run()
