"""Chooses the source of a table's rows, and serves stale reads, which it refreshes later."""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from corfu.errors import TrimmedError, UnavailableError
from corfu.messages import DONE_PREFIX, GuardedInfo, is_droppable
from corfu.places import OnLost
from corfu.runtime.event_loop import shared_task, wait_until_done
from corfu.scans.scanner import Scanner
from corfu.transactional.change_feed import ChangeFeed
from corfu.transactional.row_cache import RowCache
from corfu.transactional.table_follower import TableFollower
from corfu.transactional.table_reader import Rows, TableSource
from corfu.types import Offset

_STALE_S = 1.0
_REFRESH_S = 0.25
"""Reads wait for a refresh only until it is this old, so an outage delays only the first ones."""

_OWN_WRITES_MAX = 10_000
"""With more unread writes to a table than this, its rows are refreshed to free the memory."""

_ID_VALID_S = 60.0
"""The leader remembers only the latest dropped tables, so writers check an id this often."""

OwnWrites = Mapping[bytes, tuple[Offset, bytes | None]]
"""The offset and value of this client's last write of each key."""


@dataclass(slots=True)
class _TableState:
    """What is known about a table besides its rows.

    Attributes:
        has_stale_reads: Whether the table was read with `stale`.
        has_lookup_failed: Whether such a read has timed out on a single row.
        own_writes: The writes that the follower may not have applied yet.
        written_until: This client's writes that `own_writes` lacks are below this offset.
        is_missing: Whether the table did not exist when it was last read.
        confirmed_at: When the last successful read began.
        wait_until: Reads wait for `refresh` until this time.
        failed_at: When a refresh last timed out.
        looked_up_at: When the table's id was last known to be current.
    """

    own_writes: OrderedDict[bytes, tuple[Offset, bytes | None]] = field(default_factory=OrderedDict)
    has_stale_reads: bool = False
    has_lookup_failed: bool = False
    written_until: int = 0
    is_missing: bool = False
    confirmed_at: float = -math.inf
    refresh: asyncio.Task[None] | None = None
    wait_until: float = -math.inf
    failed_at: float = -math.inf
    looked_up_at: float = -math.inf


