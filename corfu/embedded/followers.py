"""`LocalFollowers`: wakes only those followers of an embedded log that a new entry concerns."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from corfu.client.reads.follower_index import FollowerIndex
from corfu.embedded.context import LocalContext
from corfu.errors import CorfuError
from corfu.formats.filters import Filter
from corfu.formats.value import Value
from corfu.runtime.event_loop import shared_task, shielded
from corfu.runtime.loggers import LOG
from corfu.types import Offset

UNSHARED_WAITS_MAX = 2
"""This many followers wake at every commit, which has the lowest latency."""


class LocalFollowers:
    """The followers that wait at the tail, and one task that reads new entries for them."""

    def __init__(
        self, context: LocalContext, read: Callable[[Offset], Awaitable[list[Value]]]
    ) -> None:
        """`read` returns the next values from an offset on, or none if they may have changed."""
        self._context = context
        self._read = read
        self._index = FollowerIndex[asyncio.Future[Offset]](context.codec)
        self._starts: dict[asyncio.Future[Offset], Offset] = {}
        self._unshared_waits = 0
        self._task: asyncio.Task[None] | None = None

    async def wait(self, only: Filter | None, tail: Offset) -> Offset:
        """Wait at the tail. Return an offset below which no new entry passes a filter, if any."""
        context = self._context
        is_shared = self._unshared_waits >= UNSHARED_WAITS_MAX and not context.is_closing
        if only is None or not (only.streams and is_shared):
            self._unshared_waits += (is_counted := only is not None)
            try:
                await shielded(context.progress)
            finally:
                self._unshared_waits -= is_counted
            return tail
        woken: asyncio.Future[Offset] = context.loop.create_future()
        self._starts[woken] = tail
        self._index.add(woken, only)
        if self._task is None or self._task.done():
            self._task = shared_task(self._dispatch(tail))
        try:
            return await woken
        finally:
            del self._starts[woken]
            self._index.remove(woken, only)

    async def _dispatch(self, at: Offset) -> None:
        context = self._context
        try:
            while self._starts and not context.is_closing:
                if at >= context.tail:
                    await shielded(context.progress)
                    continue
                if not (values := await self._read(at)):
                    break
                for value in values:
                    for woken in self._index.matching(value):
                        if not woken.done() and self._starts[woken] <= value.offset:
                            woken.set_result(value.offset)
                at = Offset(values[-1].offset + 1)
        except CorfuError as error:
            # The followers that it affects get the same error from their own reads.
            LOG.debug("the shared read of offset %d has failed: %r", at, error)
        finally:
            for woken, start in self._starts.items():
                if not woken.done():
                    woken.set_result(max(at, start))
