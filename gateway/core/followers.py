"""Follows many streams, of which the idle ones share their reads of the log.

A stream with recent entries has its own filtered scan, so neither its volume nor its slow writers
affect other streams. A scan costs a few requests per second even if it finds nothing, so idle
streams share one. A shared scan never waits for a writer, reads the parts of a large append, or
reports an error. Instead, the affected streams continue with their own scans from that offset.
"""

from __future__ import annotations

import asyncio
import enum
import math
from collections import deque
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing, suppress
from itertools import islice

from corfu.backend import KEPT
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.formats.compression import EntryCodec
from corfu.formats.filters import Filter, open_streams
from corfu.formats.large import is_main
from corfu.formats.token_streams import streams_of_headers
from corfu.formats.value import Value
from corfu.messages import FILTER_STREAMS_MAX
from corfu.runtime.event_loop import background_task
from corfu.types import Offset, State, StreamId

from .chunks import scan_kept

IDLE_S = 2.0
"""A stream keeps its own scan for this long after an entry."""

_ROUND_S = 1.0
"""The interval at which followers move to shared scans, each of which then starts again."""

_LAG_ROUNDS = 3
"""A scan is near the tail if it has reached the tail that was known this many rounds ago."""

_OFFSETS_PER_REPORT, _REPORTS_MAX = 64, 16
"""Idle followers report progress in turn: one for this many offsets, and only so many in a round.

A report may make a subscription store its cursor. That work must not grow with the idle streams.
"""


class _Phase(enum.Enum):
    """Where a follower's next values come from."""

    OWN = enum.auto()
    """It has its own scan, or starts one when the reader asks for more."""
    WAITING = enum.auto()
    """The reader waits for its own scan. Only then can it move to a shared one."""
    SHARED = enum.auto()
    RETURNING = enum.auto()
    """It has left a shared scan, whose last progress the reader does not have yet."""


_TRANSITIONS = {
    _Phase.OWN: (_Phase.WAITING,),
    _Phase.WAITING: (_Phase.OWN, _Phase.SHARED),
    _Phase.SHARED: (_Phase.RETURNING,),
    _Phase.RETURNING: (_Phase.OWN,),
}


class Follower:
    """One reader's position in a stream. `FollowerPool.follow` yields its values.

    Only the pool calls its methods.

    Attributes:
        stream: The stream.
        companion: A second stream, which is read only while the follower has its own scan.
        has_companion: Whether the latest list of values includes those of `companion`.
    """

    def __init__(self, stream: StreamId, start: Offset, companion: StreamId | None = None) -> None:
        self.stream = stream
        self.companion = companion
        self.has_companion = False
        self._phase = _Phase.OWN
        self._yielded = start
        """The reader has the values below this offset."""
        self._scanned = start
        """The stream has no entry in `[_yielded, _scanned)`, except for `_found`."""
        self._found: Value | None = None
        self._shared: _SharedScan | None = None
        self._own_wait: asyncio.Timeout | None = None
        self._changed = asyncio.Event()
        self._active_until, self._active_below = -math.inf, start
        """It keeps its own scan until this time, and until it has reached this offset."""

    def advance(self) -> Offset:
        """Take over the progress of its shared scan, and return the first unscanned offset."""
        if self._shared is not None:
            self._scanned = max(self._scanned, self._shared.reached)
        return self._scanned

    def stay_active(self, *, until: float = -math.inf, below: int = 0) -> None:
        """Keep the own scan until a time, and until it has read the offsets below `below`."""
        self._active_until = max(self._active_until, until)
        self._active_below = Offset(max(self._active_below, below))

    async def next_own(self, scan: AsyncGenerator[list[Value], None]) -> list[Value] | None:
        """Return the next values of its own scan, or None if it has moved to a shared one."""
        wait = self._own_wait = asyncio.timeout(None)
        self._enter(_Phase.WAITING)
        try:
            async with wait:
                values = await anext(scan)
        except TimeoutError:
            if not wait.expired():
                raise
            return None
        finally:
            if self._phase is _Phase.WAITING:
                self._own_wait = None
                self._enter(_Phase.OWN)
        if self._phase is not _Phase.OWN:
            # These arrived between the move and the interruption. The next scan finds them again.
            return None
        self._yielded = self._scanned = Offset(values[-1].offset + 1)
        self.has_companion = True
        return values

    def can_share(self, now: float, recent_tail: Offset) -> bool:
        """Return True if the follower is idle, and can move to a shared scan now."""
        # A shared scan starts at its lowest follower, so one that lags would delay the others.
        is_current = self._scanned >= max(self._active_below, recent_tail)
        return self._phase is _Phase.WAITING and is_current and now >= self._active_until

    def join_shared(self, scan: _SharedScan) -> None:
        """Interrupt its own scan, and follow a shared one."""
        assert self._own_wait is not None
        self._own_wait.reschedule(asyncio.get_running_loop().time())
        self._own_wait = None
        self._shared = scan
        self._enter(_Phase.SHARED)

    def report_progress(self) -> None:
        """Make `next_shared` return, if the shared scan has advanced."""
        self._changed.set()

    def leave_shared(self, found: Value | None) -> None:
        """Leave the shared scan where it is, or after the stream's entry that it has found."""
        self.advance()
        self._shared = None
        if found is not None:
            self._found = found
            self._scanned = Offset(found.offset + 1)
        self._enter(_Phase.RETURNING)
        self._changed.set()

    async def next_shared(self) -> Value | None:
        """Return the next value from the shared scan, or None when its own scan must continue."""
        self.has_companion = False
        while self._phase is _Phase.SHARED or self._yielded < self._scanned:
            await self._changed.wait()
            self._changed.clear()
            if self._yielded < (end := self.advance()):
                value = self._found or Value(Offset(end - 1), State.JUNK)
                self._yielded = end
                self._found = None
                return value
        self._enter(_Phase.OWN)
        return None

    def _enter(self, phase: _Phase) -> None:
        assert phase in _TRANSITIONS[self._phase]
        assert (self._own_wait is not None) == (phase is _Phase.WAITING)
        assert (self._shared is not None) == (phase is _Phase.SHARED)
        assert phase is _Phase.RETURNING or (self._found, self._yielded) == (None, self._scanned)
        self._phase = phase


