"""The options of a queue's worker, and the state that outlasts each of its sessions."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from corfu.client.directory import checked_name
from corfu.errors import ChangedError, UsageError
from corfu.groups.group_connection import GroupConnection
from corfu.log_internals import LogInternals
from corfu.messages import QUEUE_GROUP_SUFFIX
from corfu.places import Edge, OnLost, Place, checked_integer
from corfu.queues.jobs import JobBuffer, Outcomes
from corfu.queues.membership import QueueMembership
from corfu.queues.reading import QueueReader
from corfu.queues.table import QueueTable
from corfu.runtime.event_loop import call_soon_if_open

_NAME_MAX = 249 - len(QUEUE_GROUP_SUFFIX)
_TRIES_MAX = 1_000_000


class QueueOptions(NamedTuple):
    """The arguments of `Log.queue`."""

    name: str
    streams: tuple[str, ...]
    start: Place | Edge | datetime
    on_lost: OnLost
    idle_timeout: float | None
    tries: int | None
    dead: str | None

    def checked(self) -> QueueOptions:
        """Return these options, or raise UsageError if `tries` or `dead` is invalid."""
        tries = None if self.tries is None else checked_integer(self.tries, "tries")
        if tries is not None and not 1 <= tries <= _TRIES_MAX:
            raise UsageError(f"tries must be None or from 1 to {_TRIES_MAX:,}, not {tries!r}")
        if self.dead is not None and checked_name(self.dead) in self.streams:
            raise UsageError(
                f"dead-letter stream {self.dead!r} must not be one of the queue's input streams"
            )
        return self._replace(tries=tries)


def queue_group(name: object) -> str:
    """Return the name of a queue's consumer group. Raises UsageError if `name` is invalid."""
    if isinstance(name, str) and len(name) > _NAME_MAX:
        raise UsageError(f"a queue's name may have {_NAME_MAX} characters, not {len(name)}")
    return checked_name(name, "queue") + QUEUE_GROUP_SUFFIX


class WorkerContext:
    """What the successive sessions of one worker share.

    Attributes:
        flushes: The calls of `flush` that wait for the outcomes so far.
        has_lost_outcomes: Whether an outcome was discarded since the last such call has ended.
        is_closing: Whether the program is leaving the worker's `with` block.
        has_raised: Whether an exception is the cause of that.
    """

    def __init__(
        self, log: LogInternals, options: QueueOptions, connection: GroupConnection
    ) -> None:
        self.options = options
        self.now = log.now
        self.wall_time = log.wall_time
        self.allows_large = connection.allows_large
        self.buffer, self.outcomes = JobBuffer(), Outcomes(log.wall_time)
        self.membership = QueueMembership(connection.now, connection.lock, self.buffer)
        self.table = QueueTable(log, options.name, options.on_lost)
        self.reader = QueueReader(log, options.name, options.streams, options.on_lost)
        self.flushes: list[asyncio.Future[None]] = []
        self.has_lost_outcomes = False
        self.is_closing = self.has_raised = False
        self._changed = asyncio.Event()

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Let other threads wake the worker's tasks."""
        self.buffer.wake = self.outcomes.wake = lambda: call_soon_if_open(loop, self.wake)

    def wake(self) -> None:
        """End all present calls of `wait`."""
        self._changed.set()
        self._changed.clear()

    async def wait(self, seconds: float = math.inf) -> None:
        """Wait until something has changed, for at most `seconds`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None if seconds == math.inf else max(seconds, 0.001)):
                await self._changed.wait()

    def end_flushes(self, flushes: Iterable[asyncio.Future[None]]) -> None:
        """End calls of `flush`, whose outcomes are now stored or discarded."""
        waiting = [each for each in flushes if not each.done()]
        for flush in waiting:
            if self.has_lost_outcomes:
                why = "this worker has lost slots, or the queue was reset"
                text = f"queue {self.options.name}: {why}, so some jobs will be delivered again"
                flush.set_exception(ChangedError(text))
            else:
                flush.set_result(None)
        self.has_lost_outcomes &= not waiting

    def discard_outcomes(self) -> None:
        """Discard the outcomes that arrive while the worker has no slots."""
        for outcomes in (self.outcomes.acks, self.outcomes.retries, self.outcomes.rejections):
            for _ in range(len(outcomes)):
                outcomes.popleft()
                self.has_lost_outcomes = True
        flushes, self.flushes = self.flushes, []
        self.end_flushes(flushes)
