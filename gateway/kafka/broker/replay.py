"""Keeps a gateway state up to date by loading the newest checkpoint and replaying the log.

The replayer only reads, so monitoring tools can use it too. `recovery.py` adds the writes that a
gateway needs.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable
from contextlib import aclosing

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.formats.compression import EntryCodec
from corfu.formats.value import Value
from corfu.gateway.core.tasks import LOG, POLL_INTERVAL_S, retry_until_available, run_until_first
from corfu.gateway.kafka.state.commands import AppliedEntry, apply_entry
from corfu.gateway.kafka.state.model import GatewayState, ParsedEntry
from corfu.types import Offset, State

from .checkpoints import REQUEST_TIMEOUT_S, CheckpointStore

_YIELD_EVERY_ENTRIES = 256
"""Replay yields to clients and heartbeats after applying this many entries in a row."""

_RECORDS_PER_ENTRY = 16
"""For that purpose, an entry counts once more for each this many records."""

_THROTTLE_S = 0.01
"""The pause between reads that nobody waits for. A read costs far more than an entry in it."""

_THROTTLE_S_MAX = 1.0
"""Limit on a pause that the gateway's own entries prolong. Reads also report the trim mark."""

_REREAD_MAX = 16
"""A read that is further behind the state than this many offsets is restarted."""

_EAGER_S = 0.05
"""Throttling is suspended for this long after a wait, because another wait usually follows."""


class StateReplayer:
    """Reads the log and applies its entries to a `GatewayState`.

    Attributes:
        state: The current state. It is replaced by a checkpoint when entries cannot be read.
        is_replaying: False while waiting for such a checkpoint.
        on_replaying_changed: Called when `is_replaying` changes.
        on_applied: Callbacks that run after each entry that belongs to a stream.
        may_throttle: Returns True if replay may pause briefly while nobody waits for it.
    """

    def __init__(self, log: LogClient) -> None:
        self.log = log
        self.state = GatewayState()
        self.is_replaying = False
        self.on_replaying_changed: Callable[[], None] = lambda: None
        self.on_applied: list[Callable[[AppliedEntry], None]] = []
        self.may_throttle: Callable[[], bool] = lambda: False
        self._throttled: asyncio.Future[None] | None = None
        self._eager_until = 0.0
        self._current_at = 0.0
        """When an own entry was last applied without being read: the state was current then."""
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
            await run_until_first(
                self._replay(None), retry_until_available(self.log, self._replay_to_target)
            )
            self._set_replaying(False)

    async def catch_up(self) -> None:
        """Wait until the state includes every append that completed before this call.

        Raises:
            UnavailableError: The wait timed out.
        """
        tail = await self.log.tail(timeout=REQUEST_TIMEOUT_S)
        if self.is_replaying and self.state.at >= tail:
            return
        self._target = max(self._target, tail)
        self._has_target.set()
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                await self.wait_until(tail)
        except TimeoutError:
            raise UnavailableError(
                f"the log ends at {tail}, and could be read only up to {self.state.at}"
            ) from None

    async def wait_until(self, end: int) -> None:
        """Wait until all entries below the log offset `end` have been applied."""
        if not self.is_replaying or self.state.at < end:
            future = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiting, (end, next(self._numbers), future))
            self._eager_until = self.log.endpoint.now() + _EAGER_S
            self._end_throttle()
            await future

    async def _load_state(self) -> None:
        while not await self._load():
            await self.log.endpoint.sleep(POLL_INTERVAL_S)

    async def _load(self) -> bool:
        """Load the newest checkpoint, and return True, if it is readable and ahead of us."""
        pointer = await self.checkpoints.refresh()
        if (pointer.era, pointer.at) <= (self.state.era, self.state.at):
            return False
        loaded = await self.checkpoints.read(pointer.last_part)
        if loaded is None and await self.checkpoints.refresh() != pointer:
            # A trim may have followed a newer checkpoint while this one was being read.
            return await self._load()
        self.state = loaded or self.state
        return loaded is not None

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
            heads = self.log.heads(state.at, end, whole=[state.streams.notes])
            async with aclosing(heads):
                async for values in heads:
                    if not await self._apply_all(values):
                        break
                    if end is None and not self._waiting and self.may_throttle():
                        await self._throttle()
                        if values and state.at - values[-1].offset > _REREAD_MAX:
                            break

    async def _throttle(self) -> None:
        """Pause until `_THROTTLE_S` after the state was last current, or until somebody waits."""
        loop, began = asyncio.get_running_loop(), self.log.endpoint.now()
        now, until = began, began + _THROTTLE_S
        while self._eager_until <= now < until and self.is_replaying and not self._waiting:
            self._throttled = loop.create_future()
            timer = loop.call_later(max(until - now, _THROTTLE_S / 10), self._end_throttle)
            try:
                await self._throttled
            finally:
                timer.cancel()
            now = self.log.endpoint.now()
            until = min(self._current_at + _THROTTLE_S, began + _THROTTLE_S_MAX)

    def _end_throttle(self) -> None:
        if self._throttled is not None and not self._throttled.done():
            self._throttled.set_result(None)

    async def _apply_all(self, values: list[Value]) -> bool:
        """Apply the entries that are new. Return False if the current read must be restarted."""
        state = self.state
        work = 0
        for value in values:
            if value.state is not State.DATA:
                # One value represents a whole trimmed range. If it starts below the state's offset,
                # read again from that offset.
                if value.offset >= state.at:
                    LOG.warning("cannot count offset %d: it is %s", value.offset, value.state.name)
                    self._set_replaying(False)
                return False
            while self.is_replaying and value.offset >= state.at:
                parsed = state.parse_entry(value, self._codec)
                if not self._apply(parsed):
                    await self._prepare_apply(parsed)
            work += 1 + value.record_count // _RECORDS_PER_ENTRY
            if work >= _YIELD_EVERY_ENTRIES:
                work = 0
                await asyncio.sleep(0)
        return self.is_replaying

    def _apply(self, parsed: ParsedEntry) -> bool:
        """Apply the next entry, or return False if `_prepare_apply` must run first."""
        applied = apply_entry(self.state, parsed)
        if applied.problem:
            self._log_problem(applied)
        if applied.value.headers:
            for callback in self.on_applied:
                callback(applied)
        if self.state.is_closed:
            self._set_replaying(False)
        elif self._waiting:
            self._wake()
        return True

    async def _prepare_apply(self, parsed: ParsedEntry) -> None:
        """Do nothing: a read-only replayer exposes no offsets, so it need not raise the floor."""

    def _log_problem(self, applied: AppliedEntry) -> None:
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
