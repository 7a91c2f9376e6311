"""Model of a move that restripes a segment from three chains to two, on the real state machine.

Unit 1 is retired. The last offset is still being written, and unit 3 has a value at offset 0 that
lost in a chain that it once left. The leader may propose the new chains at any time. Units install
layouts one by one, and each serves clients with the layout that it has.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from corfu.cluster.goals import GoalKind, GoalRecord, GoalStatus
from corfu.cluster.layout import Segment
from corfu.sequencer.state import machine, restriping
from corfu.sequencer.state.model import (
    ActivateLayout,
    CloseUntil,
    RaiseTrimMark,
    RecordRebuilt,
    ReplicaState,
)
from tests.unit.sequencer.state.states import activated, fresh, goal, proposal, sealing, unit

from .atomic import AtomicModel, with_item
from .planting import Patch

END = 4
EPOCHS = 2
UNITS = (1, 2, 3)
OLD = Segment(0, END, ((1,), (2,), (3,)))
NEW = Segment(0, END, ((2,), (3,)))
CHOSEN = "chosen"


class State(NamedTuple):
    replicated: ReplicaState
    held: frozenset[tuple[int, int, str]]
    """A unit, an offset, and the value that it stores there."""
    installed: tuple[tuple[Segment, int], ...] = ((OLD, 0),) * len(UNITS)
    """Each unit's first segment, and the trim mark that it received with it."""


def is_source(id_, offset):
    """Rule `moved-from-own-chain`."""
    return id_ in OLD.chain_of(offset)


def _value(state, id_, offset):
    return next((held[2] for held in state.held if held[:2] == (id_, offset)), None)


def _apply(state, command):
    after, _ = machine.apply(state.replicated, command)
    if after.last_epoch > EPOCHS:
        return None
    rebuilt = tuple(sorted(after.rebuilt, key=lambda done: done.unit))
    return state._replace(replicated=replace(after, history=(), rebuilt=rebuilt))


def _write(state):
    return state._replace(held=state.held | {(1, END - 1, CHOSEN)})


def _close(state):
    command = CloseUntil(state.replicated.active.epoch, END)
    return _value(state, 1, END - 1) and _apply(state, command)


def _trim(state):
    return _apply(state, RaiseTrimMark(state.replicated.trim_mark + 2))


def _copy(offset, source, state):
    (target,) = NEW.chain_of(offset)
    value = _value(state, source, offset)
    if value is None or not is_source(source, offset) or _value(state, target, offset):
        return None
    return state._replace(held=state.held | {(target, offset, value)})


def _record(index, end, state):
    target = unit(*NEW.chains[index])
    mark = state.replicated.trim_mark
    if not all(_value(state, target.id, at) for at in range(index, end, 2) if at >= mark):
        return None
    epoch = state.replicated.active.epoch
    return _apply(state, RecordRebuilt(epoch, target.id, target.incarnation, 0, end, 2, index))


def _propose(chains, state):
    return _apply(state, proposal(state.replicated, chains_below=(chains, NEW.chains)))


def _activate(state):
    intent = state.replicated.intent
    return intent and _apply(
        state, ActivateLayout(intent.layout.epoch, sealing(intent.layout), END)
    )


def _install(id_, state):
    replicated = state.replicated
    if replicated.active.epoch < EPOCHS:
        return None
    known = replicated.active.segments[0], replicated.trim_mark
    return state._replace(installed=with_item(state.installed, id_ - 1, known))


def _violation(state):
    for id_, (segment, mark) in zip(UNITS, state.installed, strict=True):
        for offset in range(mark, END):
            decided = _value(state, *OLD.chain_of(offset), offset)
            if id_ in segment.chain_of(offset) and _value(state, id_, offset) != decided:
                return f"unit {id_} serves offset {offset} without the value that its chain chose"
    return ""


def models():
    first = activated(fresh((UNITS,)), window=END)
    segments = (OLD, Segment(END, None, NEW.chains))
    move = replace(goal(1, GoalKind.RETIRE_CHAIN, 1), parameters=(1,))
    replicated = replace(
        first,
        active=replace(first.active, segments=segments, first_offset=END, min_replicas=1),
        closed_until=END - 1,
        wanted_chains=len(UNITS),
        goals=(GoalRecord(move, GoalStatus.ACTIVE, ""),),
    )
    held = {(id_, id_ - 1, CHOSEN) for id_ in UNITS} | {(3, 0, "lost")}
    leader = {"closes": _close, "trims": _trim, "activates": _activate}
    for chains in (NEW.chains, NEW.chains[::-1], NEW.chains[:1]):
        leader[f"proposes {chains}"] = partial(_propose, chains)
    for index, end in ((0, 2), (0, END), (1, 2), (1, END)):
        leader[f"records stripe {index} up to {end}"] = partial(_record, index, end)
    units = {f"{id_} installs": partial(_install, id_) for id_ in UNITS}
    for id_, offset in ((1, 0), (2, 1), (3, 2), (1, 3), (3, 0)):
        units[f"{id_} sends offset {offset}"] = partial(_copy, offset, id_)
    steps = {"leader": leader, "unit": units, "client": {"writes": _write}}
    state = State(replicated, frozenset(held))
    return {"restriping": AtomicModel("restriping", state, steps, _violation)}


def member_copies_nothing():
    """A unit that is in some chain of the segment counts as having its new stripe."""
    real = restriping.copied_until

    def copied_until(state, target, segment, *stripe):
        is_member = any(target.id in chain for chain in segment.chains)
        return segment.end if is_member else real(state, target, segment, *stripe)

    return (Patch(restriping, "copied_until", copied_until),)


def any_stripe_counts():
    """The record of one stripe lets a unit serve another."""
    real = restriping.copied_until

    def copied_until(state, target, segment, chains, _):
        return max(real(state, target, segment, chains, index) for index in range(chains))

    return (Patch(restriping, "copied_until", copied_until),)


def copied_from_any_unit():
    """A value is copied from a unit that is not in the offset's chain."""
    return (Patch(sys.modules[__name__], "is_source", lambda *_: True),)


RESTRIPING_BUGS = {
    "restriping-" + bug.__name__.replace("_", "-"): ("restriping", bug)
    for bug in (member_copies_nothing, any_stripe_counts, copied_from_any_unit)
}
