"""The fault plan drawn from a seed."""

from __future__ import annotations

from corfu.tools.lab.nemesis.plan import (
    ABSENCE_S,
    DOWN_S,
    FROZEN_S,
    STOP_S,
    FaultKind,
    draw_cycles,
    survivable_kinds,
)


def test_draw_cycles_of_one_seed_is_always_the_same() -> None:
    assert draw_cycles(7, 60, tuple(FaultKind)) == draw_cycles(7, 60, tuple(FaultKind))
    assert draw_cycles(7, 60, tuple(FaultKind)) != draw_cycles(8, 60, tuple(FaultKind))


def test_draw_cycles_of_fewer_is_the_beginning_of_more() -> None:
    """This lets a failure be reproduced with fewer cycles."""
    assert draw_cycles(7, 30, tuple(FaultKind))[:10] == draw_cycles(7, 10, tuple(FaultKind))


def test_draw_cycles_makes_every_kind_before_any_comes_again() -> None:
    cycles = draw_cycles(3, 2 * len(tuple(FaultKind)), tuple(FaultKind))
    for half in (cycles[: len(tuple(FaultKind))], cycles[len(tuple(FaultKind)) :]):
        assert {cycle.kind for cycle in half} == set(FaultKind)
    assert [cycle.number for cycle in cycles] == list(range(1, len(cycles) + 1))


def test_draw_cycles_keeps_the_durations_of_each_kind() -> None:
    for cycle in draw_cycles(5, 200, tuple(FaultKind)):
        low, high = DOWN_S
        if cycle.kind is FaultKind.LONG_ABSENCE:
            low, high = ABSENCE_S
        elif cycle.kind is FaultKind.STOP_MEMBER:
            low, high = FROZEN_S
        elif cycle.kind.startswith("stop-") or cycle.kind is FaultKind.READER_STORM:
            low, high = STOP_S
        assert low <= cycle.seconds <= high
        assert 0 <= cycle.draw < 1


def test_draw_cycles_overlaps_a_part_of_the_cycles() -> None:
    overlapping = [cycle.overlap for cycle in draw_cycles(1, 200, tuple(FaultKind))]
    assert 30 <= sum(overlapping) <= 90


def test_survivable_kinds_omits_what_a_small_cluster_cannot_survive() -> None:
    small = survivable_kinds(tuple(FaultKind), sequencers=1, replicas=1, spares=0)
    assert set(small) == {
        FaultKind.KILL_LEADER,
        FaultKind.KILL_CLUSTER,
        FaultKind.RESTART_REPLICA,
        FaultKind.RESTART_UNIT,
        FaultKind.READER_STORM,
    }
    pairs = survivable_kinds(tuple(FaultKind), sequencers=3, replicas=2, spares=1, members=1)
    assert set(FaultKind) - set(pairs) == {
        FaultKind.KILL_MIDDLE,
        FaultKind.STOP_MIDDLE,
        FaultKind.KILL_TWO,
        FaultKind.KILL_CLIENT,
        FaultKind.STOP_CLIENT,
    }
    assert survivable_kinds(
        tuple(FaultKind), sequencers=3, replicas=3, spares=2, members=3, bank_clients=1
    ) == tuple(FaultKind)
