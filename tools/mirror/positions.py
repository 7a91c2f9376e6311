"""The lists that pair each copy with its original, and the translation of positions by them."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import aclosing
from itertools import groupby, pairwise
from typing import NamedTuple

from msgspec import Struct, msgpack

from corfu.api.backend import KEPT
from corfu.client.log_client import LogClient
from corfu.formats.labels import NewRecord, new_record
from corfu.formats.value import Value
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.messages import SlotMapping
from corfu.places import EARLIEST
from corfu.stream_records import StreamRecord
from corfu.types import Offset, Position

from .state import BEGINNING, MirrorState, positions_stream

_IDLE_COMMITS_MAX = 64
"""A search bisects again after this many commits without a wanted position."""

_Runs = tuple[tuple[Offset, int, int], ...]
"""Offsets, first indexes and counts."""


class Pair(NamedTuple):
    """A record's position in both clusters, and its two hash slots if groups see different ones."""

    source: Position
    target: Position
    slots: tuple[int, int] | None = None

    def inverted(self) -> Pair:
        """Return the pair for a mirror in the opposite direction."""
        return Pair(self.target, self.source, self.slots and self.slots[::-1])


def after(position: Position) -> Position:
    """Return the lowest position above another."""
    return Position(position.offset, position.index + 1)


def _runs_of(positions: Iterable[Position]) -> _Runs:
    runs = []
    for _, run in groupby(enumerate(positions), lambda each: (each[1][0], each[1][1] - each[0])):
        own = [position for _, position in run]
        runs.append((*own[0], len(own)))
    return tuple(runs)


def _positions_in(runs: _Runs) -> Iterator[Position]:
    return (Position(offset, first + n) for offset, first, count in runs for n in range(count))


class CommitPositions(Struct, frozen=True, array_like=True):
    """A record of a mirror's positions stream.

    Attributes:
        start: All earlier lists have only source positions below this one.
        runs: The source positions.
        slots: Empty, or counts of consecutive records with their `Pair.slots`.
        targets: The target positions of a `SharedHistory`. If there are none, the copies are the
            records that precede this one in its entry.
    """

    start: Position
    runs: _Runs
    slots: tuple[tuple[int, tuple[int, int] | None], ...] = ()
    targets: _Runs = ()

    @classmethod
    def of(
        cls,
        start: Position,
        sources: Iterable[Position],
        slots: Sequence[tuple[int, int] | None],
        targets: Iterable[Position] = (),
    ) -> CommitPositions:
        """Describe records by the fields of their pairs."""
        counted = [(len([*same]), own) for own, same in groupby(slots)] if any(slots) else []
        return cls(start, _runs_of(sources), tuple(counted), _runs_of(targets))

    def as_record(self, mirror: str) -> NewRecord:
        """Return the record for a mirror's positions stream."""
        return new_record(positions_stream(mirror), msgpack.encode(self), None, (), None)


class ListedCommit(NamedTuple):
    """A decoded `CommitPositions`, and the target offset that holds it."""

    offset: Offset
    start: Position
    pairs: list[Pair]

    @classmethod
    def decode(cls, record: StreamRecord) -> ListedCommit:
        """Decode a record of a positions stream."""
        stored = msgpack.decode(record.data or b"", type=CommitPositions)
        (offset, index), total = record.position, sum(count for _, _, count in stored.runs)
        targets = _positions_in(stored.targets or ((offset, index - total, total),))
        slots = (own for count, own in stored.slots or [(total, None)] for _ in range(count))
        return cls(offset, stored.start, [*map(Pair, _positions_in(stored.runs), targets, slots)])


class Translation(NamedTuple):
    """The target's positions for some of the source's.

    Attributes:
        cursors: For each, the position from which a reader gets all copies from there on. It is
            `BEGINNING` if the lists of that time were deleted.
        copies: The copy of each that is the position of a copied record.
    """

    cursors: dict[Position, Position]
    copies: dict[Position, Position]
    unknown: set[Position]
    """Those whose lists were deleted."""


async def scan_kept(
    log: LogClient,
    names: Iterable[str],
    start: Position,
    end: Offset,
    on_entry: Callable[[Value], None] | None = None,
) -> AsyncGenerator[list[StreamRecord], None]:
    """Yield the records that remain of those streams that exist. No list is empty."""
    wanted = {}
    for name in names:
        if name not in log.directory.known:
            await log.guarded.find([name], log.internals.deadline(None))
        if (id_ := await log.directory.find_stream(name, log.internals.deadline(None))) is not None:
            wanted[id_] = name
    begin = max(start.offset, log.internals.backend.known.trim_mark) if wanted else end
    batches = log.internals.scanner.select_streams(
        wanted, begin, end, EARLIEST, mapping=SlotMapping.KEY, on_lost="skip", rules=KEPT,
        on_entry=on_entry,
    )  # fmt: skip
    async with aclosing(batches):
        async for batch in batches:
            if records := [each for each in batch.records if each.position >= start]:
                yield records


