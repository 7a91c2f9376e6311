"""Test helpers: builds replicated states by applying commands."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.cluster.goals import Goal, GoalKind
from corfu.cluster.layout import Layout, Leader, Unit
from corfu.sequencer.state.machine import apply
from corfu.sequencer.state.model import (
    ActivateLayout,
    AddGoal,
    ApplyResult,
    Command,
    EndGoal,
    ProposeLayout,
    ReplicaState,
    SealedUnit,
    first_state,
)
from corfu.types import Address, Ballot, GoalId, Offset, ReplicaId, UnitId
from tests.unit.sequencer.replica_bench import bootstrap, incarnation

LEADER = Leader(ReplicaId(1), Ballot(4, ReplicaId(1)))


def fresh(chains: tuple[tuple[int, ...], ...] = ((1, 2, 3), (4, 5, 6))) -> ReplicaState:
    return first_state(bootstrap(chains=chains).layout())


def unit(number: int) -> Unit:
    return Unit(UnitId(number), incarnation(100 + number), Address(f"10.0.2.{number}", 9800))


def proposal(state: ReplicaState, **changes: object) -> ProposeLayout:
    command = ProposeLayout(
        based_on=state.active.epoch,
        last_epoch=state.last_epoch,
        leader=LEADER,
        units=state.active.units,
        chains_below=tuple(segment.chains for segment in state.active.segments),
        open_chains=state.active.open_segment.chains,
        abandoned=(),
        conflicted=(),
    )
    return replace(command, **changes)


def good(state: ReplicaState, command: Command) -> ReplicaState:
    after, outcome = apply(state, command)
    assert outcome == ApplyResult(accepted=True), outcome.reason
    return after


def bad(state: ReplicaState, command: Command, reason: str) -> None:
    after, outcome = apply(state, command)
    assert not outcome.accepted
    assert reason in outcome.reason
    assert after is state


def sealing(layout: Layout) -> tuple[SealedUnit, ...]:
    return tuple(SealedUnit(each.id, each.incarnation) for each in layout.units)


def activated(
    state: ReplicaState, command: ProposeLayout | None = None, window: int = 100
) -> ReplicaState:
    state = good(state, command if command is not None else proposal(state))
    assert state.intent is not None
    layout = state.intent.layout
    end = layout.first_offset + (window if layout.open_segment.chains else 0)
    return good(state, ActivateLayout(layout.epoch, sealing(layout), Offset(end)))


def chains(*members: tuple[int, ...]) -> tuple[tuple[UnitId, ...], ...]:
    return tuple(tuple(UnitId(id_) for id_ in chain) for chain in members)


def goal(number: int, kind: GoalKind, *units: int) -> Goal:
    return Goal(GoalId(number.to_bytes(16)), kind, tuple(UnitId(id_) for id_ in units))


def stated(state: ReplicaState, number: int, kind: GoalKind, *units: int) -> ReplicaState:
    return good(state, AddGoal(goal(number, kind, *units)))


def ended(number: int, *, done: bool) -> EndGoal:
    return EndGoal(GoalId(number.to_bytes(16)), done, "why")
