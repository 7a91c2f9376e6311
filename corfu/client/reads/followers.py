"""The followers of one connection, most of which share scans (rule `followers-share-scans`).

A follower's own scan has the lowest latency, but it renews a parked Read every second, and receives
its own copy of each entry. Only the first followers have one, and those with a `FollowerHandle`
while their stream is busy. The others cost nothing while they are idle.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import aclosing
from itertools import islice

from corfu.api.backend import FollowerHandle
from corfu.client.cluster import Cluster, Spawn
from corfu.client.reads.follower_index import streams_at
from corfu.client.reads.read import Reader
from corfu.client.reads.shared_scan import FollowerBuffer, ScanUnits, SharedScan, Values
from corfu.formats.filters import Filter
from corfu.formats.value import Value
from corfu.messages import FILTER_STREAMS_MAX
from corfu.types import Offset, StreamId

OWN_SCANS_MAX = 16
"""The number of a connection's followers that always have their own scans."""

IDLE_S = 2.0
"""A follower with a handle keeps its own scan for at least this long after an entry."""

_ROUND_S = 1.0
"""The interval at which idle followers report their progress, and join shared scans."""

_LAG_ROUNDS = 3
"""A scan is near the tail if it has reached the tail that was known this many rounds ago."""

_OFFSETS_PER_REPORT, _REPORTS_MAX = 64, 16
"""Idle followers report progress in turn: one for this many offsets, and only so many in a round.

A report may make a subscription store its cursor. That work must not grow with the idle streams.
"""


class _Follower:
    """A follower that changes between its own scan and shared ones.

    Attributes:
        at: Its reader has all values below this offset, and no other. Each scan continues here.
        own_until: It needs its own scan until this time.
        own_below: It also needs its own scan until it has read the offsets below this one.
    """

    def __init__(self, start: Offset, only: Filter | None, handle: FollowerHandle | None) -> None:
        self.at = self.own_below = start
        self.own_until = -math.inf
        self.only = only
        self.handle = handle

    def needs_own_scan(self, now: float) -> bool:
        return self.at < self.own_below or now < self.own_until

    def keep_own_scan(self, until: float) -> None:
        # Each new stream restarts a shared scan, so followers join together, at the end of a round.
        self.own_until = math.ceil(until / _ROUND_S) * _ROUND_S


