"""Finds the records that two clusters share because of an earlier mirror, so that none is doubled.

The earlier mirror has copied from a *primary* to a *standby*, and was promoted. A failback copies
from that standby to the primary. A resumed mirror copies from the primary again. In both cases the
primary may be a restored backup, which has the positions of the original up to some point.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.messages import DONE_PREFIX, GuardedKind
from corfu.queues.rows import Row
from corfu.stream_records import StreamRecord
from corfu.transactional.table_follower import TableFollower
from corfu.transactional.table_reader import Rows, TableSource
from corfu.types import Offset, Position

from .groups import groups_reading
from .positions import (
    CommitPositions,
    ListedCommit,
    Pair,
    PositionMap,
    after,
    records_at,
    scan_kept,
)
from .state import (
    BEGINNING,
    ORIGIN_PREFIX,
    STATE_KEY,
    MirrorSpec,
    MirrorState,
    SharedHistory,
    UncopiedRecords,
    decode_state,
    done_prefix,
    in_commits,
    internal_table,
    positions_stream,
    rows_under,
    state_table,
    write_rows,
)
from .store import MirrorStore

_PAIRS_PER_RECORD = 10_000
"""This many pairs fit in one entry, even if none is adjacent to another."""

_FIRST_WINDOW_OFFSETS = 16

_LOAD_S = 24 * 3600.0
"""A large table may take long to load. Each of its reads has the usual timeout."""


class Predecessor(NamedTuple):
    """The promoted mirror that a new one follows. For a failback, it is stored in the source."""

    name: str
    is_failback: bool


def without_shared(
    records: list[StreamRecord], mirror: str, originals_until: Position
) -> list[StreamRecord]:
    """Remove a mirror's position lists, and its shared copies, from whole entries of its target."""
    lists = positions_stream(mirror)
    commits = [ListedCommit.decode(each) for each in records if each.stream == lists]
    shared = {e.target for commit in commits for e in commit.pairs if e.source < originals_until}
    return [each for each in records if each.stream != lists and each.position not in shared]


