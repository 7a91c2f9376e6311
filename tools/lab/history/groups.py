"""History checker rules for consumer groups. Groups are assumed to start at the log's start.

Delivering a record and storing a cursor both claim that all earlier records of the hash slot have
been processed. A reset of a whole group starts a new *round*. All earlier fences are at most the
fence that the reset names, and all later ones are higher, so a fence identifies the round of an
operation.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import NamedTuple

from .operations import Cursors, GroupOperation, Handling, Join, Operation, Place, Reset

GROUP_RULES = {
    "group-streams": "all members of a group name the same streams, and get only their records, "
    "each in its hash slot",
    "skipped": "every record below a cursor was processed, unless a reset or a trim skipped it",
    "key-order": "a record is delivered only after all earlier ones of its slot were processed",
    "fence": "a slot has one member per fence, which never gets a processed record again",
    "lease": "no record is delivered after another member has used its slot with a higher fence",
    "cursor": "cursors move back only by a reset, and fences never decrease",
}

Report = Callable[..., None]
"""Callback that takes a rule, a finding, and the indices of the operations involved."""


class StreamedRecord(NamedTuple):
    """A record with a known position, with its stream, hash slot and the index of its append."""

    place: Place
    stream: str
    slot: int | None
    gone_at: float
    """Earliest time at which the record may have been trimmed or lost."""
    append: int


def check_groups(
    history: Sequence[Operation], records: Sequence[StreamedRecord], report: Report, *, leases: bool
) -> None:
    """Check every group of a history. `records` must be in log order.

    Pass `leases=False` to skip the lease rule if clocks drifted too much for leases to hold.
    """
    groups: dict[str, list[tuple[int, GroupOperation]]] = defaultdict(list)
    for index, operation in enumerate(history):
        if isinstance(operation, GroupOperation):
            groups[operation.group].append((index, operation))
    for operations in groups.values():
        group = _Group(sorted(operations, key=lambda each: each[1].invoked), report)
        group.index_records(records)
        group.check_claims()
        group.check_fences()
        group.check_cursors()
        if leases:
            group.check_leases()


class _Group:
    def __init__(self, operations: list[tuple[int, GroupOperation]], report: Report) -> None:
        self._report = report
        self._joins = [(i, each) for i, each in operations if isinstance(each, Join)]
        self._handlings = [(i, each) for i, each in operations if isinstance(each, Handling)]
        self._cursors = [(i, each) for i, each in operations if isinstance(each, Cursors)]
        self._resets = [each for _, each in operations if isinstance(each, Reset)]
        whole = (each for each in self._resets if each.slot is None and each.completed is not None)
        self._rounds = sorted([-1, *(each.fence for each in whole)])
        """The fence above which each round starts."""
        self._done_at: dict[tuple[int, Place], float] = {}
        for _, each in self._handlings:
            if each.done:
                key = (self._round_of(each.fence), each.place)
                self._done_at[key] = min(self._done_at.get(key, math.inf), each.completed)
        self._records: dict[int | None, list[StreamedRecord]] = defaultdict(list)
        """Records by hash slot. The slot is None for keyless records that were never delivered."""
        self._settled: dict[tuple[int, int | None], list[float]] = {}

    def index_records(self, records: Sequence[StreamedRecord]) -> None:
        """Index the group's records by slot, and check that it received no other records."""
        streams = set(self._joins[0][1].streams) if self._joins else set()
        for index, join in self._joins:
            if set(join.streams) != streams:
                self._report(
                    "group-streams",
                    "two members joined with different streams",
                    self._joins[0][0],
                    index,
                )
        by_place = {each.place: each for each in records}
        for index, handling in self._handlings:
            if (known := by_place.get(handling.place)) is None:
                continue
            if known.stream not in streams or known.slot not in (None, handling.slot):
                text = f"the record belongs to stream {known.stream!r}, slot {known.slot}"
                self._report("group-streams", text, index, known.append)
            elif known.slot is None:
                by_place[known.place] = known._replace(slot=handling.slot)
        for each in by_place.values():
            if each.stream in streams:
                self._records[each.slot].append(each)

    def check_claims(self) -> None:
        """Check that all records before a delivered record, or a cursor, were processed."""
        for index, each in self._handlings:
            self._claim("key-order", index, each.slot, each.fence, each.place, each.invoked)
        for index, seen in self._cursors:
            for slot in self._records:
                fence, cursor = _range_of(seen, slot)
                self._claim("skipped", index, slot, fence, cursor, seen.completed)

    def _claim(
        self, rule: str, index: int, slot: int | None, fence: int, below: Place, time: float
    ) -> None:
        records = self._records.get(slot, [])
        settled = bisect_right(self._settled_at(self._round_of(fence), slot), time)
        if settled < len(records) and (first := records[settled]).place < below:
            text = f"{first.place[0]}.{first.place[1]} (slot {slot}) was not processed"
            self._report(rule, text, index, first.append)

    def _round_of(self, fence: int) -> int:
        return self._rounds[bisect_left(self._rounds, fence) - 1]

    def _settled_at(self, round_: int, slot: int | None) -> list[float]:
        """Return, for each record of a slot, when it and all earlier ones were done or skipped."""
        if (round_, slot) not in self._settled:
            resets = [
                each
                for each in self._resets
                if round_ in (each.fence, self._round_of(each.fence))
                and (slot is None or each.slot in (None, slot))
            ]
            times = (
                min(
                    self._done_at.get((round_, record.place), math.inf),
                    record.gone_at,
                    *(each.invoked for each in resets if record.place < each.to),
                )
                for record in self._records.get(slot, ())
            )
            self._settled[round_, slot] = list(accumulate(times, max))
        return self._settled[round_, slot]

    def check_fences(self) -> None:
        """Check that each slot has one member per fence, and that it only moves forward."""
        last: dict[tuple[int, int], tuple[int, Handling]] = {}
        for index, each in self._handlings:
            source, before = last.get((each.slot, each.fence), (index, None))
            if before is not None and before.client != each.client:
                self._report("fence", "two members have the same fence", source, index)
            elif before is not None and (each.place, False) < (before.place, before.done):
                self._report("fence", "the member moved backwards in the slot", source, index)
            last[each.slot, each.fence] = index, each

    def check_leases(self) -> None:
        """Check that no member kept using a slot after its next owner had started."""
        firsts: dict[int, list[tuple[int, Handling]]] = defaultdict(list)
        for index, each in self._handlings:
            rising = firsts[each.slot]
            if not rising or rising[-1][1].fence < each.fence:
                rising.append((index, each))
            for source, next_owner in rising[bisect_right(rising, each.fence, key=_fence) :]:
                if next_owner.client != each.client and next_owner.invoked < each.asked:
                    self._report("lease", "the slot already had a new owner", source, index)

    def check_cursors(self) -> None:
        """Compare each read of the cursors with the last one that completed before it."""
        ended = sorted(self._cursors, key=lambda each: each[1].completed)
        for index, seen in self._cursors:
            count = bisect_left(ended, seen.invoked, key=lambda each: each[1].completed)
            if not count:
                continue
            source, before = ended[count - 1]
            for slot in sorted({run[0] for run in (*before.runs, *seen.runs)}):
                (old_fence, old), (fence, cursor) = _range_of(before, slot), _range_of(seen, slot)
                resets = (
                    each.slot is None and old_fence <= each.fence < fence and each.to <= cursor
                    for each in self._resets
                )
                if fence < old_fence or (cursor < old and not any(resets)):
                    self._report(
                        "cursor", f"the cursor or fence of slot {slot} decreased", source, index
                    )


def _fence(each: tuple[int, Handling]) -> int:
    return each[1].fence


def _range_of(seen: Cursors, slot: int | None) -> tuple[int, Place]:
    """Return a slot's fence and cursor. For an unknown slot, use the lowest cursor."""
    if slot is None:
        return min(seen.runs, key=lambda run: run[2])[1:]
    return seen.runs[bisect_right(seen.runs, slot, key=lambda run: run[0]) - 1][1:]
