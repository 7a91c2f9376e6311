"""Keeps a gateway state up to date by loading the newest checkpoint and replaying the log.

The replayer only reads, so monitoring tools can use it too. `recovery.py` adds the writes that a
gateway needs. Replay passes offsets that writers hold open; see `state/deferred.py`.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable, Collection
from contextlib import aclosing

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.formats.compression import EntryCodec
from corfu.formats.filters import open_streams
from corfu.formats.value import Value
from corfu.gateway.core.tasks import LOG, POLL_INTERVAL_S, retry_until_available, run_until_first
from corfu.gateway.kafka.state.commands import AppliedEntry
from corfu.gateway.kafka.state.conflicts import Resource
from corfu.gateway.kafka.state.deferred import DeferredEntries, DeferredOperation
from corfu.gateway.kafka.state.model import GatewayState, ParsedEntry
from corfu.types import Offset, State, StreamId

from .checkpoints import REQUEST_TIMEOUT_S, CheckpointStore
from .open_offsets import OpenOffsetReader

ABANDONED = object()
"""The result of a deferred operation whose outcome is hidden, because the state is replaced."""

_YIELD_EVERY_DEFERRED = 16
"""Replay yields after this many deferred operations, so that a backlog delays no other topic."""

_YIELD_EVERY_ENTRIES = 256
"""Replay yields to clients and heartbeats after applying this many entries in a row."""

_RECORDS_PER_ENTRY = 16
"""For that purpose, an entry counts once more for each this many records."""

_IDLE_WAIT_S = 3.0
"""How long a read waits at a unit while the log is idle. Each empty reply costs a quorum round."""

_POLL_S = 0.02
"""The pause between polls that nobody waits for. A read costs far more than an entry in it."""

_NEEDED_POLL_S = 0.05
"""The pause after a poll that a request needed, because the next request usually ends it."""

_POLL_S_MAX = 1.0
"""Limit on a pause that the gateway's own entries prolong. Reads also report the trim mark."""

_BUSY_READS, _BUSY_S = 8, 0.06
"""Replay polls instead of following the log after this many reads within this time."""

_EMPTY_POLLS_MAX = 3
"""Limit on the polls for an entry that is being written. They cost far less than a scan."""

_BACKLOG_ENTRIES = 64
"""A poll with this many entries may have left others, so the next one follows at once."""


