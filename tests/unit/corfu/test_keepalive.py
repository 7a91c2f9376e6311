"""Greetings: whoever may answer a client unasked hears from it before a firewall forgets it."""

from __future__ import annotations

import itertools

import pytest

from corfu.layout import Segment
from corfu.link.control import FRAGMENT_PROBE
from corfu.link.keepalive import AGAIN_S, GREET_S
from corfu.types import Address, Offset, UnitId
from tests.unit.corfu.client_world import REPLICAS, FakeCluster, address_of, make_layout, run
from tests.unit.corfu.link_world import A, B, C, World

KIND_AT = 3
"""Where a frame says its kind."""

FORGOTTEN_S = 30.0
"""Linux forgets who spoke to whom after so long without an answer."""


def greeted(world: World) -> dict[Address, list[float]]:
    """Note from now on when A greets whom."""
    times: dict[Address, list[float]] = {}

    def tap(datagram: bytes, sender: Address, to: Address) -> None:
        if sender == A and datagram[KIND_AT] == FRAGMENT_PROBE:
            times.setdefault(to, []).append(world.now)

    world.tap = tap
    return times


@pytest.mark.rule("greet-through-firewalls")
def test_who_is_greeted_hears_of_it_at_once_and_never_misses_it_for_long() -> None:
    world = World(1)
    a, _, _ = world.host(A), world.host(B), world.host(C)
    times = greeted(world)
    a.link.greet((B, C), world.now)
    world.flush(a)
    assert set(times) == {B, C}
    world.run_for(100.0)
    for at in times.values():
        assert max(after - before for before, after in itertools.pairwise(at)) < FORGOTTEN_S
        # An idle program sends no more than that, and wakes up once for all.
        assert len(at) == 1 + int(100 / GREET_S)
    assert times[B] == times[C]
    assert world.longest < 200


def test_lost_greeting_is_repeated_soon_and_silent_servers_are_left_in_peace() -> None:
    world = World(2)
    a = world.host(A)
    times = greeted(world)
    a.link.greet((B,), world.now)
    world.flush(a)
    world.run_for(AGAIN_S * 1.5)
    assert times[B] == [0.0, AGAIN_S]
    world.run_for(100.0)
    assert len(times[B]) < 14
    # It is there again, and is greeted as all others are.
    world.host(B)
    world.run_for(GREET_S + 1)
    times.clear()
    world.run_for(4 * GREET_S)
    assert len(times[B]) == 4


def test_who_has_left_the_layout_is_greeted_no_more() -> None:
    world = World(3)
    a, _, _ = world.host(A), world.host(B), world.host(C)
    a.link.greet((B,), world.now)
    world.run_for(1.0)
    times = greeted(world)
    a.link.greet((C,), world.now)
    world.run_for(2 * GREET_S + 1)
    assert set(times) == {C}
    a.link.greet((), world.now)
    assert a.link.deadline is None


@pytest.mark.rule("greet-through-firewalls")
def test_client_greets_replicas_heads_and_tail_units_of_the_layout() -> None:
    async def look(cluster: FakeCluster, _: object) -> tuple[Address, ...]:
        return cluster.greeted

    chains = ((UnitId(1), UnitId(2), UnitId(3)), (UnitId(4),))
    layout = make_layout(segments=(Segment(Offset(0), None, chains),))
    assert set(run(look, FakeCluster(layout))) == {*REPLICAS, *map(address_of, (1, 3, 4))}
