"""Summarizes a history by kind of operation, and formats summaries and violations for output."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from rich.table import Table

from .operations import (
    Append,
    Commit,
    Cursors,
    Fill,
    Handling,
    Join,
    Operation,
    Outcome,
    Read,
    Reset,
    Scan,
    Tail,
    Transaction,
    Trim,
)
from .violations import RULES, Violation, describe

NO_VIOLATIONS = "every rule holds"
TABLE_COLUMNS = 100
"""Fixed table width, so that numbers are never truncated to fit a terminal."""

OPERATIONS_SHOWN_MAX = 10
"""Maximum number of operations listed for one violation."""


@dataclass(frozen=True, slots=True)
class KindStats:
    """Counts and latencies of all operations of one kind.

    Attributes:
        name: Name of the kind.
        calls: Number of operations.
        answered: Number of operations with a definite result, which includes not_appended.
        records: Number of records acknowledged or returned.
        p50_s: Median latency of the answered operations. None if there are none, and for follows
            and commits, whose durations are not latencies.
        p99_s: 99th percentile of the same latencies.
        max_s: Maximum of the same latencies.
    """

    name: str
    calls: int
    answered: int
    records: int
    p50_s: float | None
    p99_s: float | None
    max_s: float | None


@dataclass(frozen=True, slots=True)
class Summary:
    """Statistics of a history.

    Attributes:
        operations: Number of operations.
        seconds: Time from the first call to the last reply.
        kinds: Statistics for each kind of operation.
    """

    operations: int
    seconds: float
    kinds: tuple[KindStats, ...]


def kind_of(operation: Operation) -> str:
    """Return the name of an operation's kind. Appends of several records are a separate kind."""
    match operation:
        case Append(records=records):
            return "append" if len(records) == 1 else "append_many"
        case Scan(followed=True):
            return "follow"
        case Tail(confirmed=False):
            return "cheap tail"
        case _:
            return type(operation).__name__.lower()


KINDS = ("append", "append_many", "read", "scan", "follow", "tail", "cheap tail", "fill", "trim")
_GROUP_KINDS = ("join", "handling", "cursors", "reset")
_TRANSACTION_KINDS = ("transaction", "commit")


def summary_of(history: Sequence[Operation]) -> Summary:
    """Return the statistics of a history."""
    names = (*KINDS, *_GROUP_KINDS, *_TRANSACTION_KINDS)
    groups: dict[str, list[Operation]] = {name: [] for name in names}
    for operation in history:
        groups[kind_of(operation)].append(operation)
    begun = min((each.invoked for each in history), default=0.0)
    ended = max((each.completed or each.invoked for each in history), default=0.0)
    kinds = tuple(_kind_stats(name, group) for name, group in groups.items() if group)
    return Summary(len(history), ended - begun, kinds)


def _kind_stats(name: str, group: Sequence[Operation]) -> KindStats:
    answered = [each for each in group if _is_answered(each)]
    latencies = [
        each.completed - each.invoked
        for each in answered
        if each.completed is not None and name not in ("follow", "commit")
    ]
    figures = (
        [percentile(latencies, share) for share in (0.5, 0.99, 1.0)] if latencies else [None] * 3
    )
    return KindStats(name, len(group), len(answered), sum(map(_records, group)), *figures)


def _is_answered(operation: Operation) -> bool:
    match operation:
        case Append(outcome=outcome) | Transaction(outcome=outcome):
            return outcome is not Outcome.UNKNOWN
        case Read(seen=seen) | Fill(seen=seen):
            return seen is not None
        case Tail(offset=offset):
            return offset is not None
        case Trim(reached=reached):
            return reached is not None
        case Reset(completed=completed):
            return completed is not None
        case Scan() | Join() | Handling() | Cursors() | Commit():
            return True


def _records(operation: Operation) -> int:
    match operation:
        case Append(places=places):
            return sum(place is not None for place in places)
        case Read(seen=tuple(records)):
            return len(records)
        case Scan(items=items):
            return len(items)
        case Handling():
            return 1
        case _:
            return 0


def percentile(values: Sequence[float], share: float) -> float:
    """Return the smallest of `values` that at least `share` of them do not exceed."""
    assert values
    assert 0 < share <= 1
    return sorted(values)[math.ceil(share * len(values)) - 1]


def summary_table(summary: Summary) -> Table:
    """Return a table of the statistics by kind, with latencies in milliseconds."""
    table = Table(box=None, pad_edge=False)
    table.add_column("operation", no_wrap=True)
    for heading in ("calls", "answered", "records", "calls/s", "p50 ms", "p99 ms", "max ms"):
        table.add_column(heading, justify="right", no_wrap=True)
    for kind in summary.kinds:
        rate = kind.calls / summary.seconds if summary.seconds else 0.0
        latencies = (kind.p50_s, kind.p99_s, kind.max_s)
        table.add_row(
            kind.name,
            *(f"{number:,}" for number in (kind.calls, kind.answered, kind.records)),
            f"{rate:,.1f}",
            *("-" if seconds is None else f"{seconds * 1e3:,.1f}" for seconds in latencies),
        )
    return table


def describe_violation(
    violation: Violation, history: Sequence[Operation], where: Callable[[int], str | None]
) -> Iterator[str]:
    """Yield the lines that report a violation: the rule, the finding and the operations.

    Args:
        violation: The violation to report.
        history: The history in which it was found.
        where: Returns the file and line of an operation, given its index.
    """
    yield f"VIOLATION of {violation.rule}: {RULES[violation.rule]}"
    yield f"  {violation.finding}"
    for index in islice(dict.fromkeys(violation.operations), OPERATIONS_SHOWN_MAX):
        place = where(index)
        yield f"  {describe(history, index)}{'' if place is None else f'  ({place})'}"


def violation_json(violation: Violation) -> dict[str, object]:
    """Return a violation as printed by `-o json`."""
    return {
        "rule": violation.rule,
        "finding": violation.finding,
        "operations": list(violation.operations),
        "message": violation.message,
    }


def summary_json(summary: Summary) -> dict[str, object]:
    """Return a summary as printed by `-o json`."""
    return {
        "operations": summary.operations,
        "seconds": round(summary.seconds, 3),
        "kinds": [
            {
                "kind": kind.name,
                "calls": kind.calls,
                "answered": kind.answered,
                "records": kind.records,
                "p50_ms": _ms(kind.p50_s),
                "p99_ms": _ms(kind.p99_s),
                "max_ms": _ms(kind.max_s),
            }
            for kind in summary.kinds
        ],
    }


def _ms(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds * 1e3, 3)