class FollowerPool:
    """Gives each follower of a connection its own scan, or a buffer in a shared one."""

    def __init__(self, cluster: Cluster, reader: Reader, scan: ScanUnits, spawn: Spawn) -> None:
        self._cluster = cluster
        self._now = cluster.endpoint.now
        self._reader = reader
        self._scan = scan
        self._spawn = spawn
        self._own_scans = 0
        self._shared: list[SharedScan] = []
        self._by_stream: dict[StreamId, dict[FollowerHandle, _Follower]] = {}
        """The followers that have a handle."""
        self._idle: dict[FollowerHandle, FollowerBuffer] = {}
        """Those of them that are in a shared scan, in the order of their next progress reports."""
        self._tails: deque[Offset] = deque(maxlen=_LAG_ROUNDS)
        """The known tail in each of the latest rounds. It is empty unless rounds are running."""

    async def follow(
        self, start: Offset, only: Filter | None, own_scan: Callable[[], Values]
    ) -> Values:
        """Yield the matching values from `start`, of `own_scan` or of shared scans."""
        assert only is None or (only.streams and only == Filter(only.streams, keys=only.keys))
        is_own = self._own_scans < OWN_SCANS_MAX
        self._own_scans += is_own
        try:
            scan = own_scan() if is_own else self._read(_Follower(start, only, None))
            async with aclosing(scan):
                async for values in scan:
                    yield values
        finally:
            self._own_scans -= is_own

    async def follow_stream(self, start: Offset, only: Filter, handle: FollowerHandle) -> Values:
        """Like `follow`, with an own scan exactly while the handle's stream is busy."""
        followers = self._by_stream.setdefault(handle.stream, {})
        assert handle.stream in only.streams
        assert handle not in followers
        follower = followers[handle] = _Follower(start, only, handle)
        # Every entry of the log wakes each own scan, and a new follower's stream may be idle.
        self._activate(follower, self._now())
        try:
            async with aclosing(self._read(follower)) as lists:
                async for values in lists:
                    if any(self._may_have(handle.stream, value) for value in values):
                        follower.keep_own_scan(self._now() + IDLE_S)
                    yield values
        finally:
            del followers[handle]
            if not followers:
                del self._by_stream[handle.stream]

    def idle_until(self, handle: FollowerHandle) -> Offset | None:
        """Return a recent tail below which an idle follower has nothing more to yield, or None."""
        buffer = self._idle.get(handle)
        if buffer is None or not buffer.is_idle or buffer.reached < self._tails[0]:
            return None
        return buffer.reached

    def wake(self, stream: StreamId) -> None:
        """Make a stream's followers with a handle report their progress up to the known tail."""
        for handle, follower in self._by_stream.get(stream, {}).items():
            self._activate(follower, self._now() + IDLE_S)
            if (buffer := self._idle.get(handle)) is not None:
                buffer.scan.remove(buffer)

    def _activate(self, follower: _Follower, until: float) -> None:
        follower.own_below = max(follower.own_below, self._cluster.tail)
        follower.keep_own_scan(until)

    def _may_have(self, stream: StreamId, value: Value) -> bool:
        streams = streams_at(value, self._cluster.codec)
        return streams is None or stream in streams

    async def _read(self, follower: _Follower) -> Values:
        """Yield a follower's values, each list from the kind of scan that it needs by then."""
        while True:
            is_own = follower.needs_own_scan(self._now())
            lists = self._read_own(follower) if is_own else self._read_shared(follower)
            async with aclosing(lists):
                async for values in lists:
                    assert values[0].offset >= follower.at
                    follower.at = Offset(values[-1].offset + 1)
                    if follower.handle is not None:
                        follower.handle.has_own_scan = is_own
                    yield values
                    if follower.needs_own_scan(self._now()) is not is_own:
                        break

    async def _read_own(self, follower: _Follower) -> Values:
        """Yield the values of a follower's own scan, until it has waited beyond `own_until`."""
        async with aclosing(self._scan(follower.at, None, follower.only)) as lists:
            while True:
                until, is_current = follower.own_until, follower.at >= follower.own_below
                wait = asyncio.timeout(until - self._now() if is_current else None)
                try:
                    async with wait:
                        values = await anext(lists)
                except TimeoutError:
                    if not wait.expired():
                        raise
                    if follower.own_until == until:
                        # The timer may have fired slightly early.
                        follower.own_until = -math.inf
                    return
                yield values

    async def _read_shared(self, follower: _Follower) -> Values:
        """Catch up with a shared scan, and yield its values until the follower has left it."""
        handle = follower.handle
        only = follower.only if handle is None else Filter(frozenset([handle.stream]))
        buffer = self._scan_for(follower.at, only).add(follower.at, only)
        if handle is not None:
            self._add_idle(handle, buffer)
        try:
            if follower.at < buffer.at:
                async with aclosing(self._scan(follower.at, buffer.at, only)) as backlog:
                    async for values in backlog:
                        if values:
                            yield values
            while values := await buffer.take():
                yield values
            if buffer.has_failed:
                follower.own_below = max(follower.own_below, Offset(follower.at + 1))
        finally:
            buffer.scan.remove(buffer)
            if handle is not None:
                del self._idle[handle]

    def _scan_for(self, start: Offset, only: Filter | None) -> SharedScan:
        """Return a scan that reads a filter's streams, or else one that has room for them."""
        self._shared = [each for each in self._shared if each.buffers]
        streams = frozenset() if only is None else only.streams
        alike = [each for each in self._shared if bool(each.streams) == bool(streams)]
        for shared in alike:
            if streams <= shared.streams:
                return shared
        for shared in alike:
            if len(streams) + len(shared.streams) <= FILTER_STREAMS_MAX:
                return shared
        # It begins at the tail, so that no follower waits for the backlog of another.
        start = max(start, self._cluster.tail)
        shared = SharedScan(self._cluster, self._reader, self._scan, self._spawn, start)
        self._shared.append(shared)
        self._spawn(shared.run())
        return shared

    def _add_idle(self, handle: FollowerHandle, buffer: FollowerBuffer) -> None:
        self._idle[handle] = buffer
        if not self._tails:
            self._tails.append(self._cluster.tail)
            self._spawn(self._run_rounds())

    async def _run_rounds(self) -> None:
        """Let the idle followers report their progress in turn, until none is left."""
        while self._idle:
            await self._cluster.endpoint.sleep(_ROUND_S)
            tail = self._cluster.tail
            reports = tail // _OFFSETS_PER_REPORT - self._tails[-1] // _OFFSETS_PER_REPORT
            self._tails.append(tail)
            for handle in list(islice(self._idle, max(0, min(reports, _REPORTS_MAX)))):
                buffer = self._idle[handle] = self._idle.pop(handle)
                buffer.report_progress()
        self._tails.clear()
