"""The state that the handlers of one gateway share, and the lookup of streams."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple, Self

from corfu.client.log_client import LogClient
from corfu.errors import UnknownStreamError
from corfu.gateway.core.catalog_entries import Interface
from corfu.gateway.core.kinesis_rows import RETENTION_HOURS_MIN, TABLE, StreamRow
from corfu.gateway.core.reachability import ReachabilityMonitor
from corfu.gateway.core.stream_registry import StreamRegistry
from corfu.gateway.core.tasks import run_periodically, run_until_first
from corfu.gateway.core.turn_budget import TurnBudget
from corfu.messages import GuardedKind, NamedStream, StreamPolicy, name_problem
from corfu.places import OnLost
from corfu.transactional.guarded import open_guarded
from corfu.types import Offset

from .catalog import StreamCatalog
from .chunks import ChunkCache
from .errors import KinesisError, not_found
from .followers import StreamFollowers
from .rows import DEFAULT_ROW
from .shards import ShardMap

HOUR_S = 3600

_MAINTENANCE_S = 5.0
_READS_MAX = 16
"""Limits the concurrent GetRecords, each of which collects up to 10 MiB."""


class KinesisStream(NamedTuple):
    """An existing stream, and its row at the time of the lookup."""

    in_log: NamedStream
    row: StreamRow

    @property
    def name(self) -> str:
        """The stream's name."""
        return self.in_log.name


class KinesisService:
    """A gateway's view of the log. It holds nothing that another gateway would need.

    Attributes:
        log: A client that allows large appends.
        wall_ms: Returns the sequencer time in milliseconds.
        registry: Decides the ownership, retention and deletion of streams.
        counts: Totals since the start, for metrics.
    """

    def __init__(self, log: LogClient, catalog: StreamCatalog) -> None:
        self.log = log
        self.wall_ms = log.clock.unix_ms
        self.registry = StreamRegistry(log, Interface.KINESIS, catalog.read_stored)
        self.catalog = catalog
        self.reachability = ReachabilityMonitor(log)
        self.cache = ChunkCache(log, catalog)
        self.followers = StreamFollowers(log, catalog, self.cache)
        self.read_semaphore = asyncio.Semaphore(_READS_MAX)
        self.turns = TurnBudget()
        self.counts: Counter[str] = Counter()
        self._shard_maps: dict[str, tuple[StreamRow, ShardMap]] = {}

    @classmethod
    async def open(cls, log: LogClient, *, on_lost: OnLost = "raise") -> Self:
        """Create the table if necessary. The caller loads it, with `catalog.catch_up`."""
        table = await open_guarded(
            log.internals.backend, TABLE, GuardedKind.TABLE, log.internals.deadline(None)
        )
        return cls(log, StreamCatalog(log, table, on_lost))

    async def run(self) -> None:
        """Maintain the cache and the catalog, until cancelled."""
        await run_until_first(
            self._maintain(), self.registry.run(), self.cache.renew_lease(), self.reachability.run()
        )

    async def _maintain(self) -> None:
        """Free old chunks, and keep the catalog near the tail so that requests read little."""
        log = self.log

        async def maintain() -> None:
            self.cache.evict()
            maps = self._shard_maps.items()
            self._shard_maps = {n: each for n, each in maps if n in log.directory.known}
            await self.catalog.catch_up(log.internals.deadline(None))

        await log.endpoint.sleep(_MAINTENANCE_S)
        await run_periodically(log, _MAINTENANCE_S, maintain, "read the shards of streams")

    async def find(self, name: str, deadline: float) -> tuple[KinesisStream, Offset]:
        """Return a stream as of a tail that is confirmed during this call, and that tail.

        Raises:
            KinesisError: The stream does not exist.
        """
        tail = await self.catalog.catch_up(deadline)
        return await self._with_row(name, self.catalog.row(name), deadline), tail

    def cached(self, name: str) -> KinesisStream | None:
        """Return a stream as of the catalog's offset; None if it is not known to exist."""
        row, id_ = self.catalog.row(name) or DEFAULT_ROW, self.log.directory.known.get(name)
        if id_ is None or row.is_deleted or name_problem(name):
            return None
        return KinesisStream(NamedStream(name, id_), row)

    def current(self, stream: KinesisStream) -> StreamRow:
        """Return a stream's newest known row. Raises KinesisError if it was deleted meanwhile."""
        row = self.catalog.row(stream.name) or DEFAULT_ROW
        if row.is_deleted or row.start != stream.row.start:
            raise missing_stream(stream.name)
        return row

    async def update(
        self, stream: KinesisStream, change: Callable[[StreamRow], StreamRow], deadline: float
    ) -> StreamRow:
        """Change the row of an existing stream atomically. `change` may be called repeatedly."""

        async def changed(_row: StreamRow | None) -> StreamRow:
            return change(self.current(stream))

        return await self.catalog.update(stream.name, changed, deadline)

    async def find_in_log(self, name: str, deadline: float) -> NamedStream | None:
        """Return the log's stream of this name, whether or not Kinesis clients see it."""
        if name_problem(name):
            return None
        try:
            (id_,) = await self.log.internals.backend.stream_ids((name,), deadline, create=False)
        except UnknownStreamError:
            return None
        return NamedStream(name, id_)

    async def create_in_log(self, name: str, deadline: float) -> NamedStream:
        """Create the stream of a new row. An owned one gets the default period, if possible."""
        policy = StreamPolicy(inherits=False, time_s=RETENTION_HOURS_MIN * HOUR_S)
        return NamedStream(name, await self.registry.create_stream(name, policy, deadline))

    async def trim_horizon(self, stream: KinesisStream, deadline: float) -> Offset:
        """Return the offset below which a stream has no records."""
        state = await self.registry.policy_state(stream.in_log.id, deadline)
        trim_mark = self.log.internals.backend.known.trim_mark
        return max(stream.row.start, trim_mark, Offset(0) if state is None else state.start)

    def shard_map(self, name: str, row: StreamRow, offset: Offset) -> ShardMap:
        """Return the shards that were open at an offset, which the catalog must have reached."""
        cached = self._shard_maps.get(name)
        if cached is None or cached[0] is not row or not cached[1].covers(offset):
            found = ShardMap(row.shards, offset)
            if not found.is_complete:
                raise missing_stream(name)
            cached = self._shard_maps[name] = row, found
        return cached[1]

    async def _with_row(self, name: str, row: StreamRow | None, deadline: float) -> KinesisStream:
        if row is not None and row.is_deleted:
            raise missing_stream(name)
        found = await self.find_in_log(name, deadline)
        if found is None and row is not None and row.is_managed:
            # CreateStream writes the row first, and its gateway may have failed after that.
            found = await self.create_in_log(name, deadline)
        if found is None:
            raise missing_stream(name)
        return KinesisStream(found, row or DEFAULT_ROW)


def missing_stream(name: str) -> KinesisError:
    """Return the error for a stream that does not exist."""
    return not_found(f"stream {name[:249]}")
