"""The interface that the cluster client and the embedded log each implement for `Log`."""

from __future__ import annotations

import abc
import asyncio
from collections.abc import AsyncGenerator, Sequence
from typing import NamedTuple, Protocol

from corfu.client.chain_reader import Value
from corfu.client.packing import AnyRecord, Submitted
from corfu.client.read import ValueCache
from corfu.compression import EntryCodec
from corfu.errors import (
    UnwrittenError,
)
from corfu.filters import Filter
from corfu.stats import AppendStats
from corfu.types import Offset, Position, State, StreamId


class Edges(NamedTuple):
    """Where a log begins, and the first offset not yet granted."""

    trim_mark: Offset
    tail: Offset


class KnownEdges(Protocol):
    """The edges as far as they are known without asking: they may have risen since."""

    @property
    def trim_mark(self) -> Offset:
        """Every offset below it is trimmed."""

    @property
    def tail(self) -> Offset:
        """Every offset below it is granted."""


class Backend(abc.ABC):
    """Entries and values by their offsets, as `Log` asks for them.

    It is asked in its own event loop, only while the log is open, and for what can be. Whatever
    waits ends with an error of `corfu.errors` at its deadline, and when the log is closed.
    """

    known: KnownEdges
    codec: EntryCodec
    cache: ValueCache
    """Final values that were read or appended lately."""

    @property
    @abc.abstractmethod
    def appends(self) -> AppendStats:
        """What was appended since the log was opened, and how that went."""

    @abc.abstractmethod
    async def stream_ids(
        self, names: Sequence[str], deadline: float, *, create: bool
    ) -> tuple[StreamId, ...]:
        """Return the ids of streams; one that is not there is created, or an UnknownStreamError."""

    @abc.abstractmethod
    async def append(self, records: tuple[AnyRecord, ...], deadline: float) -> tuple[Position, ...]:
        """Append records that fit one entry, as one entry; see `Log.append`."""

    @abc.abstractmethod
    def submit(self, record: AnyRecord, deadline: float) -> Submitted:
        """Queue a record for an entry; see `Log.submit`."""

    @abc.abstractmethod
    async def drain(self) -> None:
        """Wait until what is queued and under way is less than it may be."""

    @abc.abstractmethod
    def scan(
        self, start: Offset, end: Offset | None, timeout_s: float, only: Filter | None = None
    ) -> AsyncGenerator[list[Value], None]:
        """Yield what the offsets of `[start, end)`, below the tail, hold, in order.

        Without an end it follows the log for ever. An empty list then says nothing: `Log` looks
        whether it is still open, and comes again.

        With `only` it may leave out junk, unwanted entries, and all trimmed offsets but the first.
        The last value of a list tells how far it has looked: if need be, it is one without records.
        """

    @abc.abstractmethod
    async def trim(self, end: Offset, deadline: float) -> Offset:
        """Give up every offset below `end`, at most the tail; return the trim mark."""

    @abc.abstractmethod
    async def close(self, timeout_s: float) -> None:
        """Bring appends to their end, for so long; then end all that waits, and free all."""

    # A log that others write, too, has to ask them. For any other these follow from the above.

    async def edges(self, deadline: float, *, linearizable: bool = True) -> Edges:
        """Return the edges, the tail confirmed after the call; else perhaps of a moment ago."""
        return Edges(self.known.trim_mark, self.known.tail)

    async def read(self, offset: Offset, deadline: float) -> Value:
        """Return what an offset holds; raises UnwrittenError at or above the tail."""
        if offset >= self.known.tail:
            raise UnwrittenError(offset)
        left = deadline - asyncio.get_running_loop().time()
        (values,) = [each async for each in self.scan(offset, Offset(offset + 1), left)]
        return values[0]

    async def fill(self, offset: Offset, deadline: float) -> State:
        """Settle an offset below the tail, and return what it holds from now on."""
        return (await self.read(offset, deadline)).state
