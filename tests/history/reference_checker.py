"""Independent reference checker, based on detangle's search for a linearization.

It knows only the model below: a tail, the value of each offset, and two trim marks. It tries orders
of the operations (Wing and Gong, with Lowe's memoization) until one explains every result. Both
checkers must agree on each history, valid or mutated.

A trim is not atomic: offsets below its mark may be reported as trimmed from its invocation on, and
must be once it has returned. It is therefore two operations in the model, which may take effect at
different times. A scan is one read of each offset between its bounds. The position of an unanswered
append is taken from whichever operation saw its records.

The model omits the rules that go beyond linearizability: the order of an ordered client's calls and
of one call's records, a client's cache after its own trim, and losses. `test_check_neighbours`
covers those.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from detangle import lin

from corfu.tools.lab.history.operations import (
    Append,
    Fill,
    FinalLog,
    Mark,
    Operation,
    Outcome,
    Place,
    Read,
    Scan,
    Seen,
    Tail,
    Trim,
)

JUNK = ("junk",)
Held = tuple[tuple[int, tuple[str, ...]], ...]
"""Values of the offsets in ascending order: record keys, or JUNK."""

STEPS_MAX = 300_000
"""Limit after which a search is abandoned."""

ALL = 1 << 30
"""More records than any entry has."""

UNSEEN = "?"
"""Placeholder for a record of a trimmed entry that no operation saw."""


@dataclass(frozen=True)
class State:
    """State of the model log."""

    tail: int = 0
    held: Held = ()
    may: int = 0
    """Offsets below this may be read as trimmed."""

    must: int = 0
    """Offsets below this must be read as trimmed."""

    def at(self, offset: int) -> tuple[str, ...]:
        return dict(self.held).get(offset, ())

    def put(self, offset: int, value: tuple[str, ...]) -> State:
        held = {**dict(self.held), offset: value}
        return replace(self, tail=max(self.tail, offset + 1), held=tuple(sorted(held.items())))


Step = tuple[bool, State]


@dataclass(frozen=True)
class OffsetRead:
    """A read of the records of an offset with indices in `[low, high)`."""

    offset: int
    low: int = 0
    high: int = ALL
    cached: bool = False


class LogModel(lin.Model):
    """The sequential log. An operation's `arg` is its request, and `output` its result."""

    name = "log"

    def init(self) -> State:
        return State()

    def step(self, state: State, op: lin.Operation) -> Step:
        stepped: Step = getattr(self, op.f)(state, op.arg, op.output)
        return stepped

    def entry(self, state: State, arg: tuple[int, tuple[str, ...]], _: object) -> Step:
        return arg[0] >= state.tail, state.put(*arg)

    def tail(self, state: State, _: object, tail: int) -> Step:
        return tail >= state.tail, replace(state, tail=max(state.tail, tail))

    def unconfirmed_tail(self, state: State, _: object, tail: int) -> Step:
        """Model an operation that proves only a lower bound on the tail."""
        return True, replace(state, tail=max(state.tail, tail))

    def answer(self, state: State, offset_read: OffsetRead, seen: Seen) -> Step:
        """Model the result of a read or fill of one offset."""
        offset, held = offset_read.offset, state.at(offset_read.offset)
        match seen:
            case Mark.UNWRITTEN:
                return offset >= state.tail, state
            case Mark.TRIMMED:
                return offset < state.may, replace(state, tail=max(state.tail, offset + 1))
            case Mark.JUNK:
                shown = offset_read.cached or offset >= state.must
                return shown and held in ((), JUNK), state.put(offset, JUNK)
            case Mark.DATA:
                return offset >= state.must and held not in ((), JUNK), state
            case tuple(records):
                shown = offset_read.cached or offset >= state.must
                return shown and held[offset_read.low : offset_read.high] == records, state
            case _:
                raise AssertionError(seen)

    def filled(self, state: State, offset_read: OffsetRead, seen: Seen) -> Step:
        if seen is Mark.UNWRITTEN:
            return False, state
        return self.answer(state, offset_read, seen)

    def scanned(self, state: State, offset_read: OffsetRead, given: tuple[str, ...]) -> Step:
        """Model a scan's result for one offset, which is () for junk and trimmed offsets."""
        held = state.at(offset_read.offset)
        if given and not offset_read.cached and offset_read.offset < state.must:
            return False, state
        if offset_read.offset < state.may:
            trimmed = replace(state, tail=max(state.tail, offset_read.offset + 1))
            return set(given) <= set(held), trimmed
        if held in ((), JUNK):
            return given == (), state.put(offset_read.offset, JUNK)
        return held[offset_read.low : offset_read.high] == given, state

    def trim_begins(self, state: State, mark: int, reached: int | None) -> Step:
        """Model a trim, which reaches the requested mark or the tail."""
        far = reached is None or reached >= min(mark, state.tail)
        return far, replace(state, may=max(state.may, mark))

    def trim_ends(self, state: State, _: object, reached: int) -> Step:
        fits = state.must <= reached <= state.may
        return fits, replace(state, must=reached, tail=max(state.tail, reached))

    def final(self, state: State, final: FinalLog, _: object) -> Step:
        if not state.must <= final.trimmed_below <= state.may or state.tail > final.tail:
            return False, state
        for offset in range(final.trimmed_below, final.tail):
            wanted = (final.entries[offset],) if offset in final.entries else ((), JUNK)
            if state.at(offset) not in wanted:
                return False, state
        return True, state


