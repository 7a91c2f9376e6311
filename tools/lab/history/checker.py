"""Checks a history of operations against the log's guarantees, in O(n log n) and without I/O.

An append returns its position, so the checker does not have to search for an order. It models the
log as a tail that never decreases and one value per offset. Each result bounds the tail. An append
at offset `o`, or a value read at `o`, proves that the tail was above `o` when the operation
completed. An append that got `o`, or a read that found `o` unwritten, proves that the tail was at
most `o` at some moment after the operation was invoked. A history is linearizable if and only if
every offset has one value, and no lower bound from a completed operation exceeds an upper bound
from an operation invoked later. The other rules check guarantees beyond linearizability.

A trim is not atomic, because units learn of it one by one. Offsets may be reported as trimmed from
its invocation on, and must be from its completion on.

A program can record its own operations and check them:

    from corfu.tools.check import check
    from corfu.tools.operations import Append, FinalLog, Read

    history = [
        Append(1.0, 1.2, "client 1", records=("a",), places=((0, 0),)),
        Read(1.3, 1.4, "client 2", offset=0, seen=("a",)),
    ]
    for violation in check(history, FinalLog({0: ("a",)}, tail=1)):
        print(violation)

A history identifies each record by a unique key: the record itself, if all records differ, or its
digest. `corfu.tools.history` encodes a history as the JSON lines that `corfu check` reads.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import assert_never

from .groups import GROUP_RULES, StreamedRecord, check_groups
from .operations import (
    Append,
    Cursors,
    Fill,
    FinalLog,
    GroupOperation,
    Handling,
    Join,
    Mark,
    Operation,
    Outcome,
    Place,
    Read,
    Reset,
    Scan,
    Seen,
    Tail,
    Trim,
)

# Options of the history checker, which describe the assumptions that hold for a run.


@dataclass(frozen=True, slots=True)
class LostChain:
    """Offsets of an abandoned chain: those in `[start, end)` with `offset % chains == chain`.

    `since` is the time, on the history's clock, at which the chain's last disk was lost.
    """

    start: int
    end: int
    chains: int
    chain: int
    since: float

    def holds(self, offset: int) -> bool:
        """Return True if `offset` belongs to the lost chain."""
        return self.start <= offset < self.end and offset % self.chains == self.chain


@dataclass(frozen=True, slots=True)
class CheckOptions:
    """Assumptions about a run that the checker cannot derive from its history.

    Attributes:
        allow_lost: Any offset may be lost, because enough disks were damaged on purpose.
        allow_lost_unshown: An offset may be lost if no value was ever acknowledged or read there,
            because a power cut tore the only copies of a write in progress.
        lost_chains: Chains that were abandoned during the run. Their offsets may be lost.
        appends_complete: The history contains every append to the log. If false, the log may
            contain other records, even several times.
        own_prefix: Only this history appends records whose keys have this prefix; "" for no such
            prefix. Needed only if `appends_complete` is false.
        trims_complete: The history contains every trim of the log.
        holes_closed: The final scan filled every hole below the tail.
        each_max: Maximum number of violations returned per rule.
        leases_hold: No leader's clock ran fast enough to reassign slots before a lease expired.
    """

    allow_lost: bool = False
    allow_lost_unshown: bool = False
    lost_chains: tuple[LostChain, ...] = ()
    appends_complete: bool = True
    own_prefix: str = ""
    trims_complete: bool = True
    holes_closed: bool = True
    each_max: int = 20
    leases_hold: bool = True


DEFAULT_OPTIONS = CheckOptions()


FINAL = -1
"""Operation index that refers to the final log."""


STREAM_RULES = {
    "filter": "a filtered reader gets exactly those records that belong to its streams",
    **GROUP_RULES,
}

RULES = {
    "history": "the history itself is well formed",
    "durable": "every acknowledged or observed value is in the final log, unless trimmed",
    "one-value": "an offset has one value forever: data or junk",
    "once": "a record is in the log at most once",
    "refused": "a record reported as not appended is never in the log",
    "invented": "every record in the log was appended by some client",
    "real-time": "an append that begins after another ended gets a greater position",
    "tail": "tail() is above every earlier operation's offset, and at most that of later appends",
    "unwritten": "no offset below an observed tail is later reported as unwritten",
    "many-order": "the records of one append_many keep their order",
    "batch": "an entry's records are appended together, and no entry follows a failed one",
    "call-order": "an ordered client's records appear in the order of its calls",
    "scan": "a scan or follow returns exactly the records between its bounds, in order; "
    "a scan to the tail returns all records that existed when it began",
    "trim": "no value is returned below a mark that trim() has returned; marks never decrease, "
    "and reach the requested offset or the tail",
    "untrimmed": "only offsets covered by a trim request are trimmed",
    "fill": "a filled offset is not unwritten",
    "lost": "no offset is lost (unless allowed), and a lost offset stays lost",
    "final": "the final log has no hole between its trim mark and its tail",
    **STREAM_RULES,
}
"""Description of each rule, by the name used in `Violation.rule`."""


@dataclass(frozen=True, slots=True)
class Violation:
    """A violation of one rule.

    Attributes:
        rule: The rule's short name.
        message: The finding, followed by descriptions of the operations involved.
        operations: Indices of those operations in the history. -1 is the final log.
        finding: What went wrong, without the operations.
    """

    rule: str
    message: str
    operations: tuple[int, ...]
    finding: str = ""

    def __str__(self) -> str:
        return f"{self.rule}: {self.message}"


class Violations:
    """Collects violations, up to `each_max` per rule."""

    def __init__(self, history: Sequence[Operation], each_max: int) -> None:
        self.violations: list[Violation] = []
        self._history = history
        self._each_max = each_max
        self._counts: dict[str, int] = {}

    def add(self, rule: str, message: str, *operations: int) -> None:
        """Record that `operations` together violate `rule`, which is one of `RULES`."""
        assert rule in RULES
        count = self._counts.get(rule, 0) + 1
        self._counts[rule] = count
        if count <= self._each_max:
            parts = (describe(self._history, index) for index in dict.fromkeys(operations))
            text = f"{message}: {'; '.join(parts)}"
            self.violations.append(Violation(rule, text, operations, message))


def describe(history: Sequence[Operation], index: int) -> str:
    """Return a one-line description of the operation at `index`."""
    if index == FINAL:
        return "the final log"
    operation = history[index]
    end = "?" if operation.completed is None else f"{operation.completed:.6f}"
    times = f"[{operation.invoked:.6f}, {end}]"
    return f"#{index} {_describe_call(operation)} by {operation.client} {times}"


def _describe_call(operation: Operation) -> str:
    match operation:
        case Append(records=records, places=places, outcome=outcome):
            parts = [
                f"{key} {outcome.value if place is None else f'at {place[0]}.{place[1]}'}"
                for key, place in zip(records[:4], places[:4], strict=True)
            ]
            return f"append of {', '.join(parts)}{', ...' if len(records) > len(parts) else ''}"
        case Read(offset=offset, index=index, seen=seen):
            return (
                f"read of {offset}{'' if index is None else f'.{index}'} -> {_describe_seen(seen)}"
            )
        case Scan(start=start, end=end, items=items):
            bounds = f"[{start[0]}.{start[1]}, {end[0]}.{end[1]})"
            bounds += f" in {', '.join(operation.streams)}" if operation.streams else ""
            return f"scan of {bounds} -> {len(items)} records"
        case Tail(offset=offset, confirmed=confirmed):
            return f"{'tail' if confirmed else 'cheap tail'} -> {offset}"
        case Fill(offset=offset, seen=seen):
            return f"fill of {offset} -> {_describe_seen(seen)}"
        case Trim(mark=mark, reached=reached):
            return f"trim to {mark} -> {reached}"
        case Join(group=group, streams=streams):
            return f"join of {group} with {', '.join(streams)}"
        case Handling(record=record, place=(offset, index), slot=slot, fence=fence):
            return f"handling of {record} at {offset}.{index}, slot {slot}, fence {fence}"
        case Cursors(group=group, runs=runs):
            parts = [f"{first}: {at[0]}.{at[1]} fence {fence}" for first, fence, at in runs[:8]]
            return f"cursors of {group} -> {', '.join(parts)}{', ...' if runs[8:] else ''}"
        case Reset(group=group, to=(offset, index), slot=slot):
            return f"reset of {group}{'' if slot is None else f', slot {slot}'} to {offset}.{index}"
        case _:
            assert_never(operation)


def _describe_seen(seen: Seen | None) -> str:
    if seen is None:
        return "no answer"
    return seen.value if isinstance(seen, Mark) else " ".join(seen[:4])


# Index of everything that a history's operations observed, shared by all rules.


class ObservationIndex:
    """Index of each observed record, junk value and loss, with the first operation that saw it.

    Building it also checks the rules that need no ordering: each position has one value, and each
    record appears at most once.
    """

    def __init__(
        self,
        history: Sequence[Operation],
        final: FinalLog,
        options: CheckOptions,
        report: Violations,
    ) -> None:
        self.history = history
        self.final = final
        self._options = options
        self.place_of: dict[str, tuple[Place, int]] = {}
        self.record_at: dict[Place, tuple[str, int]] = {}
        self.data_at: dict[int, int] = {}
        self.junk_at: dict[int, int] = {}
        self.lost_at: dict[int, int] = {}
        self.appended_by: dict[str, int] = {}
        self._entry_at: dict[int, tuple[tuple[str, ...], int]] = {}
        self._report = report
        for index, operation in enumerate(history):
            self._add_operation(index, operation)
        for offset, records in final.entries.items():
            self._add_entry(offset, records, FINAL)
        for offset in sorted(final.junk):
            self.junk_at.setdefault(offset, FINAL)
        self._lost = sorted(final.lost)
        trims = sorted((each.invoked, each.mark) for each in history if isinstance(each, Trim))
        self._trim_times = [time for time, _ in trims]
        self._trim_bounds = _running_max(bound for _, bound in trims)

    def place(self, call: Append, number: int) -> Place | None:
        """Return the known position of record `number` of an append, or None.

        If the append's outcome is unknown, a reader may have seen the record. A refused record has
        no position.
        """
        place = call.places[number]
        if place is None and call.outcome is Outcome.UNKNOWN:
            seen = self.place_of.get(call.records[number])
            return None if seen is None else seen[0]
        return place

    def places(self, call: Append) -> list[Place]:
        """Return the known positions of an append's records, in call order."""
        found = (self.place(call, number) for number in range(len(call.records)))
        return [place for place in found if place is not None]

    def is_own(self, record: str) -> bool:
        """Return True if only this history's clients can have appended the record."""
        options = self._options
        return (
            options.appends_complete
            or record in self.appended_by
            or (options.own_prefix != "" and record.startswith(options.own_prefix))
        )

    def is_lost(self, offset: int) -> bool:
        """Return True if the final log reports `offset` as lost."""
        place = bisect_right(self._lost, (offset, math.inf)) - 1
        return place >= 0 and self._lost[place][0] <= offset < self._lost[place][1]

    def trim_bound(self, time: float) -> int:
        """Return the highest mark requested by any trim that was invoked up to `time`."""
        count = bisect_right(self._trim_times, time)
        return self._trim_bounds[count - 1] if count else 0

    def trim_time(self, offset: int) -> float:
        """Return when the first trim that covers `offset` was invoked, or infinity."""
        count = bisect_right(self._trim_bounds, offset)
        return self._trim_times[count] if count < len(self._trim_times) else math.inf

    def _add_operation(self, index: int, operation: Operation) -> None:
        match operation:
            case Append():
                self._add_append(index, operation)
            case Read(offset=offset, index=None, seen=seen) | Fill(offset=offset, seen=seen):
                self._add_result(offset, seen, index)
            case Read(offset=offset, index=int(place), seen=(record,)):
                self._add_record(record, (offset, place), index)
            case Read(offset=offset, seen=seen):
                if isinstance(seen, tuple):
                    self._report.add(
                        "history", "a read of one record did not return exactly one", index
                    )
                else:
                    self._add_result(offset, seen, index)
            case Scan(items=items):
                for where, record in items:
                    self._add_record(record, where, index)
            case Handling(place=where, record=record):
                self._add_record(record, where, index)
            case Tail() | Trim() | Join() | Cursors() | Reset():
                pass
            case _:
                assert_never(operation)

    def _add_append(self, index: int, call: Append) -> None:
        for record, place in zip(call.records, call.places, strict=True):
            first = self.appended_by.setdefault(record, index)
            if first != index:
                self._report.add("history", f"{record} was appended twice", first, index)
            if place is not None:
                self._add_record(record, place, index)

    def _add_result(self, offset: int, seen: Seen | None, source: int) -> None:
        if isinstance(seen, tuple):
            self._add_entry(offset, seen, source)
        elif seen is Mark.DATA:
            self.data_at.setdefault(offset, source)
        elif seen is Mark.JUNK:
            self.junk_at.setdefault(offset, source)
        elif seen is Mark.LOST:
            self.lost_at.setdefault(offset, source)

    def _add_entry(self, offset: int, records: tuple[str, ...], source: int) -> None:
        known = self._entry_at.get(offset)
        if known is None:
            self._entry_at[offset] = (records, source)
            if not records:
                self.data_at.setdefault(offset, source)
        elif known[0] != records:
            self._report.add("one-value", f"offset {offset} changed", known[1], source)
        for place, record in enumerate(records):
            self._add_record(record, (offset, place), source)

    def _add_record(self, record: str, place: Place, source: int) -> None:
        known = self.place_of.get(record)
        if known is None:
            self.place_of[record] = (place, source)
        elif known[0] != place and self.is_own(record):
            self._report.add("once", f"{record} is in the log twice", known[1], source)
        other = self.record_at.get(place)
        if other is None:
            self.record_at[place] = (record, source)
            self.data_at.setdefault(place[0], source)
        elif other[0] != record:
            where = f"{place[0]}.{place[1]}"
            self._report.add("one-value", f"position {where} changed", other[1], source)


