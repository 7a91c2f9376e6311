"""Changes of the streams of a group or a queue, in a cluster and in the embedded log. No I/O.

A group's cursors apply to all its streams. When a stream is added, they move back to its start.
The other streams then keep their progress in *stream cursors* (rule `streams-keep-progress`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby

from msgspec.structs import replace

from corfu.messages import GROUP_SLOTS, CursorRuns, GroupInputs, InputChange, StreamCursors
from corfu.types import OFFSET_MAX, Position


def by_slot(runs: CursorRuns) -> list[Position]:
    """Return the cursor of each hash slot."""
    return [cursor for length, cursor in runs for _ in range(length)]


def as_runs(cursors: Iterable[Position]) -> CursorRuns:
    """The inverse of `by_slot`."""
    return tuple((len(list(slots)), cursor) for cursor, slots in groupby(cursors))


def lowest(runs: CursorRuns) -> Position:
    """Return the lowest cursor of any slot."""
    return min(cursor for _, cursor in runs)


def stream_cursors(inputs: GroupInputs) -> dict[str, CursorRuns]:
    """Return the stream cursors by name."""
    return {name: runs for names, runs in inputs.cursors for name in names}


def with_cursors(inputs: GroupInputs, cursors: Mapping[str, CursorRuns]) -> GroupInputs:
    """Return inputs with other stream cursors. Equal ones are stored once."""
    names: dict[CursorRuns, list[str]] = {}
    for name, runs in sorted(cursors.items()):
        names.setdefault(runs, []).append(name)
    return replace(inputs, cursors=tuple(StreamCursors(tuple(n), r) for r, n in names.items()))


def map_cursors(
    inputs: GroupInputs,
    streams: Iterable[str],
    change: Callable[[list[Position]], Iterable[Position]],
) -> GroupInputs:
    """Apply a function to the cursors, by slot, of those of some streams that have any."""
    cursors = stream_cursors(inputs)
    old = {name: cursors[name] for name in streams if name in cursors}
    new = {runs: as_runs(change(by_slot(runs))) for runs in set(old.values())}
    return with_cursors(inputs, cursors | {name: new[runs] for name, runs in old.items()})


def cursors_ahead(inputs: GroupInputs, cursor: Position) -> dict[str, CursorRuns]:
    """Return the cursors of those present streams that have progress beyond a position."""
    ahead = (each for each in inputs.cursors if any(at > cursor for _, at in each.runs))
    return {name: runs for names, runs in ahead for name in names if name in inputs.streams}


def is_next(inputs: GroupInputs, change: InputChange) -> bool:
    """Return True if a change is based on these inputs, and is the kind of step that is due."""
    return change.based_on == inputs.version and bool(change.streams) != bool(inputs.previous)


def apply_change(
    old: GroupInputs, change: InputChange, cursors: Sequence[Position], log_start: Position
) -> tuple[GroupInputs, Position]:
    """Return the new inputs, and the position to which the group's `cursors` must move back."""
    assert is_next(old, change)
    start, unmoved = ((GROUP_SLOTS, change.start),), Position(OFFSET_MAX, 0)
    new = replace(old, version=old.version + 1, previous=())
    if not change.streams:
        # A queue's table has the progress in its present streams.
        known = stream_cursors(old) | dict.fromkeys(old.previous, start)
        return with_cursors(new, {n: e for n, e in known.items() if n not in old.streams}), unmoved
    added = [name for name in change.streams if name not in old.streams]
    known = dict.fromkeys(added, start) | dict.fromkeys(old.streams, as_runs(cursors))
    new = with_cursors(new, known | stream_cursors(old))
    new = map_cursors(new, old.streams, lambda own: map(max, own, cursors))
    new = map_cursors(new, added, lambda own: (max(each, log_start) for each in own))
    known, previous = stream_cursors(new), old.streams if change.of_queue else ()
    first = min((lowest(known[name]) for name in added), default=unmoved)
    return replace(new, streams=change.streams, previous=previous), first
