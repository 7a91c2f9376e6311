"""Encodes and decodes histories as JSON lines, one operation per line.

A history may also have lines for the final log and one line of checker options. The lines may be in
any order, and spread over several files.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, get_args

import msgspec

from corfu.types import Range

from .operations import (
    Append,
    Fill,
    FinalLog,
    GroupOperation,
    Mark,
    Operation,
    Outcome,
    Place,
    Read,
    Scan,
    Seen,
    Tail,
    TransactionOperation,
    Trim,
)
from .options import CheckOptions


class HistoryFormatError(ValueError):
    """A line of a history is malformed."""


Item = tuple[Place, str]

_ENTRIES_PER_LINE = 1_000
_OPTIONAL = ("labels", "streams", "stream_ordered")

_STORED_OPTIONS = {"appends_complete": bool, "own_prefix": str, "trims_complete": bool}
_STORED_OPTIONS |= {"allow_lost": bool, "allow_lost_unshown": bool, "holes_closed": bool}
"""Checker options that a history file can store, and their types."""

_CONVERTED_OPERATIONS: dict[str, type[GroupOperation | TransactionOperation]] = {
    kind.__name__.lower(): kind for kind in get_args(GroupOperation | TransactionOperation)
}
"""Operations whose lines have exactly their fields."""


def encode_history(
    history: Iterable[Operation], final: FinalLog | None, options: CheckOptions | None = None
) -> Iterator[str]:
    """Yield the lines of a history, without newlines. The final log comes last.

    Args:
        history: The operations.
        final: The final log, if it was read.
        options: Checker options to store for a later check.
    """
    if options is not None:
        known = {name: getattr(options, name) for name in _STORED_OPTIONS}
        yield _line({"op": "options", **known})
    for operation in history:
        yield encode_operation(operation)
    if final is None:
        return
    head = {
        "op": "final",
        "tail": final.tail,
        "trimmed_below": final.trimmed_below,
        "junk": sorted(final.junk),
        "lost": [list(each) for each in final.lost],
        "start": final.start,
        "skipped": [list(each) for each in final.skipped],
    }
    yield _line(head)
    entries = [[offset, list(final.entries[offset])] for offset in sorted(final.entries)]
    for start in range(0, len(entries), _ENTRIES_PER_LINE):
        yield _line({"op": "entries", "entries": entries[start : start + _ENTRIES_PER_LINE]})


class HistoryReader:
    """Incremental parser for the lines of a history, from any number of files.

    Attributes:
        history: The operations read so far, in line order.
        options: The checker options read, or None.
    """

    def __init__(self) -> None:
        self.history: list[Operation] = []
        self.options: CheckOptions | None = None
        self._final: FinalLog | None = None
        self._entries: dict[int, tuple[str, ...]] = {}
        # Intern repeated scan items, so that an hour of scans and follows fits in memory.
        self._items: dict[tuple[int, int, str], Item] = {}

    def read(self, line: str) -> bool:
        """Parse one line, and return True if it was an operation.

        Raises:
            HistoryFormatError: The line is malformed.
        """
        try:
            fields = json.loads(line)
            match fields["op"]:
                case "final":
                    self._end(_decode_final(fields, self._entries))
                case "entries":
                    for offset, records in fields["entries"]:
                        self._entries[int(offset)] = tuple(map(str, records))
                case "options":
                    self.options = _decode_options(fields)
                case _:
                    self.history.append(_decode(fields, self._items))
                    return True
        except HistoryFormatError:
            raise
        except json.JSONDecodeError as error:
            raise HistoryFormatError("invalid JSON: expected a line of a history") from error
        except (
            *(ValueError, TypeError, KeyError, IndexError, msgspec.ValidationError),
            # Caused by an infinite offset, or by deeply nested brackets.
            *(OverflowError, RecursionError),
        ) as error:
            raise HistoryFormatError(repr(error)) from error
        return False

    def _end(self, final: FinalLog) -> None:
        if self._final is not None:
            raise HistoryFormatError("found a second final log: expected at most one")
        self._final = final

    def final(self) -> FinalLog | None:
        """Return the final log, or None if there is none. Call this after the last line.

        Raises:
            HistoryFormatError: The final log is incomplete.
        """
        if self._final is None and self._entries:
            raise HistoryFormatError("found 'entries' lines, but the 'final' line is missing")
        return self._final


def decode_history(lines: Iterable[str]) -> tuple[list[Operation], FinalLog | None]:
    """Parse the output of `encode_history`, skipping empty lines.

    Raises:
        HistoryFormatError: A line is malformed. The message includes its number.
    """
    reader = HistoryReader()
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            reader.read(line)
        except HistoryFormatError as error:
            raise HistoryFormatError(f"line {number}: {error}") from error
    return reader.history, reader.final()


def encode_operation(operation: Operation) -> str:
    """Return the JSON line of one operation."""
    fields: dict[str, object] = {"op": type(operation).__name__.lower()}
    if isinstance(operation, Scan):
        fields |= msgspec.to_builtins(replace(operation, items=()))
        fields["items"] = [[offset, index, key] for (offset, index), key in operation.items]
        if operation.slot is None:
            del fields["slot"]
    else:
        fields |= msgspec.to_builtins(operation)
    if isinstance(operation, Append | Scan):
        # These are left out if they are empty or false.
        fields = {name: value for name, value in fields.items() if value or name not in _OPTIONAL}
    return _line(fields)


def _line(fields: object) -> str:
    return json.dumps(fields, separators=(",", ":"))


def _decode(fields: dict[str, Any], known: dict[tuple[int, int, str], Item]) -> Operation:
    invoked = float(fields["invoked"])
    completed = None if fields["completed"] is None else float(fields["completed"])
    if not math.isfinite(invoked) or (completed is not None and not completed >= invoked):
        raise HistoryFormatError("invoked must be finite, and completed must not be before it")
    client = str(fields["client"])
    match fields["op"]:
        case "append":
            return _decode_append(fields, invoked, completed, client)
        case "read":
            offset, seen, index = int(fields["offset"]), _seen(fields["seen"]), fields["index"]
            index = None if index is None else int(index)
            return Read(invoked, completed, client, offset, seen, index, bool(fields["cached"]))
        case "scan":
            start, end = _place(fields["start"]), _place(fields["end"])
            items = tuple(
                [known.get(tuple(each)) or _item(each, known) for each in fields["items"]]
            )
            cached, followed = bool(fields["cached"]), bool(fields.get("followed"))
            to_tail, streams = (
                bool(fields.get("to_tail")),
                tuple(map(str, fields.get("streams", ()))),
            )
            if (slot := _number(fields.get("slot"))) is not None and not streams:
                raise HistoryFormatError("a scan with a slot must also have streams")
            options = cached, followed, to_tail, streams, slot
            return Scan(invoked, completed, client, start, end, items, *options)
        case "tail":
            tail = _number(fields["offset"])
            return Tail(invoked, completed, client, tail, bool(fields["confirmed"]))
        case "fill":
            offset, seen = int(fields["offset"]), _seen(fields["seen"])
            return Fill(invoked, completed, client, offset, seen)
        case "trim":
            mark, reached = int(fields["mark"]), _number(fields["reached"])
            return Trim(invoked, completed, client, mark, reached)
        case "cursors" if not fields["runs"]:
            raise HistoryFormatError("runs is empty: expected at least one slot range")
        case name if name in _CONVERTED_OPERATIONS:
            return msgspec.convert(fields, _CONVERTED_OPERATIONS[name])
        case other:
            raise HistoryFormatError(f"unknown operation {other!r}")


def _decode_append(
    fields: dict[str, Any], invoked: float, completed: float | None, client: str
) -> Append:
    records = tuple(map(str, fields["records"]))
    places = tuple(None if each is None else _place(each) for each in fields["places"])
    if len(places) != len(records):
        raise HistoryFormatError("places must have one element per record")
    outcome, ordered = Outcome(fields["outcome"]), bool(fields["ordered"])
    # Older histories do not have this field.
    entries = tuple(map(int, fields.get("entries", ())))
    if entries and (min(entries) < 1 or sum(entries) != len(records)):
        raise HistoryFormatError(
            "entries must be positive counts that add up to the number of records"
        )
    labels = tuple((str(name), _number(slot)) for name, slot in fields.get("labels", ()))
    if labels and len(labels) != len(records):
        raise HistoryFormatError("labels must have one element per record")
    details = outcome, ordered, entries, labels, bool(fields.get("stream_ordered"))
    return Append(invoked, completed, client, records, places, *details)


def _decode_final(head: dict[str, Any], entries: dict[int, tuple[str, ...]]) -> FinalLog:
    """Build the final log. Later lines add to `entries`."""
    return FinalLog(
        entries=entries,
        tail=int(head["tail"]),
        junk=frozenset(map(int, head["junk"])),
        trimmed_below=int(head["trimmed_below"]),
        lost=tuple((int(start), int(end)) for start, end in head["lost"]),
        start=int(head.get("start", 0)),
        skipped=tuple(Range(*each) for each in head.get("skipped", ())),
    )


def _decode_options(fields: dict[str, Any]) -> CheckOptions:
    known = {name: kind(fields[name]) for name, kind in _STORED_OPTIONS.items() if name in fields}
    unknown = sorted(set(fields) - set(known) - {"op"})
    if unknown:
        raise HistoryFormatError(f"unknown options: {', '.join(unknown)}")
    return CheckOptions(**known)


def _place(value: Any) -> Place:
    offset, index = value
    return int(offset), int(index)


def _item(value: Any, known: dict[tuple[int, int, str], Item]) -> Item:
    offset, index, key = value
    item = ((int(offset), int(index)), str(key))
    known[*item[0], item[1]] = item
    return item


def _number(value: Any) -> int | None:
    return None if value is None else int(value)


def _seen(value: Any) -> Seen | None:
    if value is None:
        return None
    return Mark(value) if isinstance(value, str) else tuple(map(str, value))