class _SharedScan:
    """The idle followers of at most as many streams as a unit accepts in a filter."""

    def __init__(self) -> None:
        self.followers: dict[StreamId, list[Follower]] = {}
        self.reached = Offset(0)
        self.task: asyncio.Task[None] | None = None

    def members(self, streams: Iterable[StreamId] | None = None) -> list[Follower]:
        """Return the followers of some streams, or all of them."""
        chosen = self.followers if streams is None else streams
        return [each for stream in chosen for each in self.followers.get(stream, ())]

    def stop(self) -> None:
        """Stop reading. The progress so far applies only to the present followers."""
        if self.task is not None:
            self.task.cancel()
            for follower in self.members():
                follower.advance()
            self.task, self.reached = None, Offset(0)


class FollowerPool:
    """The followers of one gateway. They share scans only while `run` is running."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._known = log.internals.backend.known
        self._by_stream: dict[StreamId, list[Follower]] = {}
        self._active: dict[Follower, None] = {}
        self._idle: dict[Follower, _SharedScan] = {}
        """The followers with a shared scan, in the order of their next progress reports."""
        self._scans: list[_SharedScan] = []
        self._tails = deque([self._known.tail], _LAG_ROUNDS)

    async def follow(self, follower: Follower) -> AsyncGenerator[list[Value], None]:
        """Like `scan_kept` without an end, but an idle stream seldom reports its progress."""
        follower.stay_active(below=self._known.tail)
        self._active[follower] = None
        self._by_stream.setdefault(follower.stream, []).append(follower)
        try:
            while True:
                async with aclosing(self._read_own(follower)) as lists:
                    async for values in lists:
                        yield values
                while (value := await follower.next_shared()) is not None:
                    yield [value]
        finally:
            self._leave_shared(follower)
            self._active.pop(follower, None)
            _remove(self._by_stream, follower)

    def idle_until(self, follower: Follower) -> Offset | None:
        """Return a recent tail below which an idle follower has nothing more to yield, or None."""
        if follower not in self._idle or (reached := follower.advance()) < self._tails[0]:
            return None
        return reached

    def wake(self, stream: StreamId) -> None:
        """Make the followers of a stream report their progress, at least up to the known tail."""
        for follower in self._by_stream.get(stream, ()):
            self._activate(follower, self._known.tail)

    async def run(self) -> None:
        """Move idle followers to shared scans, until cancelled."""
        while True:
            await self._log.endpoint.sleep(_ROUND_S)
            tail = self._known.tail
            reports = tail // _OFFSETS_PER_REPORT - self._tails[-1] // _OFFSETS_PER_REPORT
            self._tails.append(tail)
            for follower in list(islice(self._idle, max(0, min(reports, _REPORTS_MAX)))):
                self._idle[follower] = self._idle.pop(follower)
                follower.report_progress()
            self._share_scans()

    async def _read_own(self, follower: Follower) -> AsyncGenerator[list[Value], None]:
        """Yield the values of a follower's own scan, until it moves to a shared one."""
        own, companion = frozenset([follower.stream]), follower.companion
        streams = own if companion is None else own | {companion}
        async with aclosing(scan_kept(self._log, streams, follower.advance(), None)) as scan:
            while (values := await follower.next_own(scan)) is not None:
                if any(self._affected(value, own) for value in values):
                    follower.stay_active(until=self._log.internals.now() + IDLE_S)
                yield values

    def _share_scans(self) -> None:
        now, loop = self._log.internals.now(), asyncio.get_running_loop()
        for follower in list(self._active):
            if follower.can_share(now, self._tails[0]):
                scan = self._scan_for(follower.stream)
                scan.stop()
                scan.followers.setdefault(follower.stream, []).append(follower)
                follower.join_shared(scan)
                del self._active[follower]
                self._idle[follower] = scan
        for scan in self._scans:
            scan.task = scan.task or background_task(loop, self._run_shared(scan))

    def _scan_for(self, stream: StreamId) -> _SharedScan:
        for scan in self._scans:
            if stream in scan.followers or len(scan.followers) < FILTER_STREAMS_MAX:
                return scan
        self._scans.append(_SharedScan())
        return self._scans[-1]

    async def _run_shared(self, scan: _SharedScan) -> None:
        task = asyncio.current_task()
        try:
            # The error may concern only one stream, whose own scan will raise it again.
            with suppress(CorfuError):
                while scan.task is task:
                    await self._read_shared(scan)
        finally:
            if scan.task is task:
                for follower in scan.members():
                    self._activate(follower, self._known.tail)

    async def _read_shared(self, scan: _SharedScan) -> None:
        """Follow the present streams of a scan. Return when its filter should be renewed."""
        internals, only = self._log.internals, Filter(frozenset(scan.followers), lists_open=True)
        start = min(follower.advance() for follower in scan.members())
        lists = internals.backend.scan(start, None, internals.timeout_s, only, KEPT)
        async with aclosing(lists):
            async for values in lists:
                is_outdated = False
                for value in values:
                    scan.reached = value.offset
                    streams = self._affected(value, only.streams)
                    is_outdated |= any(each not in scan.followers for each in streams)
                    for follower in scan.members(streams):
                        self._hand_over(follower, value)
                    scan.reached = Offset(value.offset + 1)
                if is_outdated or not scan.followers:
                    return

    def _affected(self, value: Value, streams: frozenset[StreamId]) -> list[StreamId]:
        """Return those of some streams that may have records at a value's offset."""
        found = _streams_at(value, self._log.internals.backend.codec)
        return sorted(streams if found is None else streams.intersection(found))

    def _hand_over(self, follower: Follower, value: Value) -> None:
        """Let a follower continue on its own at a value, or after it if the value is complete."""
        if value.offset >= follower.advance():
            is_complete = value.state is State.DATA and not is_main(value.headers)
            self._activate(follower, Offset(value.offset + 1), value if is_complete else None)

    def _activate(self, follower: Follower, end: Offset, found: Value | None = None) -> None:
        """Give a follower its own scan, at least until it has read the offsets below `end`."""
        self._leave_shared(follower, found)
        self._active[follower] = None
        follower.stay_active(until=self._log.internals.now() + IDLE_S, below=end)

    def _leave_shared(self, follower: Follower, found: Value | None = None) -> None:
        if (scan := self._idle.pop(follower, None)) is not None:
            follower.leave_shared(found)
            _remove(scan.followers, follower)
            if not scan.followers:
                scan.stop()
                self._scans.remove(scan)


def _streams_at(value: Value, codec: EntryCodec) -> Iterable[StreamId] | None:
    """Return the streams that may have records at a value's offset, or None for any stream."""
    if value.state is State.EMPTY:
        return open_streams(value)
    if value.state in (State.DATA, State.JUNK):
        return streams_of_headers(value.headers, codec)
    return None


def _remove(by_stream: dict[StreamId, list[Follower]], follower: Follower) -> None:
    by_stream[follower.stream].remove(follower)
    if not by_stream[follower.stream]:
        del by_stream[follower.stream]
