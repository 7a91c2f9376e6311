"""Model of trims, merges of trimmed segments and a pipelined rebuild, on the real state machine.

The log has a closed segment with two chains, and one with a single chain, which unit 3 copies. The
leader may propose any merge at any time, so only the state machine keeps the entries readable.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from corfu.cluster.layout import Segment
from corfu.sequencer.state import machine
from corfu.sequencer.state.model import ActivateLayout, RaiseTrimMark, RecordRebuilt, ReplicaState
from tests.unit.sequencer.state.states import activated, fresh, proposal, sealing, unit

from .atomic import AtomicModel
from .planting import Patch

END = 4
EPOCHS = 3
TARGET = unit(3)
SEGMENTS = (Segment(0, 2, ((1,), (2,))), Segment(2, END, ((2,),)), Segment(END, None, ((2, 3),)))


class State(NamedTuple):
    replicated: ReplicaState
    held: frozenset[tuple[int, int]]
    """Pairs of a unit and an offset whose entry it stores."""
    installed: tuple[Segment, ...] = SEGMENTS
    unit_mark: int = 0
    """The trim mark that the units received with the installed layout."""


def may_record(state, start, end):
    """Rules `rebuilt-in-order` and `trimmed-costs-nothing`."""
    offsets = range(max(start, state.replicated.trim_mark), end)
    return all((TARGET.id, offset) in state.held for offset in offsets)


def mark_at_install(state):
    return state.replicated.trim_mark


def _apply(state, command):
    after, _ = machine.apply(state.replicated, command)
    return (
        state._replace(replicated=replace(after, history=()))
        if after.last_epoch <= EPOCHS
        else None
    )


def _trim(state):
    return _apply(state, RaiseTrimMark(state.replicated.trim_mark + 1))


def _copy(offset, state):
    return state._replace(held=state.held | {(TARGET.id, offset)})


def _record(end, state):
    layout = state.replicated.active
    start = layout.segment_of(end - 1).start
    command = RecordRebuilt(layout.epoch, TARGET.id, TARGET.incarnation, start, end, 1, 0)
    return _apply(state, command) if may_record(state, start, end) else None


def _propose(numbers, state):
    below = [segment.chains for segment in state.replicated.active.segments]
    if numbers[0] + 1 >= len(below):
        return None
    for number in numbers:
        below[number] = below[number + 1]
    return _apply(state, proposal(state.replicated, chains_below=tuple(below)))


def _activate(state):
    intent = state.replicated.intent
    return intent and _apply(
        state, ActivateLayout(intent.layout.epoch, sealing(intent.layout), END)
    )


def _install(state):
    return state._replace(
        installed=state.replicated.active.segments, unit_mark=mark_at_install(state)
    )


def _violation(state):
    for segment in state.installed:
        for offset in range(max(segment.start, state.unit_mark), segment.end or END):
            for id_ in segment.chain_of(offset):
                if (id_, offset) not in state.held:
                    return f"unit {id_} serves offset {offset} without its entry or a trim mark"
    return ""


def models():
    first = activated(fresh(((1, 2, 3),)), window=END)
    layout = replace(first.active, segments=SEGMENTS, first_offset=END, min_replicas=1)
    state = State(
        replace(first, active=layout, closed_until=END), frozenset({(1, 0), (2, 1), (2, 2), (2, 3)})
    )
    leader = {"trims": _trim, "activates": _activate, "installs": _install}
    leader |= {f"merges segments {each}": partial(_propose, each) for each in ((0,), (1,), (1, 0))}
    leader |= {f"records the rebuild up to {end}": partial(_record, end) for end in (3, END)}
    target = {f"copies offset {offset}": partial(_copy, offset) for offset in (2, 3)}
    return {
        "trimmed": AtomicModel("trimmed", state, {"leader": leader, "unit 3": target}, _violation)
    }


def merged_too_early():
    """A segment is merged although only a part of it is trimmed."""
    return (Patch(machine, "is_trimmed", lambda state, segment: segment.start < state.trim_mark),)


def installed_without_mark():
    """The units install a merged layout before they learn the trim mark."""
    return (Patch(sys.modules[__name__], "mark_at_install", lambda state: state.unit_mark),)


def recorded_out_of_order():
    """A rebuild records its latest batch although an earlier one is unfinished."""
    real = may_record
    return (
        Patch(sys.modules[__name__], "may_record", lambda state, _, end: real(state, end - 1, end)),
    )


TRIMMED_BUGS = {
    "trimmed-" + bug.__name__.replace("_", "-"): ("trimmed", bug)
    for bug in (merged_too_early, installed_without_mark, recorded_out_of_order)
}
