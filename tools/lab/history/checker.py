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
from bisect import bisect_left
from collections.abc import Sequence
from functools import cached_property
from itertools import pairwise

from .groups import StreamedRecord, check_groups
from .observations import ObservationIndex
from .operations import (
    Append,
    Commit,
    Fill,
    FinalLog,
    GroupOperation,
    Mark,
    Operation,
    Outcome,
    Place,
    Read,
    Scan,
    Trim,
)
from .options import DEFAULT_OPTIONS, CheckOptions
from .ordering import (
    check_batch,
    check_call_order,
    check_order,
    check_scans_to_tail,
    check_trims,
    is_value,
    required_scan_ends,
)
from .transactions import check_transactions
from .violations import FINAL, Violation, Violations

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
            that nobody read cannot be detected, and transactions are checked only if the history
            has their commits.
        options: Assumptions about the run.
    """
    has_commits = final is not None or any(isinstance(each, Commit) for each in history)
    final = _placeholder_final(history) if final is None else final
    report = Violations(history, options.each_max)
    observations = ObservationIndex(history, final, options, report)
    checker = _Checker(observations, options, report)
    checker.check_values()
    checker.check_appends()
    check_call_order(observations, report)
    check_order(observations, report)
    checker.check_scans()
    check_scans_to_tail(observations, options.lost_chains, report)
    check_trims(observations, options, report)
    checker.check_lost()
    checker.check_final()
    if any(isinstance(each, GroupOperation) for each in history):
        check_groups(history, checker.streamed, report.add, leases=options.leases_hold)
    if has_commits:
        check_transactions(history, report.add)
    return report.violations


def check_transaction_history(history: Sequence[Operation]) -> list[Violation]:
    """Return the violations of strict serializability. The history must have all commits."""
    report = Violations(history, DEFAULT_OPTIONS.each_max)
    check_transactions(history, report.add)
    return report.violations


def check_append_order(history: Sequence[Operation], final: FinalLog) -> list[Violation]:
    """Return only the violations of uniqueness and call order, which no deletion can cause."""
    options = CheckOptions(appends_complete=False)
    report = Violations(history, options.each_max)
    check_call_order(ObservationIndex(history, final, options, report), report)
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
            elif not final.is_junk(offset) and not self._is_gone(offset):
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
        """Check each append on its own."""
        observations = self._observations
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

    def check_scans(self) -> None:
        """Check that every scan returned exactly the records between its bounds."""
        scans = [(i, each) for i, each in enumerate(self._history) if isinstance(each, Scan)]
        places = sorted(self._observations.record_at) if scans else []
        ends = required_scan_ends(self._history)
        for index, scan in scans:
            returned = [place for place, _ in scan.items]
            if scan.streams:
                expected = self._check_filter(index, scan, max(scan.end, (ends.get(index, 0), 0)))
            else:
                expected = places[bisect_left(places, scan.start) : bisect_left(places, scan.end)]
            if returned == expected:
                continue
            if not _is_increasing(returned):
                self._add("scan", "records are out of order or duplicated", index)
            if returned and (min(returned) < scan.start or max(returned) >= scan.end):
                self._add("scan", "records lie outside the scan's bounds", index)
            self._check_missing(index, scan, returned, expected)

    def _check_filter(self, index: int, scan: Scan, end: Place) -> list[Place]:
        """Check that a scan has only its streams and key. Return the positions it should have."""
        low, high = (bisect_left(self.streamed, (edge,)) for edge in (scan.start, end))
        expected, returned = [], dict(scan.items)
        for each in self.streamed[low:high]:
            if each.stream in scan.streams and scan.slot in (None, each.slot):
                expected.append(each.place)
            elif each.place in returned:
                other = "key" if each.stream in scan.streams else "stream"
                finding = f"{returned[each.place]} belongs to another {other}"
                self._add("filter", finding, index, each.append)
        return expected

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
        for offset in (at for part in final.unskipped(final.scanned_from) for at in part):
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
    return all(first < second for first, second in pairwise(places))
