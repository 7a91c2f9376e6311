"""The calls that append one line or JSON object of the input of `corfu append` to a log."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Generic, TypeVar

import corfu
from corfu.client.packing import Submitted
from corfu.labels import Headers
from corfu.types import Position

from .json_input import InputRecord

Item = TypeVar("Item")
Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class RecordWriter(Generic[Item]):
    """Two ways to append an item of the input. Only `append` accepts a large record."""

    submit: Callable[[Item], Submitted]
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
        return RecordWriter(log.submit, log.append)

    def bind(call: Callable[..., Result]) -> Callable[[bytes], Result]:
        given = headers or None
        if separator is None:
            return partial(call, key=key, headers=given)

        def write(line: bytes) -> Result:
            before, found, data = line.partition(separator)
            return call(data, key=before, headers=given) if found else call(line, headers=given)

        return write

    stream = log.stream(name)
    return RecordWriter(bind(stream.submit), bind(stream.append))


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

    return RecordWriter(submit, append)
