"""Calls name their streams, and entries have the ids of these."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from copy import copy
from typing import Protocol

from corfu.client.packing import Call
from corfu.errors import CorfuError, NotAppendedError, UnavailableError
from corfu.labels import NewRecord
from corfu.messages import Shape
from corfu.types import StreamId


class StreamNames(Protocol):
    """Where the names of a log's streams are kept."""

    known: dict[str, StreamId]
    """The ids that were told so far. They never change."""

    shapes: dict[str, Shape]
    """Of those among them that a gateway has given one."""

    async def stream_ids(
        self, names: Sequence[str], deadline: float, *, create: bool
    ) -> tuple[StreamId, ...]:
        """See `Backend`."""


class StreamResolver:
    """Has the streams made, or looked up, that queued calls wait for."""

    def __init__(
        self,
        names: StreamNames,
        spawn: Callable[[Coroutine[object, object, None]], object],
        *,
        on_progress: Callable[[], None],
        refuse: Callable[[Call, CorfuError], None],
    ) -> None:
        """Make one for which nobody waits.

        Args:
            names: Tells the ids.
            spawn: Runs something until the log is closed.
            on_progress: Is called when a call no longer holds up the queue.
            refuse: Ends a queued call whose stream cannot be made.
        """
        self._names = names
        self._spawn = spawn
        self._on_progress = on_progress
        self._refuse = refuse
        self._waiting: dict[str, list[Call]] = {}

    def resolve(self, call: Call) -> None:
        """See to it that the streams of a call that was just queued are there."""
        names = dict.fromkeys(each.stream for each in call.records if isinstance(each, NewRecord))
        for name in names:
            if name not in self._names.known:
                call.unresolved += 1
                if name not in self._waiting:
                    self._waiting[name] = []
                    self._spawn(self._make(name))
                self._waiting[name].append(call)
        if call.unresolved:
            call.future.add_done_callback(
                lambda _: self._on_progress() if call.unresolved else None
            )

    async def _make(self, name: str) -> None:
        waiting = self._waiting[name]
        while calls := [call for call in waiting if not call.future.done()]:
            waiting[:] = calls
            deadline = max(call.deadline for call in calls)
            try:
                await self._names.stream_ids((name,), deadline, create=True)
            except CorfuError as error:
                # Calls that came meanwhile may have more time: they get a try of their own.
                late = isinstance(error, UnavailableError)
                for call in calls:
                    if not call.future.done():
                        self._refuse(call, NotAppendedError(str(error)) if late else copy(error))
            else:
                for call in waiting:
                    call.unresolved -= 1
                self._on_progress()
                break
        del self._waiting[name]