def _running_max(values: Iterable[int]) -> list[int]:
    highest = 0
    result: list[int] = []
    for value in values:
        highest = max(highest, value)
        result.append(highest)
    return result


# Ordering rules: the tail or trim mark that an operation reveals constrains later operations.
#
# Each rule sorts once and sweeps once, in O(n log n).

Bound = tuple[float, int, int]
"""An operation's invocation or completion time, its bound on the tail or mark, and its index."""


def check_order(observations: ObservationIndex, report: Violations) -> None:
    """Check that no operation sees a lower tail than one that completed before it began."""
    ends: list[Bound] = []
    begins: list[Bound] = [(math.inf, observations.final.tail, FINAL)]
    for index, operation in enumerate(observations.history):
        low, high = _tail_bounds(operation, observations)
        if low and operation.completed is not None:
            ends.append((operation.completed, low, index))
        if high is not None:
            begins.append((operation.invoked, high, index))
    for earlier, index, low, high in _sweep(ends, begins):
        rule = _order_rule(observations, earlier, index)
        report.add(rule, f"the tail was already {low}, so {high} is too low", earlier, index)


def _tail_bounds(operation: Operation, observations: ObservationIndex) -> tuple[int, int | None]:
    """Return the tail's lower bound at completion and its upper bound at invocation."""
    match operation:
        case Append(records=(_,), places=((offset, _),)):
            # The entry at `offset` is written, so no later append can share that offset.
            return offset + 1, offset
        case Append(places=places):
            known = [place[0] for place in observations.places(operation)]
            acknowledged = [place[0] for place in places if place is not None]
            low = max(acknowledged) + 1 if acknowledged else 0
            return low, min(known) if known else None
        case Read(offset=offset, seen=seen) | Fill(offset=offset, seen=seen):
            if seen is Mark.UNWRITTEN:
                return 0, offset
            return (0 if seen is None else offset + 1), None
        case Scan(start=start, end=end) if end <= start:
            # An empty scan proves nothing: a follow may start above the tail and wait.
            return 0, None
        case Scan(end=end):
            return (end[0] + 1 if end[1] else end[0]), None
        case Tail(offset=tail, confirmed=confirmed):
            return (0, None) if tail is None else (tail, tail if confirmed else None)
        case Trim(mark=mark, reached=int(reached)):
            # A trim stops short of the requested mark only at the tail.
            return reached, reached if reached < mark else None
        case Handling(place=(offset, _)):
            return offset + 1, None
        case Cursors(runs=runs):
            return max(cursor[0] for _, _, cursor in runs), None
        case Trim() | Join() | Reset():
            return 0, None
        case _:
            assert_never(operation)