class EarlierMirror:
    """A promoted mirror, and the two clusters of the mirror that follows it."""

    def __init__(
        self, source: LogClient, target: LogClient, predecessor: Predecessor, state: MirrorState
    ) -> None:
        self.name, self.is_failback = predecessor
        self.state = state
        self.generation = 0 if state.history is None else state.history.generation
        self._target = target
        self._standby, self._primary = (source, target) if self.is_failback else (target, source)
        end = state.promoted_at or self._standby.internals.backend.known.tail
        self._positions = PositionMap(self._standby, self.name, state, end)

    @property
    def next_spec(self) -> MirrorSpec:
        """The spec of a mirror that follows this one with the same streams and groups."""
        spec = self.state.spec
        if not self.is_failback:
            return spec
        streams, groups = (
            tuple(map(spec.target_name, each)) for each in (spec.streams, spec.groups)
        )
        return MirrorSpec(streams, groups, spec.source_prefix, spec.prefix)

    async def rows(self) -> Rows:
        """Return the rows of the earlier mirror's table."""
        name = state_table(self._standby, self.name).name
        return (await read_tables(self._standby, [name]))[1][name]

    async def unmirrored_origins(self) -> list[tuple[LogClient, str, str]]:
        """Return the unmirrored streams that the letters of this and all earlier mirrors name.

        Each item has the cluster with the copied letters, and the stream's name in the other
        cluster and in that one.
        """
        log, other, name = self._standby, self._primary, self.name
        found: dict[tuple[LogClient, str, str], None] = {}
        for _ in range(self.generation + 1):
            rows = dict(await state_table(log, name).items())
            if STATE_KEY not in rows:
                break
            state = decode_state(rows[STATE_KEY])
            for (origin,) in rows_under(rows, ORIGIN_PREFIX, tuple[str]):
                found[log, origin, state.spec.origin_name(origin)] = None
            if state.history is not None:
                name = state.history.mirror
                log, other = (other, log) if state.history.is_failback else (log, other)
        return [*found]

    async def to_source(self, ends: Iterable[Position]) -> dict[Position, Position]:
        """Translate the ends of the target's erasures. Those before all lists are `BEGINNING`."""
        if self.is_failback:
            return (await self._positions.translate(ends)).cursors
        return await self._to_primary(ends)

    async def to_target(self, ends: Iterable[Position]) -> dict[Position, Position]:
        """Like `to_source`, for the source's erasures."""
        if not self.is_failback:
            return (await self._positions.translate(ends)).cursors
        # What the primary has besides the shared records was written before the promotion.
        found, tail = await self._to_primary(ends), Position(await self._target.tail(), 0)
        return {
            end: tail if end.offset > self._positions.end else min(tail, own)
            for end, own in found.items()
        }

    async def _to_primary(self, ends: Iterable[Position]) -> dict[Position, Position]:
        """Return, for each position of the standby, the first original of a copy from there on."""
        found = dict.fromkeys(ends, self.state.cursor)
        if wanted := sorted(each for each in found if each.offset < self._positions.end):
            first = await self._positions.first_offset()
            commits = self._positions.commits(max(first, wanted[0].offset), self._positions.end)
            async with aclosing(commits):
                async for commit in commits:
                    for source, target, _ in commit.pairs:
                        if passed := bisect_right(wanted, target):
                            found[wanted[passed - 1]] = min(found[wanted[passed - 1]], source)
            for later, earlier in pairwise(reversed(wanted)):
                found[earlier] = min(found[earlier], found[later])
            found.update((each, BEGINNING) for each in wanted if each.offset < first)
        return found

    async def originals_until(self) -> Position | None:
        """Return the position below which the primary has the originals; None if it has none."""
        if self._primary.cluster == self.state.source:
            return self.state.cursor
        # A restored cluster has a new id, so the last shared record is found by its contents.
        first, end, width = (
            await self._positions.first_offset(),
            self._positions.end,
            _FIRST_WINDOW_OFFSETS,
        )
        sorted_from = BEGINNING if self.state.history is None else self.state.history.until
        tail, found = await self._primary.tail(), BEGINNING
        while first < end and found <= sorted_from:
            start = Offset(max(first, end - width))
            async with aclosing(self._positions.commits(start, end)) as commits:
                async for commit in commits:
                    pairs = [each for each in commit.pairs if each.source.offset < tail]
                    found = max([found, *map(after, await self._equal_originals(pairs))])
            end, width = start, 2 * width
        return None if found == BEGINNING else found

    async def _equal_originals(self, pairs: list[Pair]) -> list[Position]:
        spec, contents = self.state.spec, attrgetter("data", "key", "headers", "time")
        originals = await records_at(self._primary, spec.streams, [each.source for each in pairs])
        targets = {
            each.target: originals[each.source] for each in pairs if each.source in originals
        }
        copies = await records_at(self._standby, map(spec.target_name, spec.streams), targets)
        return [
            targets[at].position
            for at, copy in copies.items()
            if copy.stream == spec.target_name(targets[at].stream)
            and contents(copy) == contents(targets[at])
        ]

    async def _standby_records(
        self, streams: Iterable[str], until: Position, end: Offset
    ) -> AsyncGenerator[list[StreamRecord], None]:
        """Yield the standby's records that the primary lacks. Clients may have written any time."""
        start = Position(await self._positions.first_offset(), 0)
        if (
            history := self.state.history
        ) is not None and await self._positions.known_from() < history.until:
            start = min(start, history.diverged_from)
            async for pairs in self._positions.pairs(until, history.until):
                start = min([start, *(each.target for each in pairs)])
        async with aclosing(
            scan_kept(self._standby, [*streams, positions_stream(self.name)], start, end)
        ) as scan:
            async for records in scan:
                if own := without_shared(records, self.name, until):
                    yield own

    async def compare(
        self, spec: MirrorSpec, until: Position
    ) -> tuple[SharedHistory, Position, dict[str, UncopiedRecords]]:
        """Return a new mirror's history and cursor, and the records that only its target has."""
        names = {spec.target_name(each): each for each in spec.streams}
        tail, cursor, shared_until = await self._target.tail(), until, until
        if self.is_failback:
            cursor = shared_until = Position(self._positions.end, 0)
            async with aclosing(self._standby_records(spec.streams, until, cursor.offset)) as scan:
                if records := await anext(scan, None):
                    cursor = records[0].position
            scan = scan_kept(self._target, names, until, tail)
        else:
            scan = self._standby_records(names, until, tail)
        uncopied: dict[str, UncopiedRecords] = {}
        async for own in scan:
            for each in own:
                old = uncopied.get(names[each.stream]) or UncopiedRecords(
                    0, each.position, each.position
                )
                uncopied[names[each.stream]] = UncopiedRecords(
                    old.count + 1, old.first, each.position
                )
        diverged = min((each.first for each in uncopied.values()), default=Position(tail, 0))
        own_groups = {*map(spec.target_name, spec.groups)}
        stale = tuple(
            e.group for e in await groups_reading(self._target, names) if e.name in own_groups
        )
        history = SharedHistory(
            self.name,
            self.is_failback,
            until,
            shared_until,
            diverged,
            tail,
            stale,
            self.generation + 1,
        )
        return history, cursor, uncopied

    async def shared_positions(
        self, history: SharedHistory
    ) -> AsyncGenerator[CommitPositions, None]:
        """Yield the first lists of the new mirror. Consumers may still be in the shared records."""
        start = await self._positions.known_from()
        if self.is_failback and start != BEGINNING:
            start = Position(await self._positions.first_offset(), 0)
        yield CommitPositions(min(start, history.until), ())
        left: list[Pair] = []

        def take() -> CommitPositions:
            sources, targets, slots = zip(*left[:_PAIRS_PER_RECORD], strict=True)
            del left[:_PAIRS_PER_RECORD]
            return CommitPositions.of(history.until, sources, slots, targets)

        async with aclosing(self._positions.pairs(BEGINNING, history.originals_until)) as lists:
            async for pairs in lists:
                left += map(Pair.inverted, pairs) if self.is_failback else pairs
                while len(left) >= _PAIRS_PER_RECORD:
                    yield take()
        if left:
            yield take()