async def records_at(
    log: LogClient, names: Iterable[str], positions: Collection[Position]
) -> dict[Position, StreamRecord]:
    """Return those of some nearby records that remain, and that belong to these streams."""
    if not (wanted := set(positions)):
        return {}
    scan = scan_kept(log, names, min(wanted), Offset(max(wanted).offset + 1))
    return {r.position: r async for records in scan for r in records if r.position in wanted}


class PositionMap:
    """Reads the lists of one mirror below the target's offset `end`.

    The pairs ascend in both clusters, except below `SharedHistory.until`: a record that only the
    source had there is copied after all shared ones.
    """

    def __init__(self, log: LogClient, name: str, state: MirrorState, end: Offset) -> None:
        self.end = end
        self._log = log
        self._stream = positions_stream(name)
        self._listed_until = state.listed_until
        self._sorted_from = BEGINNING if state.history is None else state.history.until

    async def first_offset(self) -> Offset:
        """Return the target offset from which no list was deleted."""
        log = self._log
        stream = await log.internals.backend.find_guarded(self._stream, request_deadline(log))
        assert stream is not None
        starts = [
            stream.start,
            (await log.internals.backend.edges(request_deadline(log))).trim_mark,
        ]
        if await log.archive.is_on(fresh=False):
            starts.append((await log.archive.state_of(stream.id, request_deadline(log))).start)
        return min(self.end, max(starts))

    async def commits(self, start: Offset, end: Offset) -> AsyncGenerator[ListedCommit, None]:
        """Yield the lists in a range of the target's offsets."""
        async with aclosing(scan_kept(self._log, [self._stream], Position(start, 0), end)) as scan:
            async for records in scan:
                for record in records:
                    yield ListedCommit.decode(record)

    async def known_from(self) -> Position:
        """Return the source position from which all copies are still listed."""
        first = await self._first_commit(await self.first_offset(), self.end)
        return self._listed_until if first is None else first.start

    async def pairs(self, start: Position, end: Position) -> AsyncGenerator[list[Pair], None]:
        """Yield the pairs whose source positions are in `[start, end)`."""
        if start >= min(end, self._listed_until):
            return
        async with aclosing(self.commits(await self._seek(start), self.end)) as commits:
            async for commit in commits:
                if commit.start > max(end, self._sorted_from):
                    return
                yield [each for each in commit.pairs if start <= each.source < end]

    async def translate(self, positions: Iterable[Position]) -> Translation:
        """Rule `translate-exactly`."""
        found = Translation(dict.fromkeys(positions, Position(self.end, 0)), {}, set())
        if wanted := sorted(each for each in found.cursors if each < self._listed_until):
            done = bisect_left(wanted, await self.known_from())
            found.unknown.update(wanted[:done])
            while done < len(wanted):
                done = await self._search(wanted, done, found)
            for later, earlier in pairwise(reversed(wanted)):
                found.cursors[earlier] = min(found.cursors[earlier], found.cursors[later])
            found.cursors.update(dict.fromkeys(found.unknown, BEGINNING))
        return found

    async def _search(self, wanted: list[Position], done: int, found: Translation) -> int:
        """Translate `wanted[done]` and those near it. Return how many are then done."""
        idle, first = 0, done
        async with aclosing(self.commits(await self._seek(wanted[done]), self.end)) as commits:
            async for commit in commits:
                idle += 1
                for source, target, _ in commit.pairs:
                    if not (passed := bisect_right(wanted, source)):
                        continue
                    nearest = wanted[passed - 1]
                    found.cursors[nearest] = min(found.cursors[nearest], target)
                    if nearest == source:
                        found.copies[source] = target
                    if passed > done and source >= self._sorted_from:
                        done, idle = passed, 0
                if done == len(wanted) or (done > first and idle > _IDLE_COMMITS_MAX):
                    return done
        return len(wanted)

    async def _seek(self, position: Position) -> Offset:
        """Return a target offset below which no list has this source position or a later one."""
        low, high = await self.first_offset(), self.end
        while position >= self._sorted_from and high - low > 1:
            middle = Offset((low + high) // 2)
            first = await self._first_commit(middle, high)
            low, high = (first.offset, high) if first and first.start <= position else (low, middle)
        return low

    async def _first_commit(self, start: Offset, end: Offset) -> ListedCommit | None:
        async with aclosing(self.commits(start, end)) as commits:
            return await anext(commits, None)