def _order_rule(observations: ObservationIndex, earlier: int, index: int) -> str:
    before = observations.history[earlier]
    later = None if index == FINAL else observations.history[index]
    if later is None or isinstance(later, Tail):
        return "tail"
    if isinstance(later, Trim):
        return "trim"
    if not isinstance(later, Append):
        return "unwritten"
    return "tail" if isinstance(before, Tail) else "real-time"


def check_scans_to_tail(
    observations: ObservationIndex, lost_chains: Sequence[LostChain], report: Violations
) -> None:
    """Check that a scan to the tail covered every record observed before the scan began.

    A scan may skip the offsets of a lost chain, even if they were trimmed later and so are not
    reported as lost in the final log.
    """
    begins: list[Bound] = []
    for index, operation in enumerate(observations.history):
        if isinstance(operation, Scan) and operation.to_tail and not operation.streams:
            end = operation.end
            begins.append((operation.invoked, end[0] if end[1] else end[0] - 1, index))
    if not begins:
        return
    ends: list[Bound] = []
    for index, operation in enumerate(observations.history):
        highest = _highest_record(operation)
        lost = observations.is_lost(highest) or any(chain.holds(highest) for chain in lost_chains)
        if operation.completed is not None and highest >= 0 and not lost:
            ends.append((operation.completed, highest, index))
    for earlier, index, highest, last in _sweep(ends, begins):
        report.add(
            "scan", f"the scan ended at {last}, but {highest} already existed", earlier, index
        )