async def read_tables(log: LogClient, names: Iterable[str]) -> tuple[Offset, dict[str, Rows]]:
    """Return the rows of those known streams that are tables, and the offset that they reflect."""
    known = filter(None, map(log.directory.guarded.get, names))
    tables = [TableSource(each, "skip") for each in known if each.kind is GuardedKind.TABLE]
    # The log's own follower would keep the rows in memory for as long as the mirror runs.
    follower = TableFollower(log.internals.scanner)
    await follower.reach(await log.tail(), tables, log.endpoint.now() + _LOAD_S)
    return follower.offset, dict(follower.rows)


async def equalize_tables(store: MirrorStore, tables: Mapping[str, Rows]) -> None:
    """Give the target's tables the rows that the source's have at the mirror's cursor.

    This undoes the writes that only the target has.
    """
    spec, history = store.state.spec, store.state.history
    assert history is not None
    _, own = await read_tables(store.log, map(spec.target_name, spec.streams))
    for name, wanted in tables.items():
        rows: list[Row]
        if name.startswith(DONE_PREFIX):
            table, prefix = store.table, done_prefix(int(name.removeprefix(DONE_PREFIX)))
            rows = [(prefix + key, value) for key, value in wanted.items()]
        else:
            table = internal_table(store.log, spec.target_name(name))
            changed = {key for key, _ in wanted.items() ^ own[table.name].items()}
            rows = [(key, wanted.get(key)) for key in sorted(changed)]
        for part in in_commits(rows):
            async with store.commit(large=len(part) == 1) as tx:
                write_rows(tx, table, part)
    await store.put_state(replace(store.state, history=replace(history, are_tables_equal=True)))