class _Recording:
    """A history converted for detangle."""

    def __init__(self, history: list[Operation], final: FinalLog) -> None:
        self.operations: list[lin.Operation] = []
        self.sound = True
        """False if a contradiction was found without a search."""

        self._history = history
        self._final = final
        self._times = {time: rank for rank, time in enumerate(self._all_times())}
        self._seen = dict(self._sightings())
        self._entries: dict[int, tuple[str, ...]] = {}
        for record, (offset, index) in self._seen.items():
            known = self._entries.get(offset, ())
            known += (UNSEEN,) * (index + 1 - len(known))
            self._entries[offset] = (*known[:index], record, *known[index + 1 :])
        self._entries |= final.entries
        self._calls: dict[int, list[tuple[int, int | None]]] = {}
        for each in history:
            self._take(each)
        for offset, calls in self._calls.items():
            self._add_entry(offset, calls)
        last = len(self._times)
        self._add("final", final, None, last, last + 1)

    def _all_times(self) -> list[float]:
        times = {each.invoked for each in self._history}
        times |= {each.completed for each in self._history if each.completed is not None}
        return sorted(times)

    def _sightings(self) -> Iterator[tuple[str, Place]]:
        """Yield the observed record positions. The final log comes last and takes precedence."""
        for each in self._history:
            match each:
                case Append(records=records, places=places):
                    found = zip(records, places, strict=True)
                    yield from ((record, place) for record, place in found if place is not None)
                case Read(offset=offset, index=int(index), seen=(record,)):
                    yield record, (offset, index)
                case (
                    Read(offset=offset, seen=tuple(records))
                    | Fill(offset=offset, seen=tuple(records))
                ):
                    yield from ((record, (offset, i)) for i, record in enumerate(records))
                case Scan(items=items):
                    yield from ((record, where) for where, record in items)
                case _:
                    pass
        for offset, records in self._final.entries.items():
            yield from ((record, (offset, i)) for i, record in enumerate(records))

    def _add(self, f: str, arg: object, output: object, call: int, ret: int | None) -> None:
        """Add a model operation. Without `ret` it may take effect late, or never."""
        status = lin.INFO if ret is None else lin.OK
        number = len(self.operations)
        self.operations.append(
            lin.Operation(number, number, f, arg, call, 0.0, output, status, ret)
        )

    def _take(self, each: Operation) -> None:
        call = self._times[each.invoked]
        ret = None if each.completed is None else self._times[each.completed]
        match each:
            case Append():
                self._take_append(each, call, ret)
            case Read(seen=None) | Fill(seen=None) | Tail(offset=None):
                pass
            case Read(offset=offset, index=index, seen=seen, cached=cached):
                low, high = (0, ALL) if index is None else (index, index + 1)
                self._add("answer", OffsetRead(offset, low, high, cached), seen, call, ret)
            case Fill(offset=offset, seen=seen):
                self._add("filled", OffsetRead(offset), seen, call, ret)
            case Scan():
                self._take_scan(each, call, ret)
            case Tail(offset=tail, confirmed=confirmed):
                self._add("tail" if confirmed else "unconfirmed_tail", None, tail, call, ret)
            case Trim(mark=mark, reached=None):
                # A request without a reply may still have taken effect.
                self._add("trim_begins", mark, None, call, None)
            case Trim(mark=mark, reached=reached):
                self._add("trim_begins", mark, reached, call, ret)
                self._add("trim_ends", None, reached, call, ret)

    def _take_append(self, each: Append, call: int, ret: int | None) -> None:
        if each.outcome is Outcome.NOT_APPENDED:
            # It has no effect in the model, so any sighting of its records is a contradiction.
            self.sound = self.sound and not any(record in self._seen for record in each.records)
            return
        offsets: set[int] = set()
        for record, told in zip(each.records, each.places, strict=True):
            place = self._seen.get(record) if told is None else told
            if place is not None:
                offsets.add(place[0])
                entry = self._entries.get(place[0], ())
                self.sound = self.sound and entry[place[1] : place[1] + 1] == (record,)
        for offset in offsets:
            answered = ret if None not in each.places else None
            self._calls.setdefault(offset, []).append((call, answered))

    def _add_entry(self, offset: int, calls: list[tuple[int, int | None]]) -> None:
        """Add calls that share an entry. They take effect at one instant within all of them."""
        begun = max(call for call, _ in calls)
        ended = min((ret for _, ret in calls if ret is not None), default=None)
        if ended is not None and ended < begun:
            self.sound = False
        else:
            self._add("entry", (offset, self._entries.get(offset, ())), None, begun, ended)

    def _take_scan(self, each: Scan, call: int, ret: int | None) -> None:
        places = [place for place, _ in each.items]
        inside = all(each.start <= place < each.end for place in places)
        self.sound = self.sound and places == sorted(set(places)) and inside
        if each.end <= each.start:
            return  # an empty scan
        for offset in range(each.start[0], each.end[0] + (1 if each.end[1] else 0)):
            given = tuple(record for place, record in each.items if place[0] == offset)
            low = each.start[1] if offset == each.start[0] else 0
            high = each.end[1] if offset == each.end[0] else ALL
            self._add("scanned", OffsetRead(offset, low, high, each.cached), given, call, ret)


class GivenUpError(Exception):
    """The search would take too long, so there is no result."""


def is_linearizable(history: list[Operation], final: FinalLog) -> bool:
    """Return True if some order of all operations explains every result.

    Raises:
        GivenUpError: The search did not finish in time.
    """
    recording = _Recording(history, final)
    if not recording.sound:
        return False
    try:
        return lin.check(recording.operations, LogModel(), budget=STEPS_MAX).ok
    except RuntimeError as error:  # what detangle raises when the budget is used up
        raise GivenUpError(str(error)) from error
