"""The calls that append one line or JSON object of the input of `corfu append` to a log."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Generic, TypeVar

import corfu
from corfu.client.appends.packing import Submitted
from corfu.formats.labels import Headers
from corfu.types import Position

from .json_input import InputRecord

Item = TypeVar("Item")
Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class RecordWriter(Generic[Item]):
    """Two ways to append the items of the input. Only `append` accepts a large record."""

    submit_each: Callable[[list[Item]], Iterator[Submitted]]
    """Returns an iterator that submits one item at each step."""
    append: Callable[[Item], Awaitable[Position]]


def line_writer(
    log: corfu.Log,
    *,
    name: str | None = None,
    separator: bytes | None = None,
    key: bytes | None = None,
    headers: Headers = (),
) -> RecordWriter[bytes]:
    """Return the writer of lines to the stream `name`, or without a stream if that is None.

    The record key is the text before `separator`, or `key` if there is no separator.
    """
    if name is None:
        return RecordWriter(partial(map, log.submit), log.append)

    stream, given = log.stream(name), headers or None

    def call_each(call: Callable[..., Result], lines: list[bytes]) -> Iterator[Result]:
        if separator is None:
            return (call(line, key=key, headers=given) for line in lines)
        return (
            call(data, key=before, headers=given) if found else call(before, headers=given)
            for line in lines
            for before, found, data in [line.partition(separator)]
        )

    def append(line: bytes) -> Awaitable[Position]:
        return next(call_each(stream.append, [line]))

    return RecordWriter(partial(call_each, stream.submit), append)


def json_writer(log: corfu.Log) -> RecordWriter[InputRecord]:
    """Return the writer of records that name their own stream, key, headers and time."""

    def submit(record: InputRecord) -> Submitted:
        if record.stream is None:
            return log.submit(record.data or b"")
        return log.stream(record.stream).submit(
            record.data, key=record.key, headers=record.headers, time=record.time
        )

    def append(record: InputRecord) -> Awaitable[Position]:
        if record.stream is None:
            return log.append(record.data or b"")
        return log.stream(record.stream).append(
            record.data, key=record.key, headers=record.headers, time=record.time
        )

    return RecordWriter(partial(map, submit), append)
