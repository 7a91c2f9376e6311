"""The rows with which a queue changes its streams. No I/O.

Like those of jobs, their values begin with a fence, and a reset makes them obsolete.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Collection
from typing import NamedTuple

from corfu.groups.heartbeat import StreamsChangedError
from corfu.queues.claims import fence_of
from corfu.queues.view import QueueView
from corfu.types import Position

STREAMS_KEY = b"T"
"""The key of the `StreamsRow`. Followed by a removed stream's name, it is the key of its cursor."""

SUSPENDED_PREFIX = b"Z"
"""A job of a removed stream, as a parked row with the stream's name. No worker claims it."""

_HEAD = struct.Struct(">QQB")
_CURSOR = struct.Struct(">QQI")


class Step(enum.IntEnum):
    """The steps of a change. The numbers are stored."""

    SCAN = 0
    RESUME = 1
    DONE = 2


class StreamsRow(NamedTuple):
    """The last change: its `GroupInputs.version`, its step, and the new and previous streams."""

    version: int
    step: int
    streams: tuple[str, ...]
    previous: tuple[str, ...] = ()

    def encode(self, fence: int) -> bytes:
        """Return the row's value."""
        names = "\n".join(map(" ".join, (self.streams, self.previous)))
        return _HEAD.pack(fence, self.version, self.step) + names.encode()


def streams_row(view: QueueView) -> StreamsRow | None:
    """Return the last change since the queue's last reset, if there is one."""
    if (value := view.rows.get(STREAMS_KEY)) is None or fence_of(value) < view.reset_fence:
        return None
    _, version, step = _HEAD.unpack_from(value)
    streams, _, previous = value[_HEAD.size :].decode().partition("\n")
    return StreamsRow(version, step, tuple(streams.split()), tuple(previous.split()))


def cursor_row(stream: str, fence: int, cursor: Position | None) -> dict[bytes, bytes | None]:
    """Return the row of a removed stream's cursor, or with None, the deletion of that row."""
    return {STREAMS_KEY + stream.encode(): cursor and _CURSOR.pack(fence, *cursor)}


def removed_cursors(view: QueueView) -> dict[str, Position]:
    """Return the position from which each removed stream's records without rows are unfinished."""
    return {
        key[1:].decode(): Position(*_CURSOR.unpack(value)[1:])
        for key, value in (view.rows.items() if STREAMS_KEY in view.rows else ())
        if key[:1] == STREAMS_KEY != key and fence_of(value) >= view.reset_fence
    }


def check_streams(view: QueueView, queue: str, streams: Collection[str]) -> None:
    """Raise UsageError if a worker's writes could pass jobs that it does not read."""
    if (row := streams_row(view)) and (row.step != Step.DONE or set(row.streams) != set(streams)):
        raise StreamsChangedError(
            f"the streams of queue {queue} were changed to {list(row.streams)}: restart this "
            "worker with those"
        )
