"""Converts a history into the atomic operations of `porcupine/model.go`.

A trim is not atomic: offsets below its mark may be reported as trimmed from its invocation on, and
must be once it has returned. It is therefore two operations in the model, which may take effect at
different times. A scan is one read of each offset between its bounds. The position of an unanswered
append is taken from whichever operation saw its records.
"""

from __future__ import annotations

from collections.abc import Iterator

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

ALL = 1 << 30
"""More records than any entry has."""

UNSEEN = "?"
"""Placeholder for a record of a trimmed entry that no operation saw."""


class ModelHistory:
    """A history whose operations are the JSON objects that the Go program reads."""

    def __init__(self, history: list[Operation], final: FinalLog) -> None:
        self.operations: list[dict[str, object]] = []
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
        self._add(
            "final",
            last,
            last + 1,
            entries=dict(final.entries),
            tail=final.tail,
            mark=final.trimmed_below,
        )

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

    def _add(self, kind: str, call: int, ret: int | None, **fields: object) -> None:
        """Add a model operation. Without `ret` it may take effect late, or never."""
        self.operations.append({"kind": kind, "invoked": call, "completed": ret, **fields})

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
                self._add("read", call, ret, **_read_fields(offset, seen, low, high), cached=cached)
            case Fill(offset=offset, seen=seen):
                self._add("fill", call, ret, **_read_fields(offset, seen, 0, ALL))
            case Scan():
                self._take_scan(each, call, ret)
            case Tail(offset=tail, confirmed=confirmed):
                self._add("tail" if confirmed else "unconfirmed-tail", call, ret, tail=tail)
            case Trim(mark=mark, reached=None):
                # A request without a reply may still have taken effect.
                self._add("start-trim", call, None, mark=mark)
            case Trim(mark=mark, reached=reached):
                self._add("start-trim", call, ret, mark=mark, reached=reached)
                self._add("complete-trim", call, ret, reached=reached)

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
            self._add("append", begun, ended, offset=offset, records=self._entries.get(offset, ()))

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
            self._add(
                "scan", call, ret, **_read_fields(offset, given, low, high), cached=each.cached
            )


def _read_fields(offset: int, seen: Seen, low: int, high: int) -> dict[str, object]:
    """Describe a read of the records of an offset with indices in `[low, high)`."""
    status, records = (seen.value, ()) if isinstance(seen, Mark) else ("records", seen)
    return {"offset": offset, "low": low, "high": high, "seen": status, "records": records}