def _highest_record(operation: Operation) -> int:
    """Return the highest offset at which the operation observed a record, or -1."""
    match operation:
        case Append(places=places):
            return max((place[0] for place in places if place is not None), default=-1)
        case Read(offset=offset, seen=seen) | Fill(offset=offset, seen=seen):
            return offset if isinstance(seen, tuple) or seen is Mark.DATA else -1
        case Scan(items=items):
            return items[-1][0][0] if items else -1
        case Handling(place=(offset, _)):
            return offset
        case Tail() | Trim() | Join() | Cursors() | Reset():
            return -1
        case _:
            assert_never(operation)


def check_trims(observations: ObservationIndex, options: CheckOptions, report: Violations) -> None:
    """Check that trimmed values never reappear, marks never fall, and trims were requested."""
    final = observations.final
    ends: list[Bound] = []
    # The final scan knows nothing about the trim mark below its start offset.
    begins: list[Bound] = [(math.inf, final.scanned_from, FINAL)]
    trimmed: list[tuple[int, float, int]] = []
    trimming: set[str] = set()
    for index, operation in enumerate(observations.history):
        ended = math.inf if operation.completed is None else operation.completed
        if isinstance(operation, Trim):
            if operation.reached is not None:
                trimming.add(operation.client)
                begins.append((operation.invoked, operation.reached, index))
                ends.append((ended, operation.reached, index))
                trimmed.append((operation.reached - 1, ended, index))
            continue
        if isinstance(operation, Tail | Append):
            continue
        lowest = _lowest_value(operation)
        if lowest is not None and not _is_cached(operation):
            begins.append((operation.invoked, lowest, index))
        if isinstance(operation, Read | Fill) and operation.seen is Mark.TRIMMED:
            trimmed.append((operation.offset, ended, index))
    for trim, index, mark, offset in _sweep(ends, begins):
        report.add("trim", f"{offset} was seen after a trim to {mark}", trim, index)
    _check_own_trims(observations, trimming, report)
    if not options.trims_complete:
        return
    trimmed.append((final.trimmed_below - 1, math.inf, FINAL))
    for offset, ended, index in trimmed:
        if offset >= observations.trim_bound(ended):
            report.add("untrimmed", f"no trim request covered {offset}", index)


