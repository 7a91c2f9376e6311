"""Selection of the processes that a fault may hit."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from corfu.cluster.layout import Layout, Leader, Replica, Segment, Unit
from corfu.health.checks import assess
from corfu.messages import ReplicaRole, StatusIs, UnitStatus
from corfu.tools.lab.nemesis.plan import FaultKind, survivable_kinds
from corfu.tools.lab.nemesis.victims import (
    ClusterSnapshot,
    can_fail,
    conflicts,
    healthy_units,
    missing_redundancy,
    victims,
)
from corfu.types import (
    NO_INCARNATION,
    Address,
    Ballot,
    ClusterId,
    Epoch,
    Incarnation,
    Offset,
    Range,
    ReplicaId,
    RequestId,
    Slot,
    SyncMode,
    UnitId,
)

BALLOT = Ballot(1, ReplicaId(1))
REPLICAS = tuple(
    Replica(ReplicaId(i), NO_INCARNATION, Address("127.0.0.1", 9000 + i)) for i in (1, 2, 3)
)
ASKED = tuple(replica.address for replica in REPLICAS)
CHAINS = ((UnitId(1), UnitId(2), UnitId(3)), (UnitId(4), UnitId(5), UnitId(6)))
SPARES = (UnitId(7), UnitId(8))
SHAPE = {"units": 8, "chains": 2, "replicas": 3}


def _unit(number: int) -> Unit:
    return Unit(UnitId(number), NO_INCARNATION, Address("127.0.0.1", 9100 + number))


LAYOUT = Layout(
    ClusterId(bytes(8)),
    Epoch(4),
    Offset(100),
    Leader(ReplicaId(1), BALLOT),
    REPLICAS,
    tuple(_unit(number) for number in range(1, 7)),
    SyncMode.ALWAYS,
    2,
    (Segment(Offset(0), None, CHAINS),),
)


def _status(number: int) -> UnitStatus:
    unit = _unit(number)
    return UnitStatus(
        unit.id,
        unit.incarnation,
        unit.address,
        heard_ms=10,
        epoch=LAYOUT.epoch if number <= 6 else Epoch(0),
        restarted=False,
        doubt=False,
        frozen=False,
        local_tail=Offset(100),
        free_bytes=10**9,
        sync=SyncMode.ALWAYS,
    )


STATUS = StatusIs(
    request=RequestId(NO_INCARNATION, 1),
    replica=ReplicaId(1),
    incarnation=NO_INCARNATION,
    role=ReplicaRole.LEADS,
    votes=True,
    granting=True,
    ballot=BALLOT,
    leader=ReplicaId(1),
    leader_heard_ms=0,
    chosen_until=Slot(9),
    applied=Slot(9),
    snapshot=Slot(0),
    layout=LAYOUT,
    pending_epoch=None,
    tail=Offset(120),
    reserved_until=Offset(400),
    closed_until=Offset(100),
    trim_mark=Offset(0),
    lost=(),
    units=tuple(_status(number) for number in range(1, 9)),
    gone=(),
    replicas=(),
    wanted_chains=2,
    wanted_replicas=3,
    rebuilds=(),
    goals=(),
    drained=(),
)


def _snapshot(
    status: StatusIs = STATUS,
    *,
    answering: tuple[int, ...] = (1, 2, 3),
    recently_hit: frozenset[UnitId] = frozenset(),
) -> ClusterSnapshot:
    answers = [
        replace(status, replica=ReplicaId(number), granting=number == 1 and status.granting)
        for number in answering
    ]
    health = assess(ASKED, answers)
    return ClusterSnapshot(
        health, recently_hit, not recently_hit and missing_redundancy(health, **SHAPE) is None
    )


def _with_unit(number: int, **changes: object) -> StatusIs:
    units = tuple(
        replace(unit, **changes) if unit.unit == number else unit for unit in STATUS.units
    )
    return replace(STATUS, units=units)


def _with_chains(*segments: Segment) -> StatusIs:
    return replace(STATUS, layout=replace(LAYOUT, segments=segments))


KINDS = survivable_kinds(tuple(FaultKind), sequencers=3, replicas=3, spares=2)


@pytest.mark.parametrize("kind", KINDS)
def test_victims_of_a_whole_cluster_are_found_for_every_kind(kind: FaultKind) -> None:
    assert victims(kind, _snapshot()) != ()
    assert victims(kind, _snapshot()) == victims(kind, _snapshot())


def test_resizing_waits_for_full_redundancy():
    assert [e.units for e in victims(FaultKind.RETIRE_CHAIN, _snapshot())] == [(1, 2, 3), (4, 5, 6)]
    for kind in (FaultKind.RETIRE_CHAIN, FaultKind.CHANGE_COPIES):
        assert victims(kind, _snapshot(recently_hit=frozenset({1}))) == ()


def test_victims_stand_where_the_kind_says() -> None:
    now = _snapshot()
    assert [each.units for each in victims(FaultKind.KILL_HEAD, now)] == [(1,), (4,)]
    assert [each.units for each in victims(FaultKind.STOP_MIDDLE, now)] == [(2,), (5,)]
    assert [each.units for each in victims(FaultKind.KILL_TAIL, now)] == [(3,), (6,)]
    assert [each.spare for each in victims(FaultKind.KILL_SPARE, now)] == [7, 8]
    assert [each.replica for each in victims(FaultKind.KILL_LEADER, now)] == [1]
    assert [each.replica for each in victims(FaultKind.STOP_REPLICA, now)] == [2, 3]
    assert [each.replica for each in victims(FaultKind.RESTART_REPLICA, now)] == [1, 2, 3]
    assert all(each.replica == 1 for each in victims(FaultKind.LEADER_AND_UNIT, now))


@pytest.mark.parametrize("kind", KINDS)
def test_victims_without_a_leader_or_in_a_change_of_epoch_are_none(kind: FaultKind) -> None:
    assert victims(kind, _snapshot(replace(STATUS, granting=False))) == ()
    assert victims(kind, _snapshot(replace(STATUS, pending_epoch=Epoch(5)))) == ()


def test_victims_among_replicas_leave_a_majority() -> None:
    now = _snapshot(answering=(1, 2))
    for kind in (
        FaultKind.KILL_LEADER,
        FaultKind.STOP_REPLICA,
        FaultKind.LEADER_AND_UNIT,
        FaultKind.WIPE_TWICE,
    ):
        assert victims(kind, now) == ()
    assert victims(FaultKind.KILL_HEAD, now) != ()


def test_victim_of_the_whole_cluster_wants_full_redundancy() -> None:
    assert victims(FaultKind.KILL_CLUSTER, _snapshot(answering=(1, 2))) == ()
    short = _with_chains(Segment(Offset(0), None, (CHAINS[0], CHAINS[1][:2])))
    assert victims(FaultKind.KILL_CLUSTER, _snapshot(short)) == ()


@pytest.mark.parametrize(
    "problem",
    [
        {"heard_ms": None},
        {"heard_ms": 5000},
        {"epoch": Epoch(3)},
        {"restarted": True},
        {"doubt": True},
        {"incarnation": Incarnation(b"x" * 16)},
    ],
    ids=lambda problem: next(iter(problem)),
)
def test_units_beside_one_that_does_not_serve_are_left_alone(problem: dict[str, object]) -> None:
    """Even a third unit is spared: it may be needed to resolve the unhealthy unit's doubt."""
    now = _snapshot(_with_unit(2, **problem))
    assert healthy_units(now) == {1, 3, 4, 5, 6}
    assert not can_fail(frozenset({UnitId(1)}), now)
    assert not can_fail(frozenset({UnitId(3)}), now)
    assert can_fail(frozenset({UnitId(4)}), now)
    # The unhealthy unit itself may be hit again, because the others are healthy.
    assert can_fail(frozenset({UnitId(2)}), now)


