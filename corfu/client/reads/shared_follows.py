"""Scans that many followers of one connection share (rule `followers-share-scans`).

A follower with its own scan renews a parked Read every second, and receives its own copy of each
entry. Only a connection's first followers do that, because it has the lowest latency. The others
get their values from shared scans, and cost nothing while they are idle.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing

from corfu.client.cluster import Cluster, Spawn
from corfu.client.reads.cache import memory_cost
from corfu.client.reads.chain_reader import EvictedError
from corfu.errors import CorfuError
from corfu.formats.filters import Filter, streams_of
from corfu.formats.record_keys import key_hash
from corfu.formats.value import Value
from corfu.messages import FILTER_STREAMS_MAX
from corfu.runtime.loggers import LOG
from corfu.stream_records import keys_in
from corfu.types import Offset, State, StreamId

Values = AsyncGenerator[list[Value], None]

ScanUnits = Callable[[Offset, Offset | None, Filter | None], Values]
"""Scans a range of the units without a timeout, or follows them if its end is None."""

OWN_SCANS_MAX = 16
"""The number of a connection's followers that have their own scans."""

BUFFER_BYTES_MAX = 1 << 20
"""A follower that is further behind leaves its shared scan, and catches up by itself."""


class _Follower:
    """The buffer of a follower that gets the matching values from `start` on.

    Attributes:
        end: Once it has left the shared scan, the offset up to which it has got them.
    """

    def __init__(self, start: Offset, only: Filter | None) -> None:
        self.start = start
        self.only = only
        self.end: Offset | None = None
        self.size = 0
        self.values: list[Value] = []
        self.changed = asyncio.Event()

    def subscriptions(self) -> Iterator[tuple[StreamId, int | None]]:
        """Yield each wanted pair of stream and key hash. None stands for every key."""
        if self.only is not None:
            for stream in self.only.streams:
                for key in self.only.keys or (None,):
                    yield stream, key

    async def take(self) -> list[Value]:
        """Wait for values. Return none after the last one below `end`."""
        while not self.values and self.end is None:
            self.changed.clear()
            await self.changed.wait()
        values = self.values
        self.values = []
        self.size = 0
        return values


_Followers = dict[_Follower, None]


class _SharedScan:
    """One follow of some streams or of the whole log. It never waits for its followers.

    Attributes:
        at: The values below this offset have been passed to the followers.
        streams: The streams that it reads; empty for the whole log.
        has_failed: Whether it has ended at an error or a gap, which each follower must examine.
    """

    def __init__(self, cluster: Cluster, scan: ScanUnits, start: Offset) -> None:
        self.at = start
        self.streams: frozenset[StreamId] = frozenset()
        self.has_failed = False
        self.followers: _Followers = {}
        self._codec = cluster.codec
        self._scan = scan
        self._by_stream: dict[StreamId, dict[int | None, _Followers]] = {}
        self._reading: asyncio.Task[None] | None = None

    def add(self, follower: _Follower) -> None:
        """Add a follower, and restart the scan if it needs further streams."""
        assert follower.start >= self.at
        self.followers[follower] = None
        for stream, key in follower.subscriptions():
            self._by_stream.setdefault(stream, {}).setdefault(key, {})[follower] = None
        if follower.only is not None and not follower.only.streams <= self.streams:
            self.streams |= follower.only.streams
            self._interrupt()

    def remove(self, follower: _Follower) -> None:
        """Remove a follower, unless it has left. The scan ends with its last follower."""
        if follower.end is not None:
            return
        follower.end = max(follower.start, self.at)
        follower.changed.set()
        del self.followers[follower]
        for stream, key in follower.subscriptions():
            by_key = self._by_stream[stream]
            del by_key[key][follower]
            if not by_key[key]:
                del by_key[key]
            if not by_key:
                del self._by_stream[stream]
        if not self.followers:
            self._interrupt()

    def _interrupt(self) -> None:
        reading = self._reading
        self._reading = None
        if reading is not None and not reading.get_loop().is_closed():
            reading.cancel()

    async def run(self) -> None:
        """Read until no follower is left."""
        try:
            while self.followers and not self.has_failed:
                reading = self._reading = asyncio.ensure_future(self._read())
                try:
                    await reading
                except asyncio.CancelledError:
                    task = asyncio.current_task()
                    if task is None or task.cancelling():
                        raise
        except (CorfuError, EvictedError) as error:
            # The followers that it affects get the same error from their own scans.
            LOG.debug("a shared scan has failed at offset %d: %r", self.at, error)
        finally:
            self.has_failed = bool(self.followers)
            for follower in list(self.followers):
                self.remove(follower)

    async def _read(self) -> None:
        """Pass values to the followers, until a gap or until a stream is no longer wanted."""
        streams = self.streams
        only = Filter(streams) if streams else None
        async with aclosing(self._scan(self.at, None, only)) as lists:
            async for values in lists:
                assert streams is self.streams, "a follower of a new stream would miss entries"
                if any(value.state in (State.TRIMMED, State.LOST) for value in values):
                    self.has_failed = True
                    return
                self._distribute(values)
                if len(self._by_stream) < len(streams):
                    self.streams = frozenset(self._by_stream)
                    return
                # The followers take their values before the next ones are added.
                await asyncio.sleep(0)

    def _distribute(self, values: list[Value]) -> None:
        served: set[_Follower] = set()
        for value in values:
            cost = memory_cost(value)
            for follower in self._followers_of(value):
                if value.offset < follower.start:
                    continue
                if follower.size >= BUFFER_BYTES_MAX and follower not in served:
                    self.remove(follower)
                    continue
                served.add(follower)
                follower.values.append(value)
                follower.size += cost
                follower.changed.set()
            self.at = Offset(value.offset + 1)

    def _followers_of(self, value: Value) -> _Followers:
        """Return the followers for which a value may have records."""
        if not self.streams:
            return dict(self.followers)
        found: _Followers = {}
        if not value.headers:
            return found
        streams = streams_of(value.headers).streams or self._by_stream
        wanted = [self._by_stream[each] for each in streams if each in self._by_stream]
        has_keys = any(by_key.keys() != {None} for by_key in wanted)
        keys = keys_in(value, self._codec) if has_keys else None
        hashes = None if keys is None else [None, *map(key_hash, keys)]
        for by_key in wanted:
            for key in by_key if hashes is None else hashes:
                found.update(by_key.get(key, ()))
        return found


