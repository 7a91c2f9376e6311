"""Ordering rules: the tail or trim mark that an operation reveals constrains later operations.

Each rule sorts once and sweeps once, in O(n log n).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import assert_never

from .observations import ObservationIndex
from .operations import (
    Append,
    Commit,
    Cursors,
    Fill,
    Handling,
    Join,
    Mark,
    Operation,
    Place,
    Read,
    Reset,
    Scan,
    Seen,
    Tail,
    Transaction,
    Trim,
)
from .options import CheckOptions, LostChain
from .violations import FINAL, Violations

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
        case Trim() | Join() | Reset() | Transaction() | Commit():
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


def required_scan_ends(history: Sequence[Operation]) -> dict[int, int]:
    """Return the offset that each read by key to the tail must have reached, by its index.

    The records of a filtered read do not show how far it has read. It is linearizable if it covers
    every offset at which any record was observed before it began.
    """
    begins = [
        (each.invoked, 0, index)
        for index, each in enumerate(history)
        if isinstance(each, Scan) and each.to_tail and each.slot is not None
    ]
    ends = [
        (each.completed, _highest_record(each) + 1, index)
        for index, each in enumerate(history if begins else ())
        if each.completed is not None
    ]
    return {index: end for _, index, end, _ in _sweep(ends, begins)}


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
        case Tail() | Trim() | Join() | Cursors() | Reset() | Transaction() | Commit():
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
        case Transaction() | Commit():
            return None
        case _:
            assert_never(operation)


def is_value(seen: Seen | None) -> bool:
    """Return True if a result shows that an offset currently holds data or junk."""
    return isinstance(seen, tuple) or seen is Mark.JUNK or seen is Mark.DATA


def check_call_order(observations: ObservationIndex, report: Violations) -> None:
    """Check that each client's records appear in the order of its calls, as far as it guarantees.

    The rule covers every record in the log, also those of calls whose outcome is unknown.
    """
    calls = [(at, each) for at, each in enumerate(observations.history) if isinstance(each, Append)]
    # The sort is stable, so calls with equal times stay in recorded order.
    calls.sort(key=lambda each: each[1].invoked)
    highest: dict[tuple[str, str | None], tuple[Place, int]] = {}
    for index, call in calls:
        for stream, places in _ordered_places(observations, call).items():
            last, last_index = highest.get((call.client, stream), ((-1, 0), FINAL))
            if min(places) <= last:
                rule = "call-order" if stream is None else "stream-order"
                finding = f"a later call has an earlier position{f' in {stream}' if stream else ''}"
                report.add(rule, finding, last_index, index)
            if max(places) > last:
                highest[call.client, stream] = max(places), index


def _ordered_places(observations: ObservationIndex, call: Append) -> dict[str | None, list[Place]]:
    """Group a call's known positions by the stream whose order they keep. None is all streams."""
    grouped: dict[str | None, list[Place]] = {}
    for number in range(len(call.records) if call.ordered or call.stream_ordered else 0):
        if (place := observations.place(call, number)) is not None:
            stream = call.labels[number][0] if call.labels else ""
            grouped.setdefault(None if call.ordered else stream, []).append(place)
    return grouped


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
