"""Locations of units, and the moves that spread chains over machines and zones."""

from __future__ import annotations

import random
from itertools import permutations

import pytest

from corfu.cluster.placement import (
    Placement,
    UnitLocation,
    after_move,
    checked_name,
    improving_moves,
    location_counters,
    location_of,
    overlap_of,
)
from corfu.types import Address
from tests.size import some


def placed(*chains, spares="", pinned=()):
    """Number the units from 1. Each word is a machine; "a1" is machine a1 in zone a."""
    locations = {}

    def numbered(text):
        for word in text.split():
            locations[len(locations) + 1] = UnitLocation(word, word[0] if word[1:] else None)
            yield len(locations)

    members = tuple(tuple(numbered(each)) for each in chains)
    return Placement(members, tuple(numbered(spares)), locations, frozenset(pinned))


def best(placement):
    moves = improving_moves(placement)
    return after_move(placement.chains, moves[0]) if moves else None


@pytest.mark.parametrize(
    ("placement", "chains"),
    [
        (placed("a b b", spares="a c"), ((1, 2, 5),)),
        (placed("a b b", "a c c"), ((1, 2, 6), (4, 5, 3))),
        (placed("a b b", "a c c", spares="c b"), ((1, 2, 6), (4, 5, 8))),
        (placed("a a b", "a c d", spares="b"), ((1, 3, 6), (4, 5, 7))),
        (placed("a1 a2 b1", spares="a3 c1"), ((1, 3, 5),)),
        (placed("a1 a1 b1", spares="a2"), ((1, 3, 4),)),
        (placed("a b b", spares="c", pinned=[3]), ((1, 3, 4),)),
    ],
)
def test_best_move_spreads_the_chains(placement, chains):
    assert best(placement) == chains


@pytest.mark.parametrize(
    "placement",
    [
        placed("a a a", "a a a", spares="a"),
        placed("a a b", "a b b", spares="a b"),
        placed("a b c", "a b c", spares="d"),
        placed("a1 a1 b1", spares="a1 b1"),
        placed("a b b", spares="c", pinned=[2, 3]),
        placed("a b b", "a c c", pinned=[4, 5, 6]),
    ],
)
def test_cluster_that_cannot_do_better_has_no_move(placement):
    assert improving_moves(placement) == []


@pytest.mark.sized
@pytest.mark.rule("placement-converges")
def test_repeated_moves_reach_the_best_placement_on_machines():
    for seed in range(some(10)):
        rng = random.Random(seed)
        words = [" ".join(rng.choices("abcd", k=count)) for count in (3, 3, rng.randint(0, 1))]
        placement = placed(*words[:2], spares=words[2])
        locations = placement.locations
        while chains := best(placement):
            assert overlap_of(chains, locations) < overlap_of(placement.chains, locations)
            spares = tuple(sorted(set(locations).difference(*chains)))
            placement = Placement(chains, spares, locations)
        orders = {
            tuple(order) for order in permutations([x.machine for x in locations.values()], 6)
        }
        lowest = min(
            sum(o[a] == o[b] for a in range(6) for b in range(a // 3 * 3, a)) for o in orders
        )
        assert overlap_of(placement.chains, locations).machines == lowest, seed


def test_location_is_the_host_unless_the_unit_reports_one():
    address = Address("10.0.0.1", 9710)
    assert location_of(address, {"disk_bytes": 1}) == UnitLocation("10.0.0.1")
    counters = location_counters("eu-west_1.a", "node-7")
    assert location_of(address, counters) == UnitLocation("node-7", "eu-west_1.a")
    assert location_of(Address("0.0.0.0", 1)) == location_of(Address("127.0.0.1", 2))


@pytest.mark.parametrize("name", ["", "a b", "-a", "a\n", "z" * 254])
def test_invalid_name_is_refused(name):
    with pytest.raises(ValueError, match="invalid name"):
        checked_name(name)
