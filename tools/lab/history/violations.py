"""The rules of the history checker, and the violations that it reports."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import assert_never

from .groups import GROUP_RULES
from .operations import (
    Append,
    Commit,
    Cursors,
    Fill,
    Get,
    Handling,
    Items,
    Join,
    Mark,
    Operation,
    Put,
    Read,
    Reset,
    Scan,
    Seen,
    Step,
    Tail,
    Transaction,
    Trim,
)
from .transactions import TRANSACTION_RULES

FINAL = -1
"""Operation index that refers to the final log."""


STREAM_RULES = {
    "filter": "a filtered reader gets exactly those records that belong to its streams and key",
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
    "stream-order": "a client's records of one stream, or of none, are in the order of its calls",
    "scan": "a scan or follow returns exactly the records between its bounds, in order; "
    "a scan to the tail returns all records that existed when it began",
    "trim": "no value is returned below a mark that trim() has returned; marks never decrease, "
    "and reach the requested offset or the tail",
    "untrimmed": "only offsets covered by a trim request are trimmed",
    "fill": "a filled offset is not unwritten",
    "lost": "no offset is lost (unless allowed), and a lost offset stays lost",
    "final": "the final log has no hole between its trim mark and its tail",
    **STREAM_RULES,
    **TRANSACTION_RULES,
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
            bounds += "" if operation.slot is None else f", slot {operation.slot}"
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
        case Transaction() | Commit():
            return _describe_transaction(operation)
        case _:
            assert_never(operation)


def _describe_transaction(operation: Transaction | Commit) -> str:
    name, steps = operation.name, operation.steps
    text = ", ".join(map(_describe_step, steps[:6])) + (", ..." if steps[6:] else "")
    if isinstance(operation, Commit):
        return f"commit of {name} ({text}) at {operation.place[0]}.{operation.place[1]}"
    return f"transaction {name} ({text}) -> {operation.outcome.value}"


def _describe_step(step: Step) -> str:
    match step:
        case Get(table=table, key=key, value=value):
            return f"get {table}[{key}] -> {value!r:.40}"
        case Items(table=table, rows=rows):
            return f"items of {table} -> {len(rows)} rows"
        case Put(table=table, key=key, value=value):
            return f"put {table}[{key}] = {value!r:.40}"
        case _:
            assert_never(step)


def _describe_seen(seen: Seen | None) -> str:
    if seen is None:
        return "no answer"
    return seen.value if isinstance(seen, Mark) else " ".join(seen[:4])