def _check_own_trims(
    observations: ObservationIndex, trimming: set[str], report: Violations
) -> None:
    """Check that a client's cache never returns values that the same client has trimmed."""
    ends: dict[str, list[Bound]] = {client: [] for client in trimming}
    begins: dict[str, list[Bound]] = {client: [] for client in trimming}
    for index, operation in enumerate(observations.history if trimming else ()):
        client = operation.client
        if client not in trimming:
            continue
        if isinstance(operation, Trim):
            if operation.reached is not None and operation.completed is not None:
                ends[client].append((operation.completed, operation.reached, index))
        elif _is_cached(operation):
            lowest = _lowest_value(operation)
            if lowest is not None:
                begins[client].append((operation.invoked, lowest, index))
    for client in sorted(trimming):
        for trim, index, mark, offset in _sweep(ends[client], begins[client]):
            report.add("trim", f"{offset} was seen after its own trim to {mark}", trim, index)


def _is_cached(operation: Operation) -> bool:
    return isinstance(operation, Read | Scan) and operation.cached


def _lowest_value(operation: Operation) -> int | None:
    """Return the lowest offset at which the operation observed a value, or None."""
    match operation:
        case Read(offset=offset, seen=seen) | Fill(offset=offset, seen=seen):
            return offset if is_value(seen) else None
        case Scan(items=items) if items:
            return min(place[0] for place, _ in items)
        case Append() | Scan() | Tail() | Trim() | Join() | Handling() | Cursors() | Reset():
            return None
        case _:
            assert_never(operation)


