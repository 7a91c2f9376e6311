"""Follows the streams that have subscribers. The subscribers of a stream share one follower."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import aclosing, contextmanager, suppress

from corfu.api.backend import FollowerHandle
from corfu.client.log_client import LogClient
from corfu.client.reads.followers import FollowerPool
from corfu.errors import PortableError
from corfu.messages import NamedStream
from corfu.runtime.event_loop import retrieve_error, wait_until_done
from corfu.types import Offset, StreamId

from .catalog import StreamCatalog
from .chunks import ChunkCache

_RETRY_S = 1.0


class StreamFollower:
    """Adds a stream's new entries to the cache, and wakes its subscribers.

    Attributes:
        end: The offsets below this one have been read.
        subscribers: The number of subscriptions that use this follower.
    """

    def __init__(
        self, pool: FollowerPool, cache: ChunkCache, stream: NamedStream, start: Offset
    ) -> None:
        self.end = start
        self.subscribers = 0
        self._pool, self._handle = pool, FollowerHandle(stream.id)
        self._advanced: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._task = asyncio.get_running_loop().create_task(self._follow(cache, stream))
        self._task.add_done_callback(self._on_done)

    @property
    def has_failed(self) -> bool:
        """Whether reading has ended with an error, which `wait_beyond` raises."""
        return self._task.done()

    def idle_until(self) -> Offset | None:
        """Return a recent tail if the stream has no entry between `end` and that, or else None."""
        return self._pool.idle_until(self._handle)

    async def wait_beyond(self, offset: int, timeout_s: float) -> None:
        """Wait until `end` is above an offset, or for the timeout. Raises the errors of a scan."""
        now = self._task.get_loop().time
        until, has_advanced = now() + timeout_s, True
        while has_advanced and self.end <= offset and not self._task.done():
            has_advanced = await wait_until_done(self._advanced, max(0.0, until - now()))
        if self._task.done():
            self._task.result()

    def stop(self) -> None:
        """Stop reading."""
        self._task.cancel()

    async def _follow(self, cache: ChunkCache, stream: NamedStream) -> None:
        async with aclosing(cache.follow(stream, self.end, self._handle)) as ends:
            async for end in ends:
                self.end = end
                self._wake()

    def _on_done(self, task: asyncio.Task[None]) -> None:
        # Subscribers report the error. Retrieving it keeps asyncio from logging it again.
        retrieve_error(task)
        self._wake()

    def _wake(self) -> None:
        self._advanced.set_result(None)
        self._advanced = self._task.get_loop().create_future()


class StreamFollowers:
    """The followers of all streams. Each runs only while it has subscribers.

    Attributes:
        subscriptions: The number of subscriptions to all streams.
    """

    def __init__(self, log: LogClient, catalog: StreamCatalog, cache: ChunkCache) -> None:
        self.subscriptions = 0
        self._log, self._catalog, self._cache = log, catalog, cache
        self._pool = log.internals.backend.followers
        self._watch: asyncio.Task[None] | None = None
        self._followers: dict[StreamId, StreamFollower] = {}

    @contextmanager
    def subscribed(self, stream: NamedStream, tail: Offset) -> Iterator[StreamFollower]:
        """Provide a stream's follower. A new one starts at `tail`."""
        follower = self._followers.get(stream.id)
        if follower is None or follower.has_failed:
            follower = StreamFollower(self._pool, self._cache, stream, tail)
            self._followers[stream.id] = follower
        if self._watch is None:
            self._watch = asyncio.get_running_loop().create_task(self._watch_catalog())
        follower.subscribers += 1
        self.subscriptions += 1
        try:
            yield follower
        finally:
            follower.subscribers -= 1
            self.subscriptions -= 1
            if not follower.subscribers:
                follower.stop()
                if self._followers.get(stream.id) is follower:
                    del self._followers[stream.id]
            if not self.subscriptions:
                self._watch.cancel()
                self._watch = None

    async def _watch_catalog(self) -> None:
        """Wake the subscribers of an idle stream when its shards or consumers change."""
        while True:
            # The gateway's maintenance reads the same catalog, and reports its errors.
            with suppress(PortableError):
                async with aclosing(self._catalog.changed_streams()) as names:
                    async for name in names:
                        if (stream := self._log.directory.known.get(name)) is not None:
                            self._pool.wake(stream)
            await self._log.endpoint.sleep(_RETRY_S)
