"""Servers that come back with their folders at other addresses are found there."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from corfu.cluster.layout import Replica, Unit
from corfu.sequencer.address_updater import AddressUpdater
from corfu.sequencer.process import ReplicaProcess
from corfu.sequencer.state.membership import is_listed
from corfu.sequencer.state.model import MoveReplica, changes_membership, encode
from corfu.sequencer.units.tracker import UnitLocator
from corfu.tools.lab.sim.machine.disk_worker import SimDiskWorker
from corfu.tools.lab.sim.machine.network import SimDatagrams
from corfu.tools.lab.sim.world import Host, World
from corfu.types import Address, Incarnation, ReplicaId, UnitId
from tests.unit.sequencer.leader.term_harness import client, core, granting, in_world, leader, until
from tests.unit.sequencer.state.states import bad, fresh, good
from tests.unit.storage_units.process_bench import WildcardSocket

OLD, NEW = Address("10.0.0.1", 9710), Address("10.0.0.99", 9710)
UNIT = Unit(UnitId(1), Incarnation(b"i" * 16), OLD)
MOVED = replace(UNIT, address=NEW)


def move(world: World, *hosts: Host) -> list[Address]:
    """Restart machines at new addresses, and return those."""
    for host in hosts:
        host.kill()
    for host in hosts:
        host.address = Address(host.address.host.replace("10.0.", "10.9."), host.address.port)
        host.start()
    return [host.address for host in hosts]


def known_places(world: World) -> set[Address]:
    """Return the addresses that the granting leader reports to clients."""
    host = granting(world)
    layout = None if host is None else core(host).state.activated
    if layout is None:
        return set()
    return {each.address for each in layout.replicas} | {each.address for each in layout.units}


@pytest.mark.parametrize("units", [1, 2])
def test_chain_whose_units_have_all_moved_serves_again(units: int) -> None:
    async def steps(world: World) -> None:
        log, call = await client(world)
        first = await call(log.append(b"before"))
        places = move(world, *world.units[:units])
        await call(log.append(b"after", timeout=30))
        assert (await call(log.read(first))).data == b"before"
        assert known_places(world) >= {*places}

    in_world(steps, units_per_chain=units)


@pytest.mark.more
@pytest.mark.parametrize("which", ["leader", "follower", "majority"])
def test_replicas_that_have_moved_are_found_by_all(which: str) -> None:
    async def steps(world: World) -> None:
        log, call = await client(world)
        await call(log.append(b"before"))
        first = await leader(world)
        others = [host for host in world.replicas if host is not first]
        moving = {"leader": [first], "follower": others[:1], "majority": [first, others[0]]}[which]
        places = move(world, *moving)
        await call(log.append(b"after", timeout=30))
        await until(lambda: known_places(world) >= {*places}, 30)
        # Each of them counts: without the one that stayed there is still a majority.
        if which == "majority":
            # A client learns them from any replica that it still reaches.
            await call(log.append(b"between", timeout=30))
            others[1].kill()
            await call(log.append(b"more", timeout=30))

    in_world(steps)


async def test_moved_leader_hands_over_again_when_it_leads_again() -> None:
    """An interim leader may have moved too, and have handed over before verifying the move."""
    listed = [
        Replica(ReplicaId(n), Incarnation(bytes([n]) * 16), Address("10.0.0.1", n))
        for n in (1, 2, 3)
    ]
    core = SimpleNamespace(
        identity=SimpleNamespace(replica=listed[0].id, incarnation=listed[0].incarnation),
        state=SimpleNamespace(replicas=listed, replica=lambda _: listed[0]),
        leads=True,
        ballot=1,
        hand_over=lambda _: core.ballot,
    )
    handed_over = []

    async def sleep(seconds: float) -> None:
        if len(handed_over) == 2:
            listed[0] = replace(listed[0], address=NEW)
        if seconds < 1:
            core.ballot = 2

    driver = SimpleNamespace(run=handed_over.append, now=lambda: 0.0, sleep=sleep)
    reported = {"advertise": None, "sequencers": (), "source_towards": None, "log": print}
    await AddressUpdater(core, driver, bound=NEW, **reported).announce()
    assert handed_over == [1, 2]


@pytest.mark.more
@pytest.mark.parametrize("moving", [1, 3])
def test_replicas_that_listen_everywhere_are_found_where_they_have_moved(
    monkeypatch: pytest.MonkeyPatch, moving: int
) -> None:
    """At 0.0.0.0 a replica does not know its own address, only where it is listed."""
    build = World._build_replica

    def build_everywhere(
        world: World, host: Host, datagrams: SimDatagrams, worker: SimDiskWorker
    ) -> ReplicaProcess:
        process = build(world, host, datagrams, worker)
        process._datagrams = WildcardSocket(datagrams)
        process._source_towards = lambda _: host.address.host
        process._sequencers = tuple(each.address for each in world.replicas)
        return process

    monkeypatch.setattr(World, "_build_replica", build_everywhere)

    async def steps(world: World) -> None:
        log, call = await client(world)
        await call(log.append(b"before"))
        places = move(world, *world.replicas[:moving])
        await until(lambda: known_places(world) >= {*places}, 60)

    in_world(steps)


def test_silent_unit_is_probed_at_its_claimed_address() -> None:
    places = UnitLocator()
    assert not places.record_claim(MOVED, UNIT, NEW, 1.0)
    assert places.probe_address(UNIT) == OLD
    places.record_miss(UNIT)
    assert places.probe_address(UNIT) == NEW
    places.record_reply(UNIT, 2.0)
    # The move is accepted only when the old address is silent as well.
    assert (places.locate(UNIT), places.probe_address(UNIT)) == (UNIT, OLD)
    places.record_miss(UNIT)
    assert (places.locate(UNIT), places.probe_address(UNIT)) == (MOVED, NEW)


def test_unit_that_answers_where_it_was_stays_there() -> None:
    places = UnitLocator()
    places.record_claim(MOVED, UNIT, NEW, 1.0)
    places.record_reply(UNIT, 0.5)
    assert not places.record_claim(MOVED, UNIT, NEW, 2.0), "it was asked before it said so"
    places.record_reply(UNIT, 1.5)
    assert places.record_claim(MOVED, UNIT, NEW, 2.0)
    # It restarts and replies at both addresses, but others cannot reach its private NAT address.
    places.record_miss(UNIT)
    places.record_reply(UNIT, 3.0)
    places.record_reply(UNIT, 3.5)
    assert places.locate(UNIT) == UNIT


def test_name_that_resolves_to_the_known_address_is_not_a_move() -> None:
    named = replace(UNIT, address=Address("unit-1.example", 9710))
    places = UnitLocator()
    assert not places.record_claim(named, UNIT, OLD, 1.0)
    places.record_miss(UNIT)
    assert places.probe_address(UNIT) == OLD


def test_unit_moves_only_to_the_address_at_which_it_replied() -> None:
    named = replace(UNIT, address=Address("unit-1.example", 9710))
    places, records = UnitLocator(), {named.address: NEW}
    places.resolve = records.get
    places.record_claim(named, UNIT, NEW, 1.0)
    places.record_miss(UNIT)
    places.record_reply(UNIT, 2.0)
    # Another name server still has the old record.
    records[named.address] = OLD
    places.record_miss(UNIT)
    assert places.locate(UNIT) == MOVED


def test_newer_layout_supersedes_a_known_move() -> None:
    places = UnitLocator()
    places.retain([UNIT])
    places.record_claim(MOVED, UNIT, NEW, 1.0)
    places.record_miss(UNIT)
    places.record_reply(UNIT, 2.0)
    places.record_miss(UNIT)
    places.retain([UNIT])
    assert places.locate(UNIT) == MOVED
    places.retain([MOVED])
    assert places.locate(UNIT) == UNIT


def test_loopback_address_of_a_name_is_replaced_although_the_unit_replies_there() -> None:
    named = replace(UNIT, address=Address("node1", 9710))
    listed = replace(UNIT, address=Address("127.0.1.1", 9710))
    places = UnitLocator()
    places.resolve = {named.address: NEW}.get
    places.record_claim(named, listed, NEW, 1.0)
    places.record_reply(listed, 2.0)
    assert (places.locate(listed), places.probe_address(listed)) == (listed, NEW)
    places.record_reply(listed, 3.0)
    assert places.locate(listed) == MOVED


def test_moved_replica_keeps_its_id_and_cannot_take_a_used_address() -> None:
    state = fresh()
    one, two = state.replicas[:2]
    moved = good(state, MoveReplica(one.id, one.incarnation, NEW))
    assert moved.replicas == (replace(one, address=NEW), *state.replicas[1:])
    assert good(moved, MoveReplica(one.id, one.incarnation, NEW)) == moved
    bad(state, MoveReplica(one.id, one.incarnation, two.address), "another member is at")
    bad(state, MoveReplica(one.id, two.incarnation, NEW), "another incarnation")
    assert changes_membership(encode(MoveReplica(one.id, one.incarnation, NEW)))
    # A replacement goal that named its old address stays reached.
    assert is_listed(moved.replicas, one)