def is_value(seen: Seen | None) -> bool:
    """Return True if a result shows that an offset currently holds data or junk."""
    return isinstance(seen, tuple) or seen is Mark.JUNK or seen is Mark.DATA


def check_call_order(observations: ObservationIndex, calls: list[int], report: Violations) -> None:
    """Check that an ordered client's records appear in the order of its calls."""
    history = observations.history
    last = (-1, 0)
    last_index = FINAL
    # The sort is stable, so calls with equal times stay in recorded order.
    for index in sorted(calls, key=lambda each: history[each].invoked):
        operation = history[index]
        assert isinstance(operation, Append)
        places = observations.places(operation)
        if places and min(places) <= last:
            report.add("call-order", "a later call has an earlier position", last_index, index)
        if places and max(places) > last:
            last, last_index = max(places), index


def check_batch(
    observations: ObservationIndex, index: int, call: Append, report: Violations
) -> None:
    """Check that the records of each entry of a call are appended together or not at all."""
    at = 0
    failed = False
    for count in call.entries:
        places = [observations.place(call, number) for number in range(at, at + count)]
        first = next((place for place in places if place is not None), None)
        if failed and first is not None:
            report.add("batch", "an entry was appended after a failed one", index)
            return
        # The call stopped at the first entry that got no position.
        failed = failed or None in call.places[at : at + count]
        at += count
        if first is None:
            continue
        began = first[1] - places.index(first)
        # Only the final scan shows complete entries. A trimmed one may be known only in part.
        whole = first[0] in observations.final.entries
        for number, place in enumerate(places):
            if place != (first[0], began + number) and (whole or place is not None):
                report.add("batch", "part of an entry is missing or misplaced", index)
                return


def _sweep(ends: list[Bound], begins: list[Bound]) -> list[tuple[int, int, int, int]]:
    """Find each item of `begins` whose value is below that of an earlier item of `ends`.

    Returns:
        For each such pair: the index of the completed operation, the index of the later one, the
            completed operation's value, and the later one's value.
    """
    ends.sort()
    begins.sort()
    found: list[tuple[int, int, int, int]] = []
    highest, earlier, place = -1, FINAL, 0
    count = len(ends)
    for begun, number, index in begins:
        while place < count and ends[place][0] < begun:
            if ends[place][1] > highest:
                _, highest, earlier = ends[place]
            place += 1
        if number < highest:
            found.append((earlier, index, highest, number))
    return found


_NO_TAIL = 1 << 64
"""Placeholder tail, above every offset, for a history without a final log."""


def check(
    history: Sequence[Operation],
    final: FinalLog | None,
    *,
    options: CheckOptions = DEFAULT_OPTIONS,
) -> list[Violation]:
    """Return the violations in a history. An empty list means that every rule holds.

    Args:
        history: The operations of all clients, in any order, timed on one clock.
        final: The log after every operation had ended. If None, the loss of acknowledged records
            that nobody read cannot be detected.
        options: Assumptions about the run.
    """
    final = _placeholder_final(history) if final is None else final
    report = Violations(history, options.each_max)
    observations = ObservationIndex(history, final, options, report)
    checker = _Checker(observations, options, report)
    checker.check_values()
    checker.check_appends()
    check_order(observations, report)
    checker.check_scans()
    check_scans_to_tail(observations, options.lost_chains, report)
    check_trims(observations, options, report)
    checker.check_lost()
    checker.check_final()
    if any(isinstance(each, GroupOperation) for each in history):
        check_groups(history, checker.streamed, report.add, leases=options.leases_hold)
    return report.violations


