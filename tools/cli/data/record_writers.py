"""The calls that append one line or JSON object of the input of `corfu append` to a log."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Generic, NoReturn, TypeVar

import corfu
from corfu.client.appends.packing import Submitted
from corfu.errors import UsageError
from corfu.formats.labels import Headers
from corfu.types import Position

from .json_input import InputRecord
from .row_import import RowImporter
from .text_input import shown

Item = TypeVar("Item")
Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class RecordWriter(Generic[Item]):
    """Two ways to append the items of the input. Only `append` accepts all of them."""

    submit_each: Callable[[list[Item]], Iterator[Submitted]]
    """Returns an iterator that submits one item at each step, up to the first row of a table."""
    append: Callable[[list[Item]], Awaitable[Sequence[Position]]]
    """Appends the first item, and possibly some of the next ones."""


def line_writer(
    log: corfu.Log,
    *,
    name: str | None = None,
    separator: bytes | None = None,
    key: bytes | None = None,
    headers: Headers = (),
) -> RecordWriter[bytes]:
    """Return the writer of lines to the stream `name`, or without a stream if that is None.

    The record key is the text before `separator`, or `key` if that is None. A line without the
    separator raises UsageError.
    """

    async def append_plain(lines: list[bytes]) -> Sequence[Position]:
        return [await log.append(lines[0])]

    if name is None:
        return RecordWriter(partial(map, log.submit), append_plain)

    stream, given = log.stream(name), headers or None

    def call_each(call: Callable[..., Result], lines: list[bytes]) -> Iterator[Result]:
        if separator is None:
            return (call(line, key=key, headers=given) for line in lines)
        return (
            call(data, key=before, headers=given) if found else _refuse(line, separator)
            for line in lines
            for before, found, data in [line.partition(separator)]
        )

    async def append(lines: list[bytes]) -> Sequence[Position]:
        return [await next(call_each(stream.append, lines))]

    return RecordWriter(partial(call_each, stream.submit), append)


def _refuse(line: bytes, separator: bytes) -> NoReturn:
    if not line:
        raise UsageError("the line is empty, but --key-sep needs a key in every line: remove it")
    raise UsageError(
        f"the key separator {shown(separator)} is missing in {shown(line)}: correct the line or "
        "--key-sep"
    )


def json_writer(log: corfu.Log, *, is_renamed: bool = False) -> RecordWriter[InputRecord]:
    """Return the writer of records that name their own stream, key, headers and time.

    `is_renamed` indicates that the user has chosen the stream of all records.
    """
    rows = RowImporter(log, accepts_streams=is_renamed)

    def submit(record: InputRecord) -> Submitted:
        if record.stream is None:
            return log.submit(record.data or b"")
        return log.stream(record.stream).submit(
            record.data, key=record.key, headers=record.headers, time=record.time
        )

    def submit_each(records: list[InputRecord]) -> Iterator[Submitted]:
        return map(submit, takewhile(lambda record: not record.is_row, records))

    async def append(records: list[InputRecord]) -> Sequence[Position]:
        record = records[0]
        if record.is_row:
            return await rows.commit(records)
        if record.stream is None:
            return [await log.append(record.data or b"")]
        position = await log.stream(record.stream).append(
            record.data, key=record.key, headers=record.headers, time=record.time
        )
        return [position]

    return RecordWriter(submit_each, append)
