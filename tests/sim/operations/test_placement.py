"""Placement repair in simulated clusters: when copies move, and when they must not."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from corfu.admin.goal_client import set_goal
from corfu.cluster.goals import Goal, GoalKind
from corfu.cluster.placement import UnitLocation
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.draw import draw_without_streams, with_machines
from corfu.tools.lab.sim.operators.operator import newest_state
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.sim.world import World
from tests.sim.harness import play
from tests.size import sized

pytestmark = [pytest.mark.sized, pytest.mark.more]

DELAY_S = 1.0


def run(scenario, machines, chains=1, **settings):
    """Run a scenario on chains of two units. `machines` has one letter for each unit."""
    options = Options(
        replicas=settings.pop("replicas", 1),
        chains=chains,
        units_per_chain=2,
        spares=len(machines) - 2 * chains,
        change_gap_s=0.2,
        sequencer=SequencerSettings(placement_delay_s=DELAY_S, **settings),
    )
    world = World(0, options)
    world.locations = {id_: UnitLocation(name) for id_, name in enumerate(machines, 1)}
    play(world, scenario(world))


async def segments_after(world, seconds):
    await asyncio.sleep(seconds)
    return [segment.chains for segment in newest_state(world).active.segments]


def moves(world):
    return sum("needed: placement repair" in line for host in world.replicas for line in host.log)


@pytest.mark.rule("placement-converges")
def test_unit_that_returns_moves_back_and_waits_longer_after_each_failure():
    async def scenario(world):
        waits = []
        for _ in range(3):
            await asyncio.sleep(2)
            world.units[1].kill()
            assert await segments_after(world, 4) == [((1, 3),)]
            world.units[1].start()
            began = world.loop.now
            while (await segments_after(world, 0.1))[-1] != ((1, 2),):
                assert world.loop.now < began + 20
            waits.append(world.loop.now - began)
            while await segments_after(world, 0.1) != [((1, 2),)]:
                assert world.loop.now < began + 20
        assert waits[2] > waits[0] + 2 * DELAY_S
        assert moves(world) == 3

    run(scenario, "aba")


@pytest.mark.rule("placement-converges")
def test_exchange_waits_for_every_replica_and_survives_a_failover():
    async def scenario(world):
        world.replicas[2].kill()
        assert await segments_after(world, 4) == [((1, 2), (3, 4))]
        world.replicas[2].start()
        while len(await segments_after(world, 0.01)) == 1:
            assert world.loop.now < 20
        world.leaders()[0].kill()
        assert await segments_after(world, 4) == [((1, 4), (3, 2))]

    run(scenario, "aabb", chains=2, replicas=3)


@pytest.mark.parametrize(("machines", "enabled"), [("aaa", True), ("aab", False)])
def test_cluster_on_one_machine_or_without_repair_keeps_its_first_epoch(machines, enabled):
    async def scenario(world):
        await asyncio.sleep(6)
        assert newest_state(world).active.epoch == 1

    run(scenario, machines, repair_placement=enabled)


@pytest.mark.rule("operator-pins-units")
def test_chain_that_an_operator_added_stays_on_one_machine():
    async def scenario(world):
        await asyncio.sleep(2)
        cluster, _ = world.admin()
        await cluster.open(5)
        assert (await set_goal(cluster, Goal(bytes(16), GoalKind.ADD_CHAIN, (3, 4)), 5)).accepted
        assert (await segments_after(world, 6))[-1] == ((1, 2), (3, 4))

    run(scenario, "abccd")


@pytest.mark.rule("move-must-fit")
def test_move_waits_until_the_spare_has_enough_space():
    async def scenario(world):
        world.units[2].disk.capacity_bytes = 100 << 20
        assert await segments_after(world, 5) == [((1, 2),)]
        assert list(world.replicas[0].process.core.placement_bytes_needed) == [3]
        world.units[2].disk.capacity_bytes = None
        assert await segments_after(world, 10) == [((1, 3),)]
        assert world.replicas[0].process.core.placement_bytes_needed == {}

    run(scenario, "aab")


@pytest.mark.rule("placement-converges")
@pytest.mark.parametrize("seed", range(sized(1, 1, 20)))
def test_simulate_with_shared_machines_converges(seed):
    options = replace(draw_without_streams(seed), chains=2, units_per_chain=2)
    assert simulate(seed, with_machines(options, seed)).problem is None