def _placeholder_final(history: Sequence[Operation]) -> FinalLog:
    """Return a placeholder final log that covers no offsets."""
    reached = (each.reached or 0 for each in history if isinstance(each, Trim))
    return FinalLog({}, _NO_TAIL, trimmed_below=max(reached, default=0), start=_NO_TAIL)


class _Checker:
    def __init__(
        self, observations: ObservationIndex, options: CheckOptions, report: Violations
    ) -> None:
        self._observations = observations
        self._options = options
        self._report = report
        self._add = report.add
        self._history = observations.history
        self._final = observations.final

    @cached_property
    def streamed(self) -> list[StreamedRecord]:
        """The history's records with known positions, in log order, with or without a stream."""
        found = []
        for index, each in enumerate(self._history):
            if not isinstance(each, Append):
                continue
            for number in range(len(each.records)):
                if (place := self._observations.place(each, number)) is not None:
                    label = each.labels[number] if each.labels else ("", None)
                    found.append(StreamedRecord(place, *label, self._gone_at(place[0]), index))
        return sorted(found, key=lambda each: each.place)

    def _gone_at(self, offset: int) -> float:
        by_others = not self._options.trims_complete and offset < self._final.trimmed_below
        if by_others or self._was_lost(offset, math.inf):
            return -math.inf
        return self._observations.trim_time(offset)

    def check_values(self) -> None:
        """Check that each observed value is unique, was appended, and is in the final log."""
        observations, final = self._observations, self._final
        for offset, source in observations.junk_at.items():
            if offset in observations.data_at:
                data = observations.data_at[offset]
                self._add("one-value", f"offset {offset} is data and junk", data, source)
            elif offset not in final.junk and not self._is_gone(offset):
                self._add("durable", f"junk at {offset} has vanished", source, FINAL)
        for place, (record, source) in observations.record_at.items():
            offset, index = place
            entry = final.entries.get(offset, ())
            if (index >= len(entry) or entry[index] != record) and not self._is_gone(offset):
                self._add("durable", f"{record} at {offset}.{index} has vanished", source, FINAL)
        for offset, source in observations.data_at.items():
            if offset not in final.entries and not self._is_gone(offset):
                self._add("durable", f"data at {offset} has vanished", source, FINAL)
        for record, (_place, source) in observations.place_of.items():
            if record not in observations.appended_by and observations.is_own(record):
                self._add("invented", f"nobody appended {record}", source)

    def check_appends(self) -> None:
        """Check each append on its own, and the call order of each ordered client."""
        observations = self._observations
        ordered: dict[str, list[int]] = {}
        for index, each in enumerate(self._history):
            if not isinstance(each, Append):
                continue
            if each.outcome is Outcome.NOT_APPENDED:
                for record, place in zip(each.records, each.places, strict=True):
                    if place is None and record in observations.place_of:
                        source = observations.place_of[record][1]
                        self._add("refused", f"{record} is in the log", index, source)
            elif each.outcome is Outcome.APPENDED and None in each.places:
                self._add("history", "an appended record has no position", index)
            if len(each.records) > 1 and not _is_increasing(observations.places(each)):
                self._add("many-order", "records of one call are out of order", index)
            if len(each.records) > 1 and each.entries:
                check_batch(observations, index, each, self._report)
            if each.ordered:
                ordered.setdefault(each.client, []).append(index)
        for calls in ordered.values():
            check_call_order(observations, calls, self._report)

    def check_scans(self) -> None:
        """Check that every scan returned exactly the records between its bounds."""
        scans = [(i, each) for i, each in enumerate(self._history) if isinstance(each, Scan)]
        places = sorted(self._observations.record_at) if scans else []
        for index, scan in scans:
            returned = [place for place, _ in scan.items]
            expected = places[bisect_left(places, scan.start) : bisect_left(places, scan.end)]
            if scan.streams:
                expected = self._check_filter(index, scan)
            if returned == expected:
                continue
            if not _is_increasing(returned):
                self._add("scan", "records are out of order or duplicated", index)
            if returned and (min(returned) < scan.start or max(returned) >= scan.end):
                self._add("scan", "records lie outside the scan's bounds", index)
            self._check_missing(index, scan, returned, expected)

    def _check_filter(self, index: int, scan: Scan) -> list[Place]:
        """Check that a scan returned only its streams, and return the positions it should have."""
        low, high = (bisect_left(self.streamed, (edge,)) for edge in (scan.start, scan.end))
        within, returned = self.streamed[low:high], dict(scan.items)
        for each in within:
            if each.stream not in scan.streams and each.place in returned:
                self._add(
                    "filter",
                    f"{returned[each.place]} belongs to another stream",
                    index,
                    each.append,
                )
        return [each.place for each in within if each.stream in scan.streams]

    def _check_missing(
        self, index: int, scan: Scan, returned: list[Place], expected: list[Place]
    ) -> None:
        ended = math.inf if scan.completed is None else scan.completed
        bound = self._observations.trim_bound(ended)
        if not self._options.trims_complete:
            bound = max(bound, self._final.trimmed_below)
        returned_set = set(returned)
        for place in expected:
            # A concurrent trim may or may not have taken effect, so both results are valid.
            may_be_gone = place[0] < bound or self._was_lost(place[0], ended)
            if place not in returned_set and not may_be_gone:
                source = self._observations.record_at[place][1]
                rule = "filter" if scan.streams else "scan"
                self._add(rule, f"{place[0]}.{place[1]} is missing", index, source)
                return

    def check_lost(self) -> None:
        """Check that losses are allowed by the options, and that lost offsets stay lost."""
        lost_at = self._observations.lost_at
        options = self._options
        if not (options.allow_lost or options.allow_lost_unshown or options.lost_chains):
            for offset, source in lost_at.items():
                self._add("lost", f"offset {offset} was lost", source)
            for start, end in self._final.lost:
                self._add("lost", f"offsets [{start}, {end}) were lost", FINAL)
            return
        for offset, source in lost_at.items():
            if offset >= self._final.scanned_from and not self._observations.is_lost(offset):
                self._add("lost", f"offset {offset} was lost, then found", source, FINAL)
        for index, operation in enumerate(self._history if lost_at else ()):
            if isinstance(operation, Read | Fill) and operation.offset in lost_at:
                source = lost_at[operation.offset]
                self._check_not_found(operation, index, source)

    def _check_not_found(self, operation: Read | Fill, index: int, source: int) -> None:
        ended = self._history[source].completed
        cached = isinstance(operation, Read) and operation.cached
        later = ended is not None and ended < operation.invoked
        if later and not cached and is_value(operation.seen):
            self._add("lost", f"lost offset {operation.offset} was found again", source, index)

    def check_final(self) -> None:
        """Check the results of fills, and that the final log has no holes."""
        final = self._final
        for index, operation in enumerate(self._history):
            if isinstance(operation, Fill) and operation.seen is Mark.UNWRITTEN:
                self._add("fill", f"offset {operation.offset} stayed unwritten", index)
        for offset in final.entries:
            if not final.scanned_from <= offset < final.tail:
                self._add("final", f"an entry at {offset} lies outside the log", FINAL)
        if not self._options.holes_closed:
            return
        for offset in range(final.scanned_from, final.tail):
            held = offset in final.entries or offset in final.junk
            if not held and not self._observations.is_lost(offset):
                self._add("final", f"offset {offset} is a hole", FINAL)

    def _is_gone(self, offset: int) -> bool:
        return offset < self._final.scanned_from or self._is_allowed_loss(offset)

    def _is_allowed_loss(self, offset: int) -> bool:
        return self._observations.is_lost(offset) and self._was_lost(offset, math.inf)

    def _was_lost(self, offset: int, time: float) -> bool:
        """Return True if `offset` was allowed to be lost by `time`, even if trimmed since."""
        if any(each.since <= time and each.holds(offset) for each in self._options.lost_chains):
            return True
        return self._options.allow_lost and self._observations.is_lost(offset)


def _is_increasing(places: list[Place]) -> bool:
    return all(places[i] < places[i + 1] for i in range(len(places) - 1))