class StateReplayer:
    """Reads the log and applies its entries to a `GatewayState`.

    Attributes:
        state: The current state. It is replaced by a checkpoint when entries cannot be read.
        deferred: What the state lacks of the entries below `state.at`.
        replaced_at: The highest `at` of any replaced state, which a checkpoint may be behind.
        is_replaying: False while waiting for such a checkpoint.
        on_replaying_changed: Called when `is_replaying` changes.
        on_rollback: Callbacks that run when the state has been replaced by an older one.
        on_applied: Callbacks that run after each entry that belongs to a stream, and again after
            each of its deferred operations. Of consecutive entries that `_apply_foreign` applies,
            they get only the last, without results.
        may_poll: Returns True if replay may pause briefly while nobody waits for it.
    """

    def __init__(self, log: LogClient) -> None:
        self.log = log
        self.state = GatewayState()
        self.deferred = DeferredEntries(self.state)
        self.replaced_at = Offset(0)
        self._open_offsets = OpenOffsetReader(log)
        self._deferred_changed = asyncio.Event()
        self._may_have_diverged = False
        self.is_replaying = False
        self.on_replaying_changed: Callable[[], None] = lambda: None
        self.on_rollback: list[Callable[[], None]] = []
        self.on_applied: list[Callable[[AppliedEntry], None]] = []
        self.may_poll: Callable[[], bool] = lambda: False
        self._pause: asyncio.Future[bool] | None = None
        self._pause_timer: asyncio.TimerHandle | None = None
        self._poller = log.internals.backend.head_poller
        self._current_at = 0.0
        """When a poll last found an entry, or an own entry was applied without being read."""
        self.checkpoints = CheckpointStore(log)
        self._codec = EntryCodec(log.settings.compression)
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._numbers = itertools.count()
        self._target = Offset(0)
        self._has_target = asyncio.Event()
        self._problem = ""

    @property
    def trim_mark(self) -> Offset:
        """The lowest log offset that the units are known to have."""
        return self.log.internals.backend.archived_until

    async def run(self) -> None:
        """Replay the log until cancelled.

        Raises:
            UsageError: This process lacks the version, codec or key that it needs to continue.
        """
        while True:
            await retry_until_available(self.log, self._load_state)
            self._set_replaying(True)
            self._wake()
            self._wake_deferred()
            try:
                await self._replay_until_stopped()
            finally:
                await self._open_offsets.cancel_all()
            self._set_replaying(False)
            for each in self.deferred.unapplied():
                if isinstance(each, DeferredOperation):
                    each.finish(ABANDONED)

    async def catch_up(self, resources: Callable[[], Collection[Resource]] | None = None) -> None:
        """Wait until the state includes every append that completed before this call.

        With `resources`, operations on other resources may remain deferred. It is called at most
        once, when the topics are current.

        Raises:
            UnavailableError: The wait timed out.
        """
        tail = await self._confirmed_tail()
        if self.is_replaying and self.deferred.applied_until >= tail:
            return
        self.request_replay(tail)
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                if resources is None:
                    await self.wait_until(tail)
                    return
                await self._wait_until_read(tail)
                if self.deferred.by_offset:
                    wanted = resources()
                    await self._wait_while(tail, lambda: self.deferred.affects(wanted, tail))
        except TimeoutError:
            reached = self.deferred.applied_until
            raise UnavailableError(
                f"the log ends at {tail}, and could be read only up to {reached}"
            ) from None

    async def _confirmed_tail(self) -> Offset:
        log = self.log
        deadline = log.endpoint.now() + REQUEST_TIMEOUT_S
        backend = log.internals.backend
        return (await backend.cluster.try_confirmed_tail() or await backend.edges(deadline)).tail

    def request_replay(self, tail: Offset) -> None:
        """Have replay reach `tail`, even if the last entries below it belong to no stream."""
        self._target = max(self._target, tail)
        self._has_target.set()

    def prefetch(self) -> None:
        """During a pause between polls, request the new entries for `apply_prefetched`."""
        if self._pause is None or self._pause.done():
            return
        if not self._poller.prefetch(self.state.at, self.state.streams.notes):
            self._end_pause(is_needed=True)

    def apply_prefetched(self) -> None:
        """Apply the prefetched entries that need no wait. A later poll reads the others again."""
        state, pause = self.state, self._pause
        if pause is None or pause.done() or not self._poller.has_prefetch:
            return
        try:
            values = self._poller.take_prefetched()[:_YIELD_EVERY_ENTRIES]
            for index, value in enumerate(values):
                if value.offset >= state.at and not (
                    self._apply_foreign(values, index)
                    or (self.is_replaying and self._apply(state.parse_entry(value, self._codec)))
                ):
                    break
        except Exception as error:  # noqa: BLE001 - `run` raises it, as after a poll
            pause.set_exception(error)
            return
        if self.is_replaying and self.may_poll():
            self._end_pause_after(_NEEDED_POLL_S)
        else:
            self._end_pause(is_needed=True)

    def _end_pause_after(self, delay_s: float) -> None:
        assert self._pause is not None
        if self._pause_timer is not None:
            self._pause_timer.cancel()
        self._pause_timer = self._pause.get_loop().call_later(delay_s, self._end_pause)

    def _end_pause(self, *, is_needed: bool = False) -> None:
        if self._pause is not None and not self._pause.done():
            self._pause.set_result(is_needed)

    async def wait_until(self, end: int) -> None:
        """Wait until all entries below the log offset `end` have been applied."""
        await self._wait_while(end, lambda: self.deferred.applied_until < end)

    async def wait_for_entry(self, offset: Offset) -> None:
        """Wait until each operation of an entry has been applied or deferred."""
        await self._wait_while(offset + 1, lambda: offset in self.deferred.open)

    async def _wait_while(self, end: int, is_deferred: Callable[[], bool]) -> None:
        await self._wait_until_read(end)
        while is_deferred():
            await self._deferred_changed.wait()
            await self._wait_until_read(end)

    async def _wait_until_read(self, end: int) -> None:
        if not self.is_replaying or self.state.at < end:
            future = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiting, (end, next(self._numbers), future))
            self._end_pause(is_needed=True)
            await future

    async def _load_state(self) -> None:
        while not await self._load():
            await self.log.endpoint.sleep(POLL_INTERVAL_S)

    async def _load(self) -> bool:
        """Load the newest checkpoint, and return True, if it is readable and ahead of us."""
        pointer = await self.checkpoints.refresh()
        reached = -1 if self._may_have_diverged else self.deferred.applied_until
        if (pointer.era, pointer.at) <= (self.state.era, reached):
            return False
        loaded = await self.checkpoints.read(pointer.last_part)
        if loaded is None and await self.checkpoints.refresh() != pointer:
            # A trim may have followed a newer checkpoint while this one was being read.
            return await self._load()
        if loaded is not None:
            self._set_state(loaded)
        return loaded is not None

    def _set_state(self, state: GatewayState) -> None:
        self.replaced_at = max(self.replaced_at, self.state.at)
        # The last offsets before that one may belong to no stream; see `_replay_to_target`.
        self._target = max(self._target, self.replaced_at)
        self.state, self.deferred, self._may_have_diverged = state, DeferredEntries(state), False
        if state.at < self.replaced_at:
            for callback in self.on_rollback:
                callback()

    async def _replay_until_stopped(self) -> None:
        await run_until_first(
            self._replay(None),
            retry_until_available(self.log, self._replay_to_target),
            self._replay_deferred(),
        )

    @property
    def waits_at(self) -> Offset | None:
        """The next offset to replay, if a caller waits for a later one."""
        return self.state.at if self.state.at < self._target else None

    async def _replay_to_target(self) -> None:
        """Replay up to a tail that a caller waits for.

        This is needed because the open-ended read wakes only for entries that belong to a stream.
        """
        while self.is_replaying:
            if self.state.at < self._target:
                await self._replay(self._target)
            else:
                self._has_target.clear()
                await self._has_target.wait()

    async def _replay(self, end: Offset | None) -> None:
        """Apply all entries below `end`, or until replay stops. Calls may run concurrently."""
        state = self.state
        while self.is_replaying and (end is None or state.at < end):
            if await self._scan(end):
                await self._poll_while_busy()

    async def _scan(self, end: Offset | None) -> bool:
        """Apply the entries of one scan. Return True if a follow should be replaced by polls."""
        state, now = self.state, self.log.endpoint.now
        read_at = deque([-math.inf], _BUSY_READS)
        heads = self.log.heads(
            state.at, end, whole=[state.streams.notes], lists_open=True, idle_wait_s=_IDLE_WAIT_S
        )
        async with aclosing(heads):
            async for values in heads:
                if not await self._apply_all(values):
                    break
                read_at.append(now())
                if end is None and read_at[-1] - read_at[0] < _BUSY_S and self.may_poll():
                    return True
        return False

    async def _poll_while_busy(self) -> None:
        """Read only when entries are needed, or after a pause, until that makes no progress."""
        state, now = self.state, self.log.endpoint.now
        values: list[Value] = []
        is_needed, empty_polls = False, 0
        self._current_at = now()
        while self.is_replaying and self.may_poll():
            if len(values) < _BACKLOG_ENTRIES:
                try:
                    is_needed = await self._pause_polls(_NEEDED_POLL_S if is_needed else _POLL_S)
                finally:
                    # A prefetch is valid only for this state, and the next poll supersedes it.
                    self._poller.cancel_prefetch()
            start = state.at
            is_awaited = bool(self._waiting)
            values = await self._poller.poll(start, state.streams.notes)
            await self._apply_all(values)
            empty_polls = empty_polls + 1 if is_awaited and state.at == start else 0
            is_idle = not (is_awaited or is_needed) and now() - self._current_at > _POLL_S / 2
            if state.at > start:
                self._current_at = now()
            elif is_idle or empty_polls >= _EMPTY_POLLS_MAX:
                # The log is idle, or has an open offset, or a unit has failed.
                return

    async def _pause_polls(self, pause_s: float) -> bool:
        """Wait until `pause_s` after the state was last current, or return True if it is needed."""
        loop, now = asyncio.get_running_loop(), self.log.endpoint.now
        latest = now() + _POLL_S_MAX
        while not self._waiting:
            left_s = min(self._current_at + pause_s, latest) - now()
            if left_s < _POLL_S / 10 or not self.is_replaying:
                return False
            self._pause = loop.create_future()
            self._end_pause_after(left_s)
            if await self._pause:
                break
        return True

    async def _apply_all(self, values: list[Value]) -> bool:
        """Apply the entries that are new. Return False if the current read must be restarted."""
        state = self.state
        work = 0
        for index, listed in enumerate(values):
            value = listed
            if value.state is not State.DATA:
                if value.state is State.EMPTY:
                    if self._pass_open(value):
                        continue
                    await self._await_open(values, index)
                    value = values[index]
                if value.state is not State.DATA:
                    await self._stop_at_unreadable(value)
                    return False
            while self.is_replaying and value.offset >= state.at:
                if self._apply_foreign(values, index):
                    break
                parsed = state.parse_entry(value, self._codec)
                if self._apply(parsed):
                    break
                await self._wait_to_apply(parsed)
            work += 1 + value.record_count // _RECORDS_PER_ENTRY
            if work >= _YIELD_EVERY_ENTRIES:
                work = 0
                await asyncio.sleep(0)
        return self.is_replaying

    async def _wait_to_apply(self, parsed: ParsedEntry) -> None:
        """Wait for whatever has made `_apply` return False."""
        if self.deferred.blocks(parsed):
            await self._deferred_changed.wait()
        else:
            await self._raise_floor_for(parsed)

    def _can_pass(self, streams: Collection[StreamId]) -> bool:
        return self.deferred.can_pass(streams)

    def _pass_open(self, value: Value) -> bool:
        """Pass an open offset, or return False if replay must wait for its value."""
        if self.is_replaying and value.offset >= self.state.at:
            if not self._can_pass(streams := open_streams(value)):
                return False
            self.deferred.pass_open(value.offset, streams)
            self._open_offsets.start(value.offset, self.state.streams.notes)
            self._wake()
        return True

    async def _await_open(self, values: list[Value], start: int) -> None:
        """Replace the open offsets that cannot be passed, from an index on, with their values.

        They are read concurrently, so that those of a killed gateway share one hole timeout.
        """
        notes, can_pass = self.state.streams.notes, self._can_pass
        indexes = {
            value.offset: index
            for index, value in enumerate(values[start:], start)
            if value.state is State.EMPTY and not can_pass(open_streams(value))
        }
        reader = OpenOffsetReader(self.log)
        try:
            for offset in indexes:
                reader.start(offset, notes)
            for _ in indexes:
                value = await reader.next()
                values[indexes[value.offset]] = value
        finally:
            await reader.cancel_all()

    async def _stop_at_unreadable(self, value: Value) -> None:
        """Stop replay at a trimmed or lost offset, after applying all entries before it."""
        # One value represents a whole trimmed range. If it starts below the state's offset, the
        # caller reads again from that offset.
        while self.deferred.by_offset and value.offset >= self.state.at:
            await self._deferred_changed.wait()
        if value.offset >= self.state.at:
            self._stop(value.offset, value.state.name)

    def _stop(self, offset: Offset, reason: str) -> None:
        LOG.warning("cannot count offset %d: it is %s", offset, reason)
        self._set_replaying(False)

    async def _replay_deferred(self) -> None:
        """Apply the entries of open offsets, and the operations that have waited for them."""
        while self.is_replaying:
            value = await self._open_offsets.next()
            if value.state is not State.DATA:
                self._stop(value.offset, value.state.name)
            elif applied := self.deferred.resolve(self.state.parse_entry(value, self._codec)):
                self._announce(applied)
                await self._apply_ready()
            else:
                self._may_have_diverged = True
                self._stop(value.offset, "for a topic that its token did not name")

    async def _apply_ready(self) -> None:
        deferred, count = self.deferred, 0
        while self.is_replaying and deferred.ready:
            first = next(iter(deferred.ready))
            if not self._is_below_floor(first.parsed):
                await self._raise_floor_for(first.parsed)
                continue
            self._announce(deferred.apply_ready(first))
            count += 1
            if not count % _YIELD_EVERY_DEFERRED:
                self._wake_deferred()
                await asyncio.sleep(0)
        self._wake_deferred()

    def _wake_deferred(self) -> None:
        self._deferred_changed.set()
        self._deferred_changed.clear()

    def _apply(self, parsed: ParsedEntry) -> bool:
        """Apply the next entry, or return False if it must wait for the floor or for others."""
        deferred = self.deferred
        if (deferred.by_offset and deferred.blocks(parsed)) or not self._is_below_floor(parsed):
            return False
        self._announce(deferred.apply(parsed))
        return True

    def _apply_foreign(self, values: list[Value], start: int) -> bool:
        """Apply other gateways' entries from an index on, or return False if `_apply` must."""
        return False

    def _announce(self, applied: AppliedEntry) -> None:
        if applied.problem:
            self._log_problem(applied)
        if applied.value.headers:
            for callback in self.on_applied:
                callback(applied)
        if self.state.is_closed:
            self._set_replaying(False)
        elif self._waiting:
            self._wake()

    def _is_below_floor(self, parsed: ParsedEntry) -> bool:
        """Return True: a read-only replayer exposes no offsets, so it ignores the floor."""
        return True

    async def _raise_floor_for(self, parsed: ParsedEntry) -> None:
        """Make `_is_below_floor` true for an entry, or stop replay."""

    def _log_problem(self, applied: AppliedEntry | ParsedEntry) -> None:
        if applied.problem and applied.problem != self._problem:
            self._problem = applied.problem
            LOG.warning(
                "skipping offset %d and similar entries: %s", applied.value.offset, self._problem
            )

    def _wake(self) -> None:
        while self._waiting and self._waiting[0][0] <= self.state.at:
            future = heapq.heappop(self._waiting)[2]
            if not future.done():
                future.set_result(None)

    def _set_replaying(self, is_replaying: bool) -> None:
        if is_replaying != self.is_replaying:
            self.is_replaying = is_replaying
            self.on_replaying_changed()
