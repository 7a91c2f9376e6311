"""Where a gateway gets the batches for its consumers: from memory, else from the log.

Async over the books. It keeps the entries and pages that were used last, and makes the batches that
stand nowhere: those of native records, and markers.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import aclosing
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct, field

from corfu.batches import BATCH_HEAD_BYTES, make_batch, make_marker
from corfu.client.chain_reader import Value
from corfu.client.read import cost_of
from corfu.compression import EntryCodec, MissingCodec
from corfu.errors import CorfuError, MissingCodecError
from corfu.filters import Filter
from corfu.gateway.state.commands import Applied, IndexNote, decode_note
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.partitions import (
    NO_TIME,
    STORED,
    Gap,
    Key,
    Leaf,
    Marker,
    Native,
    Page,
    Partition,
    Piece,
    Produced,
    Share,
    native_shares,
    recounted,
    time_ms_of,
)
from corfu.gateway.state.topics import Topic
from corfu.labels import BATCH_COPY, Columns, decode_columns, summary_of
from corfu.types import Offset, State

from .broker import Books
from .replay import LOG, first_of

SHELF_BYTES = 128 << 20
"""Far more than a request reads ahead: else that would drive out what it waits for."""

_ROUND_BYTES = 8 << 20
"""One call of `load` begins no further read once it has brought so much."""

_READS = 8
"""So many are under way at most."""

_PATIENCE_S = 5.0

_SMALL_BYTES, _NEAR_OFFSETS = 16 << 10, 16
"""Pieces that are so small and so near to each other are read in one scan."""

_PIECE_BYTES, _LABEL_BYTES = 250, 150
"""What a piece takes in memory, and the decoded label of a native record."""

_RECOUNTED_MAX = 1 << 17

_END, _AT = attrgetter("end"), attrgetter("at")


class Led(NamedTuple):
    """A partition that this gateway led when a request named it."""

    key: Key
    topic: Topic
    partition: Partition
    fence: int


def find_led(books: Books, name: str, number: int) -> Led | Code:
    """Return a partition, or why this gateway does not answer for it."""
    topic = books.ledger.topic(name)
    if topic is None or not 0 <= number < len(topic.partitions):
        return Code.UNKNOWN_TOPIC_OR_PARTITION
    fence = books.fence(topic.slot(number))
    if fence is None:
        return Code.NOT_LEADER_OR_FOLLOWER
    return Led((topic.generation, number), topic, topic.partitions[number], fence)


Need = tuple[Led, Piece]
"""A piece whose batch is not in memory, or a page whose pieces are not."""

_Name = Offset | tuple[Key, int, int, Offset]


def _name_of(key: Key, piece: Piece) -> _Name:
    return (key, piece.offset, piece.end, piece.at) if isinstance(piece, Page) else piece.at


class _Entry(Struct):
    """A kept entry. Of a native one also its labels, shares by topic, and batches by partition."""

    cost: int
    value: Value
    columns: Columns | None = None
    shares: dict[int, dict[int, Share]] = field(default_factory=dict)
    packed: dict[Key, bytes] = field(default_factory=dict)


class _Listed(Struct):
    cost: int
    pieces: Sequence[Piece]


class _Round(Struct):
    """The reads of one call of `load` that have not begun, and the bytes it may still bring."""

    reads: Iterator[list[Need]]
    room: int


Loading = asyncio.Future[bool]
"""Ends when a read does, with False if that failed. It is shared: never cancel it."""


class Shelf:
    """The batches and pages of all partitions."""

    def __init__(self, books: Books) -> None:
        self._books = books
        self._codec = EntryCodec(books.log.settings.compression)
        self._kept: OrderedDict[_Name, _Entry | _Listed] = OrderedDict()
        self._bytes = 0
        self._loading: dict[_Name, Loading] = {}
        self._rounds: asyncio.Queue[_Round] = asyncio.Queue()
        self._warned = ""
        books.on_applied.append(self._keep_new)

    async def run(self) -> None:
        """Do what `load` asks for, until cancelled."""
        await first_of(*[self._read_on() for _ in range(_READS)])

    def walk(self, led: Led, offset: int) -> Iterator[Piece]:
        """Yield the pieces from the one around `offset` on; a page only if it is not in memory."""
        for level in reversed(led.partition.levels):
            if level and level[-1].end > offset:
                yield from self._walk(led, level, offset)

    def has(self, piece: Piece) -> bool:
        """Tell whether the batch of a piece can be had without a read."""
        if isinstance(piece, STORED):
            return piece.at in self._kept
        return not isinstance(piece, Page)

    def batch(self, led: Led, piece: Leaf) -> bytes | None:
        """Return the batch of a piece that it `has`, with any offset; None if its records are gone.

        Raises:
            RefusedError: This process cannot expand the entry.
        """
        if isinstance(piece, Marker):
            who = piece.producer, piece.epoch
            return make_marker(piece.offset, *who, piece.newest_ms, commits=piece.commits)
        if isinstance(piece, Gap):
            return None
        entry = self._kept[piece.at]
        assert isinstance(entry, _Entry)
        self._kept.move_to_end(piece.at)
        records = entry.value.records
        if missing := entry.value.missing:
            raise self.refusal(
                led, MissingCodecError(piece.at, missing.library, missing.dictionary)
            )
        if isinstance(piece, Native):
            if records:
                return entry.packed.get(led.key) or self._pack(led, entry)
        elif records:
            if not isinstance(records, list | tuple):
                # An entry as it was read copies a record each time it is asked: all share one copy.
                entry.value = entry.value._replace(records=tuple(records))
            if len(batch := entry.value.records[piece.index]) >= BATCH_HEAD_BYTES:
                return batch
        self._report_loss(led, piece)
        return None

    async def read_batch(self, led: Led, piece: Leaf) -> bytes | None:
        """Return what `batch` does, from the log if need be; raises RefusedError."""
        while not self.has(piece):
            await self._load_one(led, piece)
        return self.batch(led, piece)

    async def read_page(self, led: Led, page: Page) -> Sequence[Piece]:
        """Return the pieces of a page, with a gap for those that are gone; raises RefusedError."""
        while (pieces := self._listed(led, page)) is None:
            await self._load_one(led, page)
        return pieces

    def start(self, led: Led) -> int:
        """Return where a partition starts; too low if it would take a read to know."""
        return self._look_for_start(led)[0]

    async def read_start(self, led: Led) -> int:
        """Return the first offset that is neither deleted nor trimmed; raises RefusedError."""
        while True:
            start, page = self._look_for_start(led)
            if page is None:
                return start
            await self.read_page(led, page)

    def load(self, needs: Sequence[Need]) -> None:
        """Begin to bring pieces into memory: the first for certain, the others up to a bound."""
        new: dict[_Name, Need] = {}
        for need in needs:
            name = _name_of(need[0].key, need[1])
            if name not in self._loading:
                new.setdefault(name, need)
        reads = _reads_for(list(new.values()))
        for read in reads:
            loading = asyncio.get_running_loop().create_future()
            self._loading.update({_name_of(need[0].key, need[1]): loading for need in read})
        round_ = _Round(iter(reads), _ROUND_BYTES)
        for _ in reads:
            self._rounds.put_nowait(round_)

    def keep_page(self, key: Key, page: Page, pieces: Sequence[Piece]) -> None:
        """Keep the pieces of a page in memory, for a while."""
        self._keep(_name_of(key, page), _Listed(_PIECE_BYTES * len(pieces), pieces))

    def loading(self, led: Led, piece: Piece) -> Loading | None:
        """Return the read that is to bring a piece."""
        return self._loading.get(_name_of(led.key, piece))

    def refusal(self, led: Led, why: object) -> RefusedError:
        """Log why a partition cannot be read; return what makes its clients try again."""
        text = f"cannot read partition {led.key[1]} of {led.topic.name}: {why}"
        self._warn(text)
        return RefusedError(Code.KAFKA_STORAGE_ERROR, text)

    # In memory.

    def _walk(self, led: Led, pieces: Sequence[Piece], offset: int) -> Iterator[Piece]:
        for piece in islice(pieces, bisect_right(pieces, offset, key=_END), None):
            if isinstance(piece, Page) and (listed := self._listed(led, piece)) is not None:
                yield from self._walk(led, listed, offset)
            else:
                yield piece

    def _look_for_start(self, led: Led) -> tuple[int, Page | None]:
        """Return the start as far as it is known, and the page that would tell more."""
        mark, partition = self._books.trim_mark, led.partition
        for level in reversed(partition.levels):
            if level and level[-1].at >= mark:
                break
        else:
            return partition.end, None
        pieces: Sequence[Piece] = level
        while True:
            piece = pieces[bisect_left(pieces, mark, key=_AT)]
            start = max(partition.start, piece.offset)
            if not isinstance(piece, Page) or piece.first_at >= mark:
                return start, None
            if (listed := self._listed(led, piece)) is None:
                return start, piece
            pieces = listed

    def _listed(self, led: Led, page: Page) -> Sequence[Piece] | None:
        name = _name_of(led.key, page)
        if not isinstance(listed := self._kept.get(name), _Listed):
            return None
        self._kept.move_to_end(name)
        return listed.pieces

    def _keep_new(self, applied: Applied) -> None:
        value, books = applied.value, self._books
        if value.records and not applied.notes and any(books.leads(key) for key in applied.grown):
            self._keep(value.offset, _Entry(cost_of(value), value))

    def _keep(self, name: _Name, kept: _Entry | _Listed) -> None:
        if name not in self._kept:
            self._kept[name] = kept
            self._charge(kept.cost)

    def _charge(self, cost: int) -> None:
        self._bytes += cost
        while self._bytes > SHELF_BYTES and len(self._kept) > 1:
            self._bytes -= self._kept.popitem(last=False)[1].cost

    def _pack(self, led: Led, entry: _Entry) -> bytes:
        value, (generation, number), cost = entry.value, led.key, 0
        if entry.columns is None:
            entry.columns = self._columns(value)
            cost = _LABEL_BYTES * value.record_count + len(value.headers)
        if generation not in entry.shares:
            entry.shares[generation] = _shares(led, value, entry.columns)
        _, _, keys, headers, times, nulls = entry.columns
        records, entry_ms = value.records, value.timestamp_us // 1000
        rows = [
            (
                keys[n],
                None if n in nulls else records[n],
                headers[n],
                entry_ms if times is None else time_ms_of(times[n]),
            )
            for n in entry.shares[generation][number].indexes
        ]
        batch = entry.packed[led.key] = make_batch(rows)
        entry.cost += cost + len(batch)
        self._charge(cost + len(batch))
        return batch

    def _columns(self, value: Value) -> Columns:
        summary = summary_of(value.headers)
        packed = self._codec.columns(value.headers)
        if isinstance(packed, MissingCodec):
            raise MissingCodecError(value.offset, packed.library, packed.dictionary)
        return decode_columns(summary, packed, value.record_count)

    def _report_loss(self, led: Led, piece: Piece) -> None:
        if piece.at >= self._books.trim_mark:
            where = f"partition {led.key[1]} of {led.topic.name}"
            self._warn(f"consumers skip lost offsets {piece.offset} to {piece.end - 1} in {where}")

    def _warn(self, text: str) -> None:
        if text != self._warned:
            self._warned = text
            LOG.warning("%s", text)

    # From the log.

    async def _load_one(self, led: Led, piece: Piece) -> None:
        self.load([(led, piece)])
        if not await asyncio.shield(self._loading[_name_of(led.key, piece)]):
            raise RefusedError(Code.KAFKA_STORAGE_ERROR)

    async def _read_on(self) -> None:
        while True:
            round_ = await self._rounds.get()
            needs, is_sound = next(round_.reads), True
            try:
                if round_.room > 0:
                    await self._read(needs, round_)
            except CorfuError as error:
                self.refusal(needs[0][0], error)
                is_sound = False
            loadings = [self._loading.pop(_name_of(need[0].key, need[1])) for need in needs]
            loadings[0].set_result(is_sound)

    async def _read(self, needs: list[Need], round_: _Round) -> None:
        (led, piece), log = needs[0], self._books.log
        if isinstance(piece, Page):
            pieces = await self._pieces_of(led, piece)
            round_.room -= _PIECE_BYTES * len(pieces)
            self.keep_page(led.key, piece, pieces)
            return
        left = {each.at for _, each in needs}
        if len(needs) > 1:
            streams = {each.topic.stream for each, _ in needs}
            streams.add(self._books.ledger.streams.pending)
            scan = log.heads(min(left), Offset(max(left) + 1), whole=streams, timeout=_PATIENCE_S)
            async with aclosing(scan):
                async for values in scan:
                    for value in values:
                        if value.offset in left and value.records:
                            left.remove(value.offset)
                            self._keep_read(value, round_)
                    if round_.room <= 0:
                        break
        if piece.at in left:
            self._keep_read(await log.entry_at(piece.at, timeout=_PATIENCE_S), round_)

    def _keep_read(self, value: Value, round_: _Round) -> None:
        round_.room -= cost_of(value)
        self._keep(value.offset, _Entry(cost_of(value), value))

    async def _pieces_of(self, led: Led, page: Page) -> Sequence[Piece]:
        if page.note is not None:
            value = await self._books.log.entry_at(page.note.offset, timeout=_PATIENCE_S)
            if value.state is State.DATA:
                note = decode_note(value.records[page.note.index]).note
                if isinstance(note, IndexNote):
                    return note.pieces
        pieces = recounted(page, await self._scan(led, page))
        for piece in pieces:
            if isinstance(piece, Gap):
                self._report_loss(led, piece)
        return pieces

    async def _scan(self, led: Led, page: Page) -> list[Leaf]:
        """Return what the log has for a partition where a page was counted; see `recounted`."""
        found: list[Leaf] = []
        scan = self._books.log.heads(page.first_at, Offset(page.at + 1), timeout=_PATIENCE_S)
        async with aclosing(scan):
            async for values in scan:
                for value in values:
                    found += self._leaves_in(led, value)
                if len(found) > _RECOUNTED_MAX:
                    return []
        return found

    def _leaves_in(self, led: Led, value: Value) -> list[Leaf]:
        at = value.offset
        if value.state is not State.DATA:
            return [Gap(0, 0, at, NO_TIME)]
        if not Filter(frozenset([led.topic.stream])).wants(value.headers):
            return []
        opened = self._books.ledger.open(value, self._codec)
        if opened.columns is None:
            return [
                Produced(0, label.count, at, label.newest_ms, index, label.size)
                for index, label in enumerate(opened.batches)
                if (label.generation, label.partition) == led.key and not label.flags & BATCH_COPY
            ]
        share = _shares(led, value, opened.columns).get(led.key[1])
        return [share.piece(0, at)] if share else []


def _shares(led: Led, value: Value, columns: Columns) -> dict[int, Share]:
    return native_shares(value, columns, led.topic.stream, led.topic.partitions_at(value.offset))


def _reads_for(needs: list[Need]) -> list[list[Need]]:
    """Group what one read can bring; the order of `needs` is kept in and among the groups."""
    small = [p.at for _, p in needs if isinstance(p, STORED) and p.size < _SMALL_BYTES]
    firsts: dict[_Name, _Name] = {}
    before = None
    for at in sorted(small):
        firsts[at] = firsts[before] if before is not None and at - before <= _NEAR_OFFSETS else at
        before = at
    reads: dict[_Name, list[Need]] = {}
    for need in needs:
        name = _name_of(need[0].key, need[1])
        reads.setdefault(firsts.get(name, name), []).append(need)
    return list(reads.values())
