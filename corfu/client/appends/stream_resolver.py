"""Resolves the stream names in queued calls to the ids that entries store."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from copy import copy
from typing import Protocol

from corfu.client.appends.packing import Call
from corfu.errors import CorfuError, NotAppendedError, UnavailableError
from corfu.formats.labels import NewRecord
from corfu.types import StreamId


class StreamNames(Protocol):
    """A log's mapping from stream names to ids."""

    permanent: dict[str, StreamId]
    """The ids that appends may use."""

    async def stream_ids(
        self, names: Sequence[str], deadline: float, *, create: bool
    ) -> tuple[StreamId, ...]:
        """See `Backend`."""


class StreamResolver:
    """Looks up or creates the streams that queued calls are waiting for."""

    def __init__(
        self,
        names: StreamNames,
        spawn: Callable[[Coroutine[object, object, None]], object],
        *,
        on_progress: Callable[[], None],
        refuse: Callable[[Call, CorfuError], None],
    ) -> None:
        """Create a resolver.

        Args:
            names: Source of the ids.
            spawn: Runs a task until the log is closed.
            on_progress: Called when a call no longer blocks the queue.
            refuse: Fails a queued call whose stream cannot be created.
        """
        self._names = names
        self._spawn = spawn
        self._on_progress = on_progress
        self._refuse = refuse
        self._waiting: dict[str, list[Call]] = {}
        self._prefetching: set[str] = set()

    def prefetch(self, name: str, deadline: float, on_failure: Callable[[], None]) -> None:
        """Start resolving a stream for calls that are queued in the fast path.

        `on_failure` must pass these calls to `resolve`, which gives each its own outcome.
        """
        if name not in self._prefetching:
            self._prefetching.add(name)
            self._spawn(self._prefetch(name, deadline, on_failure))

    async def _prefetch(self, name: str, deadline: float, on_failure: Callable[[], None]) -> None:
        try:
            await self._names.stream_ids((name,), deadline, create=True)
        except CorfuError:
            on_failure()
        finally:
            self._prefetching.remove(name)
        self._on_progress()

    def resolve(self, call: Call) -> None:
        """Start resolving the unknown streams of a call that was just queued."""
        if call.only_stream in self._names.permanent:
            return
        names = dict.fromkeys(each.stream for each in call.records if isinstance(each, NewRecord))
        for name in names:
            if name not in self._names.permanent:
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
        # The first attempt does not depend on how soon another stream has failed the same call.
        while calls := list(waiting):
            deadline = max(call.deadline for call in calls)
            try:
                await self._names.stream_ids((name,), deadline, create=True)
            except CorfuError as error:
                # Calls queued meanwhile may have later deadlines, so they get their own attempt.
                late = isinstance(error, UnavailableError)
                for call in calls:
                    if not call.future.done():
                        self._refuse(call, NotAppendedError(str(error)) if late else copy(error))
                waiting[:] = [call for call in waiting if not call.future.done()]
            else:
                for call in waiting:
                    call.unresolved -= 1
                self._on_progress()
                break
        del self._waiting[name]
