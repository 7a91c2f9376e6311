"""Keeps a ledger up to date: loads the newest checkpoint, then applies the log as it grows.

Async over a log client. It only reads, so tools can use it, too; `replayer.py` adds what a gateway
writes for it.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import aclosing
from typing import TypeVar

from corfu.client.chain_reader import Value
from corfu.client.log_client import LogClient
from corfu.compression import EntryCodec
from corfu.errors import AppendError, UnavailableError
from corfu.gateway.state.commands import AppliedEntry, apply_entry
from corfu.gateway.state.model import GatewayState, ParsedEntry
from corfu.runtime.loggers import GATEWAY_LOG
from corfu.types import Offset, State

from .checkpoints import REQUEST_TIMEOUT_S, CheckpointStore

T = TypeVar("T")

LOG = GATEWAY_LOG

POLL_INTERVAL_S = 0.25
"""The pause before the cluster is asked the same again."""

_YIELD_EVERY_ENTRIES = 256
"""After applying so many in a row, clients and the seat get a turn."""

_THROTTLE_S = 0.01
"""Between two reads that nobody waits for: a read costs many times as much as an entry in it."""

_EAGER_S = 0.05
"""Who has waited for an entry will soon wait again: for so long there is no rest."""


async def run_until_first(*coroutines: Coroutine[object, object, object]) -> None:
    """Run all until one ends, cancel the others, and raise what any of them raised."""
    tasks = [asyncio.get_running_loop().create_task(work) for work in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    for end in outcomes:
        if isinstance(end, Exception):
            raise end


async def retry_until_available(log: LogClient, work: Callable[[], Awaitable[T]]) -> T:
    """Repeat `work` for as long as the cluster is out of reach."""
    while True:
        try:
            return await work()
        except (UnavailableError, AppendError) as error:
            LOG.warning("waiting for the cluster: %s", error)
            await log.endpoint.sleep(POLL_INTERVAL_S)


class StateReplayer:
    """One ledger, and the reading for it.

    Attributes:
        state: Replaced by a checkpoint's wherever entries cannot be read.
        is_replaying: False while it waits for such a checkpoint.
        on_replaying_changed: Called when that has changed.
        on_applied: Each is called after every entry of a stream.
        may_throttle: Tells whether following may pause for a moment, unless somebody waits for it.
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
        self.checkpoints = CheckpointStore(log)
        self._codec = EntryCodec(log.settings.compression)
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._numbers = itertools.count()
        self._target = Offset(0)
        self._has_target = asyncio.Event()
        self._problem = ""

    @property
    def trim_mark(self) -> Offset:
        """Where the log begins; fresh after `catch_up`."""
        return self.log._backend.known.trim_mark

    async def run(self) -> None:
        """Follow until cancelled.

        Raises:
            UsageError: This process lacks the version, codec or key to go on.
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
        """Return once the ledger holds every append that was over before this call.

        Raises:
            UnavailableError: That took too long.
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
        """Return once the ledger holds all below `end`."""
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
        """Take the newest checkpoint, if it is ahead of the ledger and can be read."""
        pointer = await self.checkpoints.refresh()
        if (pointer.era, pointer.at) <= (self.state.era, self.state.at):
            return False
        loaded = await self.checkpoints.read(pointer.last_part)
        self.state = loaded or self.state
        return loaded is not None

    async def _replay_to_target(self) -> None:
        """Read up to a tail that somebody waits for: following wakes only for streams' entries."""
        while self.is_replaying:
            if self.state.at < self._target:
                await self._replay(self._target)
            else:
                self._has_target.clear()
                await self._has_target.wait()

    async def _replay(self, end: Offset | None) -> None:
        """Apply all below `end`, or until counting ends. Several calls may run at once."""
        state = self.state
        while self.is_replaying and (end is None or state.at < end):
            heads = self.log.heads(state.at, end, whole=[state.streams.notes])
            async with aclosing(heads):
                async for values in heads:
                    if not await self._apply_all(values):
                        break
                    if end is None and not self._waiting and self.may_throttle():
                        await self._throttle()

    async def _throttle(self) -> None:
        if self.log.endpoint.now() >= self._eager_until:
            loop = asyncio.get_running_loop()
            self._throttled, timer = (
                loop.create_future(),
                loop.call_later(_THROTTLE_S, self._end_throttle),
            )
            try:
                await self._throttled
            finally:
                timer.cancel()

    def _end_throttle(self) -> None:
        if self._throttled is not None and not self._throttled.done():
            self._throttled.set_result(None)

    async def _apply_all(self, values: list[Value]) -> bool:
        """Apply what is new; tell whether the reading that brought it can go on."""
        state = self.state
        for number, value in enumerate(values, 1):
            if value.state is not State.DATA:
                # One value stands for a whole trimmed stretch: if it is old, ask again from here.
                if value.offset >= state.at:
                    LOG.warning("cannot count offset %d: it is %s", value.offset, value.state.name)
                    self._set_replaying(False)
                return False
            while self.is_replaying and value.offset >= state.at:
                parsed = state.parse_entry(value, self._codec)
                if not self._apply(parsed):
                    await self._prepare_apply(parsed)
            if not number % _YIELD_EVERY_ENTRIES:
                await asyncio.sleep(0)
        return self.is_replaying

    def _apply(self, parsed: ParsedEntry) -> bool:
        """Apply the next entry; False if `_prepare_apply` has to come first."""
        applied = apply_entry(self.state, parsed)
        self._log_problem(applied)
        if applied.value.headers:
            for callback in self.on_applied:
                callback(applied)
        if self.state.is_closed:
            self._set_replaying(False)
        else:
            self._wake()
        return True

    async def _prepare_apply(self, parsed: ParsedEntry) -> None:
        """A ledger whose offsets no client is told needs none."""

    def _log_problem(self, applied: AppliedEntry) -> None:
        if applied.problem and applied.problem != self._problem:
            self._problem = applied.problem
            LOG.warning("skipping offset %d and its like: %s", applied.value.offset, self._problem)

    def _wake(self) -> None:
        while self._waiting and self._waiting[0][0] <= self.state.at:
            future = heapq.heappop(self._waiting)[2]
            if not future.done():
                future.set_result(None)

    def _set_replaying(self, is_replaying: bool) -> None:
        if is_replaying != self.is_replaying:
            self.is_replaying = is_replaying
            self.on_replaying_changed()