def test_units_touched_lately_do_not_count_whatever_the_cluster_says() -> None:
    now = _snapshot(recently_hit=frozenset({UnitId(5)}))
    assert not can_fail(frozenset({UnitId(4)}), now)
    assert can_fail(frozenset({UnitId(1)}), now)


def test_all_units_of_a_chain_never_go_together() -> None:
    now = _snapshot()
    assert can_fail(frozenset({UnitId(1), UnitId(2)}), now)
    assert not can_fail(frozenset(CHAINS[0]), now)
    pair = _with_chains(Segment(Offset(0), None, ((UnitId(1), UnitId(2)), CHAINS[1])))
    assert not can_fail(frozenset({UnitId(1), UnitId(2)}), _snapshot(pair))


def test_old_entries_keep_their_last_unit() -> None:
    """Only unit 1 has the entries below 50. The others are still being rebuilt."""
    old = _with_chains(
        Segment(Offset(0), Offset(50), ((UnitId(1),), CHAINS[1])),
        Segment(Offset(50), None, CHAINS),
    )
    now = _snapshot(old)
    assert not can_fail(frozenset({UnitId(1)}), now)
    assert can_fail(frozenset({UnitId(2)}), now)
    assert [each.units for each in victims(FaultKind.KILL_HEAD, now)] == [(4,)]


def test_missing_redundancy_is_none_for_a_healthy_cluster() -> None:
    assert missing_redundancy(_snapshot().health, **SHAPE) is None


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (_with_unit(8, heard_ms=5000), "silent"),
        (
            _with_chains(
                Segment(Offset(0), Offset(9), (CHAINS[0][:2], CHAINS[1])),
                Segment(Offset(9), None, CHAINS),
            ),
            "entries from 0",
        ),
        (replace(STATUS, units=STATUS.units[:-1]), "units 8"),
        (replace(STATUS, units=(*STATUS.units, _status(7))), "unit 7 is known twice"),
        (replace(STATUS, wanted_chains=1, wanted_replicas=3), "only 1 chains"),
    ],
)
def test_missing_redundancy_describes_the_problem(status: StatusIs, expected: str) -> None:
    if "only" in expected:
        layout = replace(LAYOUT, segments=(Segment(Offset(0), None, CHAINS[:1]),))
        status = replace(status, layout=replace(layout, units=layout.chain_units(Offset(0))))
    text = missing_redundancy(_snapshot(status).health, **SHAPE)
    assert text is not None
    assert expected in text


def test_conflicts_are_what_no_fault_explains() -> None:
    assert conflicts(_snapshot().health) == []
    lost = replace(_with_unit(2, frozen=True), lost=(Range(Offset(3), Offset(5)),))
    assert conflicts(_snapshot(lost).health) == ["unit 2 saw a conflict", "lost: [3, 5)"]
