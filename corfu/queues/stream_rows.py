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

STREAMS_KEY = b"T"

SUSPENDED_PREFIX = b"Z"
"""A job of a removed stream, as a parked row with the stream's name. No worker claims it."""

_HEAD = struct.Struct(">QQB")


class Step(enum.IntEnum):
    """The steps of a change. The numbers are stored."""

    SCAN = 0
    RESUME = 1
    DONE = 2


class StreamsRow(NamedTuple):
    """The last change: its `GroupInputs.version`, its present step, and the new streams."""

    version: int
    step: int
    streams: tuple[str, ...]

    def encode(self, fence: int) -> bytes:
        """Return the row's value."""
        return _HEAD.pack(fence, self.version, self.step) + " ".join(self.streams).encode()


def streams_row(view: QueueView) -> StreamsRow | None:
    """Return the last change since the queue's last reset, if there is one."""
    if (value := view.rows.get(STREAMS_KEY)) is None or fence_of(value) < view.reset_fence:
        return None
    _, version, step = _HEAD.unpack_from(value)
    return StreamsRow(version, step, tuple(value[_HEAD.size :].decode().split()))


def check_streams(view: QueueView, queue: str, streams: Collection[str]) -> None:
    """Raise UsageError if a worker's writes could pass jobs that it does not read."""
    if (row := streams_row(view)) and (row.step != Step.DONE or set(row.streams) != set(streams)):
        raise StreamsChangedError(
            f"the streams of queue {queue} were changed to {list(row.streams)} while this worker "
            "was unreachable: restart it with those"
        )
