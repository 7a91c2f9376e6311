"""Partitioned hosts are detected within a second, and packet loss alone drops no unit."""

from __future__ import annotations

import asyncio
import dataclasses

import pytest

from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from tests.size import sized, some
from tests.unit.sequencer.leader.term_harness import client, epoch, leader, run_world

TRIPS_S = (0.0014, 0.05)
"""Round-trip times within one site, and between sites."""


def between_hosts(steps, trip_s, loss=0.0, seed=1):
    """Run `steps` on three hosts at this distance, each with one replica and one unit."""
    # Slow units get a longer timeout; a hanging disk is a separate case.
    latency = DiskLatency(stall_probability=0.0)
    options = Options(chains=1, units_per_chain=3, spares=0, shared_hosts=True, latency=latency)
    world = World(seed, options)
    world.loop.events_max = 50_000_000
    world.network.settings = NetworkSettings(
        loss=loss, delay_s_min=0.45 * trip_s, delay_s_max=0.55 * trip_s
    )
    run_world(world, steps)


async def longest_pause(world, cut):
    """Append records serially while `cut` is partitioned; return the highest latency."""
    log, call = await client(world)
    loop, longest = asyncio.get_running_loop(), 0.0
    for number in range(3):
        await call(log.append(b"%d" % number))
    ends = loop.time() + 2.0
    for host in cut:
        world.network.isolate(host.address)
    while loop.time() < ends:
        began = loop.time()
        await call(log.append(b"more"))
        longest = max(longest, loop.time() - began)
    return longest


@pytest.mark.parametrize("trip_s", TRIPS_S)
@pytest.mark.parametrize("with_leader", [True, False])
@pytest.mark.more
def test_appends_pause_for_less_than_a_second_where_a_host_is_cut_off(with_leader, trip_s):
    found = []

    async def steps(world):
        leads = world.replicas.index(await leader(world))
        await asyncio.sleep(world.rng.uniform(3.0, 4.0))
        number = leads if with_leader else (leads + 1) % 3
        found.append(await longest_pause(world, (world.replicas[number], world.units[number])))

    # 19: the client asks the new leader just before it grants.
    for seed in {*range(some(20)), 19}:
        between_hosts(steps, trip_s, seed=seed)
    # Creating an epoch and learning of it takes a dozen sequential round trips.
    assert max(found) < 0.9 + 12 * trip_s, found


@pytest.mark.sized
@pytest.mark.rule("silent-host-sooner")
def test_unit_that_is_restarted_at_once_keeps_its_place():
    async def steps(world):
        await leader(world)
        await asyncio.sleep(world.rng.uniform(3.0, 4.0))
        world.units[1].kill()
        await asyncio.sleep(0.7)
        world.units[1].start()
        await asyncio.sleep(2.0)
        assert [line for line in world.events if "without the units" in line] == []

    for seed in range(some(20)):
        between_hosts(steps, TRIPS_S[0], seed=seed)


@pytest.mark.sized
def test_time_of_a_restart_is_not_taken_for_a_broken_link():
    async def steps(world):
        await leader(world)
        log, call = await client(world)
        await call(log.append(b"units that store entries ping each other often"))
        await asyncio.sleep(world.rng.uniform(0.1, 0.4))
        head, middle = world.units[:2]
        middle.kill()
        # The head hears it again a little later than the leader does.
        world.network.block([head.address], [middle.address])
        await asyncio.sleep(0.6)
        middle.start()
        await asyncio.sleep(0.7)
        world.network.heal()
        await asyncio.sleep(2.0)
        assert [line for line in world.events if "without the units" in line] == []

    for seed in range(some(20)):
        between_hosts(steps, TRIPS_S[0], seed=seed)


@pytest.mark.timeout(sized(120, 120, 900))
@pytest.mark.parametrize("trip_s", TRIPS_S)
@pytest.mark.more
def test_lost_packets_alone_make_no_epoch_and_no_election(trip_s):
    async def steps(world):
        await leader(world)
        world.network.settings = dataclasses.replace(world.network.settings, loss=0.05)
        before, seen = epoch(world), len(world.events)
        await asyncio.sleep(sized(60.0, 120.0, 3600.0))
        assert epoch(world) == before
        assert [line for line in world.events[seen:] if "leads" in line] == []

    between_hosts(steps, trip_s)


@pytest.mark.more
@pytest.mark.parametrize("trip_s", TRIPS_S)
def test_idle_hosts_exchange_little_however_far_apart_they_are(trip_s):
    async def steps(world):
        await leader(world)
        await asyncio.sleep(5.0)
        pairs = enumerate(zip(world.replicas, world.units, strict=True))
        places = {str(each.address): number for number, pair in pairs for each in pair}
        sent = []

        def trace(_at, what, text):
            source, _, target = text.rpartition(": ")[0].partition(" -> ")
            sent.append(what == "datagram" and places[source] != places[target])

        world.loop.trace = trace
        await asyncio.sleep(20.0)
        assert sum(sent) / 20.0 < 30

    between_hosts(steps, trip_s)