class SharedFollows:
    """Gives each follower of a connection its own scan, or a place in a shared one."""

    def __init__(self, cluster: Cluster, scan: ScanUnits, spawn: Spawn) -> None:
        self._cluster = cluster
        self._scan = scan
        self._spawn = spawn
        self._own_scans = 0
        self._shared: list[_SharedScan] = []

    async def follow(
        self, start: Offset, only: Filter | None, own_scan: Callable[[], Values]
    ) -> Values:
        """Yield the matching values from `start`, of `own_scan` or of shared scans."""
        assert only is None or (only.streams and only == Filter(only.streams, keys=only.keys))
        is_own = self._own_scans < OWN_SCANS_MAX
        self._own_scans += is_own
        try:
            scan = own_scan() if is_own else self._follow_shared(start, only)
            async with aclosing(scan):
                async for values in scan:
                    yield values
        finally:
            self._own_scans -= is_own

    async def _follow_shared(self, at: Offset, only: Filter | None) -> Values:
        while True:
            shared = self._scan_for(at, only)
            follower = _Follower(max(at, shared.at), only)
            shared.add(follower)
            try:
                if at < follower.start:
                    async with aclosing(self._scan(at, follower.start, only)) as backlog:
                        async for values in backlog:
                            yield values
                    at = follower.start
                while values := await follower.take():
                    at = Offset(values[-1].offset + 1)
                    yield values
            finally:
                shared.remove(follower)
            assert follower.end is not None
            if at < follower.end:
                # After an eviction, the caller continues behind the last value that it has seen.
                assert only is not None
                at = follower.end
                yield [Value(Offset(at - 1), State.DATA)]
            if shared.has_failed:
                async with aclosing(self._scan(at, None, only)) as lists:
                    values = await anext(lists)
                at = Offset(values[-1].offset + 1)
                yield values

    def _scan_for(self, start: Offset, only: Filter | None) -> _SharedScan:
        """Return a scan that reads a filter's streams, or else one that has room for them."""
        self._shared = [each for each in self._shared if each.followers and not each.has_failed]
        streams = frozenset() if only is None else only.streams
        alike = [each for each in self._shared if bool(each.streams) == bool(streams)]
        for shared in alike:
            if streams <= shared.streams:
                return shared
        for shared in alike:
            if len(streams) + len(shared.streams) <= FILTER_STREAMS_MAX:
                return shared
        # It begins at the tail, so that no follower waits for the backlog of another.
        shared = _SharedScan(self._cluster, self._scan, max(start, self._cluster.tail))
        self._shared.append(shared)
        self._spawn(shared.run())
        return shared