class TableCache:
    """Reads the tables of programs, and remembers what stale reads need during an outage."""

    def __init__(self, scanner: Scanner) -> None:
        self._log = scanner.log
        self._scanner = scanner
        self.internal = TableFollower(scanner)
        """The follower of all internal tables."""
        self._followers: dict[str, TableFollower] = {}
        self.row_cache = RowCache(scanner, self._followers)
        self._tables: dict[str, _TableState] = {}
        self.feeds: dict[GuardedInfo, ChangeFeed] = {}
        """The feed that the next watcher of each table joins."""

    def follower(self, name: str) -> TableFollower:
        """Return a table's follower. A program's table has its own, so it waits for no other."""
        if ":" in name:
            return self.internal
        if name not in self._followers:
            self._followers[name] = TableFollower(self._scanner)
        return self._followers[name]

    def is_followed(self, name: str) -> bool:
        """Return True if even single rows of a table are read through its follower.

        Queues, gateways and mirrors need all rows of their tables anyway. So do stale reads, which
        must not return older values than the reads before them. After a trim, only a follower that
        has loaded the table still has all rows.
        """
        if ":" in name:
            return not name.startswith(DONE_PREFIX)
        backend = self._log.backend
        is_loaded = name in self.follower(name).rows
        is_trimmed = is_loaded and backend.guarded[name].start < backend.known.trim_mark
        return is_trimmed or self._state(name).has_stale_reads

    async def get(
        self, name: str, on_lost: OnLost, keys: Collection[bytes], deadline: float
    ) -> Mapping[bytes, bytes | None]:
        """Return a mapping with the present rows of distinct keys. See `TableFollower.read`."""
        if not self.is_followed(name):
            try:
                values = await self.row_cache.get(name, on_lost, keys, deadline)
            except TrimmedError:
                if not self.is_followed(name):
                    raise
            else:
                self._state(name).is_missing = name not in self._log.backend.guarded
                return values
        return await self.read(name, on_lost, deadline)

    async def read(self, name: str, on_lost: OnLost, deadline: float) -> Rows:
        """Return a table's present rows. See `TableFollower.read`."""
        began = self._log.now()
        rows, state = await self.follower(name).read(name, on_lost, deadline), self._state(name)
        state.is_missing = name not in self._log.backend.guarded
        state.confirmed_at = max(state.confirmed_at, began)
        return rows

    async def read_stale(
        self, name: str, on_lost: OnLost, keys: Collection[bytes] | None, deadline: float
    ) -> tuple[Rows, OwnWrites]:
        """Return a table's last known rows, and the writes of this client that they lack.

        With `keys`, the rows may lack all other keys.
        """
        log, state = self._log, self._state(name)
        if not state.has_stale_reads:
            self._begin_stale_reads(name, on_lost, state)
        until = min(deadline, log.now() + _REFRESH_S)
        while self._known_rows(name, on_lost, keys) is not None and not self._is_fresh(name, state):
            refresh = self._start_refresh(name, on_lost, state)
            left_s = min(until, state.wait_until) - log.now()
            if left_s <= 0 or not await wait_until_done(refresh, left_s):
                break
            refresh.result()
            state = self._state(name)
        if keys is not None and name not in self.follower(name).rows:
            await self._refresh_cached_rows(name, on_lost, keys, deadline)
        if (rows := self._known_rows(name, on_lost, keys)) is None:
            return await self.read(name, on_lost, deadline), {}
        self._forget_applied(name, state := self._state(name))
        if name not in self.follower(name).rows and self.row_cache.cached(name, on_lost):
            # The row cache already has this client's writes.
            return rows, {}
        return rows, state.own_writes

    async def _refresh_cached_rows(
        self, name: str, on_lost: OnLost, keys: Collection[bytes], deadline: float
    ) -> None:
        """Update cached rows while their table loads, which takes long even without an outage."""
        state, has_leader = self._state(name), self.follower(name).offset > 0
        is_cached = not state.is_missing and self._known_rows(name, on_lost, keys) is not None
        if is_cached and has_leader and not state.has_lookup_failed:
            until = min(deadline, self._log.now() + _REFRESH_S)
            try:
                await self.row_cache.get(name, on_lost, keys, until)
            except UnavailableError:
                state.has_lookup_failed = True

    def _begin_stale_reads(self, name: str, on_lost: OnLost, state: _TableState) -> None:
        """Take over the cached rows that the follower lacks, as if this client had written them."""
        state.has_stale_reads = True
        follower, cached = self.follower(name), self.row_cache.cached(name, on_lost)
        if cached is not None and name in follower.rows:
            newer = cached.rows.changed_after(follower.offset).items()
            writes = [(key, (Offset(row.since - 1), row.value)) for key, row in newer]
            writes += state.own_writes.items()
            state.own_writes = OrderedDict(sorted(writes, key=lambda write: write[1][0]))

    def on_written(self, offset: Offset, writes: Mapping[tuple[str, bytes], bytes | None]) -> None:
        """Record this client's commit of values by table and key."""
        states: dict[str, _TableState] = {}
        self.internal.written_until = max(self.internal.written_until, Offset(offset + 1))
        self.row_cache.on_written(offset, writes)
        for name in dict.fromkeys([name for name, _ in writes if ":" not in name]):
            state, is_loaded = self._state(name), name in self.follower(name).rows
            is_full = len(state.own_writes) > _OWN_WRITES_MAX
            if is_loaded or (state.is_missing and (state.has_stale_reads or not is_full)):
                self._forget_applied(name, states.setdefault(name, state))
                if len(state.own_writes) > _OWN_WRITES_MAX:
                    self._start_refresh(name, "skip", state)
            else:
                state.is_missing = False
                state.written_until = max(state.written_until, offset + 1)
        for (name, key), value in writes.items() if states else ():
            if name in states and (own := states[name].own_writes).get(key, (0,))[0] <= offset:
                own[key] = offset, value
                own.move_to_end(key)

    def clear(self) -> None:
        """Forget the rows of all tables, because the log has closed."""
        for follower in (self.internal, *self._followers.values()):
            follower.unload()
        self._tables.clear()
        self.row_cache.clear()

    def on_dropped(self, table: GuardedInfo) -> None:
        """Forget a table that was dropped."""
        self._tables.pop(table.name, None)
        # Tools read the tables of programs through the internal follower too.
        self.internal.on_dropped(table)
        if table.name in self._followers:
            self._followers[table.name].on_dropped(table)

    async def check_id(self, name: str, deadline: float) -> None:
        """Look a table up again if its cached id is so old that the leader may not refuse it."""
        state, now = self._state(name), self._log.now()
        if now - state.looked_up_at > _ID_VALID_S:
            if is_droppable(self._log.backend.guarded.get(name)):
                await self._log.backend.refresh_guarded((name,), deadline)
            state.looked_up_at = now

    def _state(self, name: str) -> _TableState:
        return self._tables.get(name) or self._tables.setdefault(name, _TableState())

    def _known_rows(
        self, name: str, on_lost: OnLost, keys: Collection[bytes] | None
    ) -> Rows | None:
        follower, state = self.follower(name), self._state(name)
        stream = self._log.backend.guarded.get(name)
        if stream is not None and follower.has((TableSource(stream, on_lost),)):
            state.is_missing = False
            return follower.rows[name] if follower.offset >= state.written_until else None
        if (cached := self.row_cache.cached(name, on_lost)) is not None:
            # A follower that has discarded its rows may have returned newer ones than these.
            return None if name in follower.was_loaded else cached.rows.last_known(keys)
        return {} if state.is_missing and name not in follower.rows else None

    def _is_fresh(self, name: str, state: _TableState) -> bool:
        self._forget_applied(name, state)
        confirmed_at = max(state.confirmed_at, self.follower(name).confirmed_at(name))
        return not state.own_writes and self._log.now() - confirmed_at <= _STALE_S

    def _forget_applied(self, name: str, state: _TableState) -> None:
        own, follower = state.own_writes, self.follower(name)
        while own and name in follower.rows and next(iter(own.values()))[0] < follower.offset:
            own.popitem(last=False)

    def _start_refresh(self, name: str, on_lost: OnLost, state: _TableState) -> asyncio.Task[None]:
        log = self._log

        async def refresh() -> None:
            try:
                await self.read(name, on_lost, log.deadline(None))
            except UnavailableError:
                state.failed_at = log.now()

        if state.refresh is None or state.refresh.done():
            state.refresh = shared_task(refresh())
            is_outage = log.now() - state.failed_at < _STALE_S
            state.wait_until = log.now() + (0 if is_outage else _REFRESH_S)
        return state.refresh
