"""The fault plan drawn from a seed."""

from __future__ import annotations

from itertools import islice

from corfu.tools.lab.nemesis.plan import (
    ABSENCE_S,
    ARCHIVER_KINDS,
    DOWN_S,
    FROZEN_S,
    GATEWAY_KINDS,
    MAINTENANCE_KINDS,
    STOP_S,
    Cycle,
    FaultKind,
    draw_cycles,
    survivable_kinds,
)


def _plan(seed, count, kinds=tuple(FaultKind)):
    return list(islice(draw_cycles(seed, kinds), count))


def test_draw_cycles_of_one_seed_is_always_the_same() -> None:
    assert _plan(7, 60) == _plan(7, 60) != _plan(8, 60)


def test_draw_cycles_without_gateways_and_archive_gives_the_plan_of_earlier_versions() -> None:
    kinds = survivable_kinds(tuple(FaultKind), sequencers=3, replicas=3, spares=2, members=3)
    assert _plan(7, 60, kinds)[-1] == Cycle(
        60, FaultKind.KILL_CLUSTER, 0.3, 0.41119101660259016, overlap=False
    )


def test_draw_cycles_makes_every_kind_before_any_comes_again() -> None:
    cycles = _plan(3, 2 * len(FaultKind))
    for half in (cycles[: len(tuple(FaultKind))], cycles[len(tuple(FaultKind)) :]):
        assert {cycle.kind for cycle in half} == set(FaultKind)
    assert [cycle.number for cycle in cycles] == list(range(1, len(cycles) + 1))


def test_draw_cycles_keeps_the_durations_of_each_kind() -> None:
    for cycle in _plan(5, 200):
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
    overlapping = [cycle.overlap for cycle in _plan(1, 200)]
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
        *GATEWAY_KINDS,
        *ARCHIVER_KINDS,
        *MAINTENANCE_KINDS,
    }
    assert survivable_kinds(
        tuple(FaultKind),
        sequencers=3,
        replicas=3,
        spares=2,
        chains=2,
        members=3,
        bank_clients=1,
        gateways=True,
        archive=True,
        maintenance=True,
    ) == tuple(FaultKind)
