"""Keeps a ledger up to date: loads the newest checkpoint, then applies the log as it grows.

Async over a log client. It only reads, so tools can use it, too; `keeper.py` adds what a gateway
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
from corfu.gateway.state.commands import Applied, apply_entry
from corfu.gateway.state.model import Ledger, Opened
from corfu.runtime.loggers import GATEWAY_LOG
from corfu.types import Offset, State

from .checkpoints import PATIENCE_S, Checkpoints

T = TypeVar("T")

LOG = GATEWAY_LOG

LOOK_S = 0.25
"""The pause before the cluster is asked the same again."""

_TURN_ENTRIES = 256
"""After applying so many in a row, clients and the seat get a turn."""

_REST_S = 0.01
"""Between two reads that nobody waits for: a read costs many times as much as an entry in it."""

_EAGER_S = 0.05
"""Who has waited for an entry will soon wait again: for so long there is no rest."""


async def first_of(*works: Coroutine[object, object, object]) -> None:
    """Run all until one ends, cancel the others, and raise what any of them raised."""
    tasks = [asyncio.get_running_loop().create_task(work) for work in works]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        ends = await asyncio.gather(*tasks, return_exceptions=True)
    for end in ends:
        if isinstance(end, Exception):
            raise end


async def patiently(log: LogClient, work: Callable[[], Awaitable[T]]) -> T:
    """Repeat `work` for as long as the cluster is out of reach."""
    while True:
        try:
            return await work()
        except (UnavailableError, AppendError) as error:
            LOG.warning("waiting for the cluster: %s", error)
            await log.endpoint.sleep(LOOK_S)


class Follower:
    """One ledger, and the reading for it.

    Attributes:
        ledger: Replaced by a checkpoint's wherever entries cannot be read.
        is_counting: False while it waits for such a checkpoint.
        on_counting: Called when that has changed.
        on_applied: Each is called after every entry of a stream.
        may_rest: Tells whether following may pause for a moment, unless somebody waits for it.
    """

    def __init__(self, log: LogClient) -> None:
        self.log = log
        self.ledger = Ledger()
        self.is_counting = False
        self.on_counting: Callable[[], None] = lambda: None
        self.on_applied: list[Callable[[Applied], None]] = []
        self.may_rest: Callable[[], bool] = lambda: False
        self._resting: asyncio.Future[None] | None = None
        self._eager_until = 0.0
        self.checkpoints = Checkpoints(log)
        self._codec = EntryCodec(log.settings.compression)
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._numbers = itertools.count()
        self._wanted = Offset(0)
        self._is_wanted = asyncio.Event()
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
            await patiently(self.log, self._find_ledger)
            self._set_counting(True)
            self._wake()
            await first_of(self._feed(None), patiently(self.log, self._hurry))
            self._set_counting(False)

    async def catch_up(self) -> None:
        """Return once the ledger holds every append that was over before this call.

        Raises:
            UnavailableError: That took too long.
        """
        tail = await self.log.tail(timeout=PATIENCE_S)
        if self.is_counting and self.ledger.at >= tail:
            return
        self._wanted = max(self._wanted, tail)
        self._is_wanted.set()
        try:
            async with asyncio.timeout(PATIENCE_S):
                await self.reached(tail)
        except TimeoutError:
            raise UnavailableError(
                f"the log ends at {tail}, and could be read only up to {self.ledger.at}"
            ) from None

    async def reached(self, end: int) -> None:
        """Return once the ledger holds all below `end`."""
        if not self.is_counting or self.ledger.at < end:
            future = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiting, (end, next(self._numbers), future))
            self._eager_until = self.log.endpoint.now() + _EAGER_S
            self._end_rest()
            await future

    async def _find_ledger(self) -> None:
        while not await self._load():
            await self.log.endpoint.sleep(LOOK_S)

    async def _load(self) -> bool:
        """Take the newest checkpoint, if it is ahead of the ledger and can be read."""
        anchor = await self.checkpoints.look()
        if (anchor.era, anchor.at) <= (self.ledger.era, self.ledger.at):
            return False
        loaded = await self.checkpoints.read(anchor.last_part)
        self.ledger = loaded or self.ledger
        return loaded is not None

    async def _hurry(self) -> None:
        """Read up to a tail that somebody waits for: following wakes only for streams' entries."""
        while self.is_counting:
            if self.ledger.at < self._wanted:
                await self._feed(self._wanted)
            else:
                self._is_wanted.clear()
                await self._is_wanted.wait()

    async def _feed(self, end: Offset | None) -> None:
        """Apply all below `end`, or until counting ends. Several calls may run at once."""
        ledger = self.ledger
        while self.is_counting and (end is None or ledger.at < end):
            heads = self.log.heads(ledger.at, end, whole=[ledger.streams.notes])
            async with aclosing(heads):
                async for values in heads:
                    if not await self._take_all(values):
                        break
                    if end is None and not self._waiting and self.may_rest():
                        await self._rest()

    async def _rest(self) -> None:
        if self.log.endpoint.now() >= self._eager_until:
            loop = asyncio.get_running_loop()
            self._resting, timer = loop.create_future(), loop.call_later(_REST_S, self._end_rest)
            try:
                await self._resting
            finally:
                timer.cancel()

    def _end_rest(self) -> None:
        if self._resting is not None and not self._resting.done():
            self._resting.set_result(None)

    async def _take_all(self, values: list[Value]) -> bool:
        """Apply what is new; tell whether the reading that brought it can go on."""
        ledger = self.ledger
        for number, value in enumerate(values, 1):
            if value.state is not State.DATA:
                # One value stands for a whole trimmed stretch: if it is old, ask again from here.
                if value.offset >= ledger.at:
                    LOG.warning("cannot count offset %d: it is %s", value.offset, value.state.name)
                    self._set_counting(False)
                return False
            while self.is_counting and value.offset >= ledger.at:
                opened = ledger.open(value, self._codec)
                if not self._take(opened):
                    await self._make_room(opened)
            if not number % _TURN_ENTRIES:
                await asyncio.sleep(0)
        return self.is_counting

    def _take(self, opened: Opened) -> bool:
        """Apply the next entry; False if `_make_room` has to come first."""
        applied = apply_entry(self.ledger, opened)
        self._report(applied)
        if applied.value.headers:
            for callback in self.on_applied:
                callback(applied)
        if self.ledger.is_closed:
            self._set_counting(False)
        else:
            self._wake()
        return True

    async def _make_room(self, opened: Opened) -> None:
        """A ledger whose offsets no client is told needs none."""

    def _report(self, applied: Applied) -> None:
        if applied.problem and applied.problem != self._problem:
            self._problem = applied.problem
            LOG.warning("skipping offset %d and its like: %s", applied.value.offset, self._problem)

    def _wake(self) -> None:
        while self._waiting and self._waiting[0][0] <= self.ledger.at:
            future = heapq.heappop(self._waiting)[2]
            if not future.done():
                future.set_result(None)

    def _set_counting(self, is_counting: bool) -> None:
        if is_counting != self.is_counting:
            self.is_counting = is_counting
            self.on_counting()
