"""Joins a group or a queue, and first changes its streams if they are not the member's.

Rule `streams-change-when-empty`: all members read the same streams. One that names others waits in
the background, so that a rolling restart can proceed, and changes them once the rest have left.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, TypeVar

from corfu.api.internals import LogInternals
from corfu.api.retries import LASTING_ERRORS, ConsumerBackoff, retry
from corfu.errors import UsageError
from corfu.groups.group_connection import GroupConnection
from corfu.groups.heartbeat import HeartbeatSource, StreamsChangedError
from corfu.groups.reader_state import ORIGIN
from corfu.messages import QUEUE_GROUP_SUFFIX, GroupInputs, InputChange
from corfu.runtime.event_loop import ThreadSafeEvent, background_task
from corfu.runtime.loggers import warn_always
from corfu.types import Position

T = TypeVar("T")

_POLL_S = 0.5


class QueueInputs(Protocol):
    """The part of a change that concerns a queue's table."""

    async def check(self, inputs: GroupInputs, change: InputChange) -> None:
        """Raise UsageError if a change is too large."""

    async def apply(
        self, inputs: GroupInputs, read_inputs: Callable[[], Awaitable[GroupInputs]]
    ) -> Position:
        """Apply the change from `inputs.previous`. Return where removed streams would continue."""


class GroupJoiner:
    """Takes one member or worker into its group. Create it in the log's event loop.

    Attributes:
        inputs: The group's inputs when it was last opened.
        has_joined: Whether a heartbeat was accepted.
    """

    def __init__(
        self,
        log: LogInternals,
        connection: GroupConnection,
        group: str,
        streams: Sequence[str],
        start: Position | None,
        queue: QueueInputs | None = None,
    ) -> None:
        self._log = log
        self._connection = connection
        self._group = group
        self._streams = tuple(sorted(set(streams)))
        self._start = start
        self._queue = queue
        self._title = (
            f"queue {group.removesuffix(QUEUE_GROUP_SUFFIX)}" if queue else f"group {group}"
        )
        self._is_ready = self._is_stopped = self._is_checked = False
        self._waiting: asyncio.Task[None] | None = None
        self._settled = ThreadSafeEvent()
        self.inputs = GroupInputs(self._streams, self._streams)
        self.has_joined = False

    async def open(self) -> None:
        """Open or create the group, and change its streams if that is necessary and possible.

        Raises:
            UsageError: The change is not allowed.
            UnavailableError: A request timed out. The next member completes any change.
        """
        connection, deadline = self._connection, self._log.deadline
        while True:
            inputs = self.inputs = await connection.open_group(
                self._group, self._streams, self._start, deadline(None)
            )
            self._is_ready = inputs.streams == self._streams and not inputs.previous
            if self._is_ready:
                return
            change = await self._next_change(inputs)
            if await connection.change_inputs(change, deadline(None)):
                if change.streams:
                    text = "%s now reads %s instead of %s"
                    warn_always(text, self._title, list(change.streams), list(inputs.streams))
            elif change.streams:
                return

    async def _next_change(self, inputs: GroupInputs) -> InputChange:
        if self._queue is None and self._group.endswith(QUEUE_GROUP_SUFFIX):
            raise UsageError(f"only a queue's workers can change the streams of {self._title}")
        if self._queue is not None and inputs.previous:
            start = await self._queue.apply(inputs, self._read_inputs)
            return InputChange(inputs.version, (), start, True)
        if set(inputs.streams).isdisjoint(self._streams):
            raise UsageError(
                f"{self._title} reads {', '.join(inputs.streams)}, not {', '.join(self._streams)}, "
                "and a change must keep at least one stream: add the new streams first, and then "
                "remove the old ones"
            )
        change = InputChange(
            inputs.version, self._streams, self._start or ORIGIN, bool(self._queue)
        )
        # A refusal after the wait would leave the queue without workers.
        if self._queue is not None and not self._is_checked:
            await self._queue.check(inputs, change)
            self._is_checked = True
        return change

    async def run(self, source: HeartbeatSource, entered: Callable[[], None]) -> None:
        """After `open`, send heartbeats until the member has left.

        `entered` is called once the member has joined, or has begun to wait.
        """

        def admitted() -> None:
            if not self.has_joined:
                self.has_joined = True
                self._settled.notify()
                entered()

        try:
            while self._is_ready or await self._wait(entered):
                try:
                    return await self._connection.send_heartbeats(source, admitted)
                except StreamsChangedError:
                    if self.has_joined:
                        raise
                    self._is_ready = False
        finally:
            self._settled.set()

    async def wait_until_joined(self) -> bool:
        """Wait for the first accepted heartbeat. Return False if `run` has ended without one."""
        await self._settled.wait()
        return self.has_joined

    def stop(self) -> None:
        """End the wait for other members, if there is one."""
        self._is_stopped = True
        if self._waiting is not None:
            self._waiting.cancel()

    async def present_inputs(self) -> GroupInputs:
        """Return the inputs of the joined group, whose stream cursors a reset may have lowered."""
        if not self.inputs.version:
            return self.inputs
        return await self._retrying(self._read_inputs)

    async def _read_inputs(self) -> GroupInputs:
        return await self._connection.read_inputs(self._log.deadline(None))

    async def _wait(self, entered: Callable[[], None]) -> bool:
        """Wait until the group has this member's streams. Return False after `stop`."""
        if self._is_stopped:
            return False
        text = "%s: this %s names %s, and waits until those with other streams have left"
        warn_always(text, self._title, "worker" if self._queue else "member", list(self._streams))
        entered()
        waiting = self._waiting = background_task(asyncio.get_running_loop(), self._poll())
        try:
            await asyncio.wait((waiting,))
        finally:
            waiting.cancel()
        if not waiting.cancelled():
            waiting.result()
        return self._is_ready and not self._is_stopped

    async def _poll(self) -> None:
        while not self._is_ready:
            await asyncio.sleep(_POLL_S)
            await self._retrying(self.open)

    async def _retrying(self, attempt: Callable[[], Awaitable[T]]) -> T:
        backoff = ConsumerBackoff(self._title, self._log.backend.new_backoff())
        return await retry(
            attempt, lambda error: asyncio.sleep(backoff.on_error(error)), ends_on=LASTING_ERRORS
        )
