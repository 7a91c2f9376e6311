"""The desk for Fetch: hands out batches, waits for new ones, and reads ahead of old ones.

Async over the books. It offers no fetch sessions, so each request names all its partitions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice, zip_longest

from msgspec import Struct, field

from corfu.batches import at_offset, is_transactional, make_empty
from corfu.errors import UnavailableError
from corfu.gateway.core.broker import Books
from corfu.gateway.core.read_cache import Led, Loading, Need, Shelf, find_led
from corfu.gateway.kafka.messages import Buffer, Caller, FetchRequest, FetchResponse
from corfu.gateway.state.commands import Applied
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.partitions import STORED, Gap, Key, Marker, Page, Piece

from .offsets import READ_COMMITTED

_ANSWER_BYTES = 16 << 20
"""Most in one answer, whatever the client allows."""

_AHEAD_BYTES, _AHEAD_PIECES, _AHEAD_PAGES = 8 << 20, 2048, 8
"""How far one request looks ahead, for all its partitions together."""

_AHEAD_REQUESTS = 4
"""And in each partition no further than so many requests like it would get."""

_LINGER_S = 0.01
"""An answer that has enough waits so long for partitions of which nothing has been read yet."""


class _Part(Struct, eq=False):
    """One partition of a request.

    Attributes:
        first: The offset that was asked for.
        offset: The first that `records` do not hold.
        room: Bytes that they may still grow by.
        is_full: The next batch did not fit.
        loading: The read that it waits for.
    """

    led: Led
    answer: FetchResponse.Partition
    first: int
    offset: int
    room: int
    records: list[Buffer] = field(default_factory=list)
    is_full: bool = False
    has_transactions: bool = False
    loading: Loading | None = None


class _Fetch(Struct, eq=False):
    """One request while its answer is put together.

    Attributes:
        room: Bytes that the answer may still grow by.
        lacking: Bytes that it needs before it leaves early.
        stirred: The parts to look at again.
        watched: The reads that stir it, and how.
    """

    is_committed: bool
    room: int
    lacking: int
    parts: list[_Part] = field(default_factory=list)
    topics: list[FetchResponse.Topic] = field(default_factory=list)
    is_empty: bool = True
    is_refused: bool = False
    stirred: dict[_Part, None] = field(default_factory=dict)
    watched: list[tuple[Loading, partial[None]]] = field(default_factory=list)
    woken: asyncio.Future[None] | None = None

    def stir(self, part: _Part, _cause: object = None) -> None:
        self.stirred[part] = None
        self.wake()

    def wake(self) -> None:
        if self.woken is not None and not self.woken.done():
            self.woken.set_result(None)

    def refuse(self, part: _Part, code: Code) -> None:
        """End the waiting. A part that has records keeps them: its next request meets the error."""
        self.is_refused = True
        if not part.records:
            part.answer.error_code = code


class FetchDesk:
    """Answers Fetch."""

    def __init__(self, books: Books, shelf: Shelf) -> None:
        self._books = books
        self._shelf = shelf
        self._waiting: dict[Key, dict[_Part, _Fetch]] = {}
        self._topics_revision = -1
        books.on_applied.append(self._mind_growth)
        books.on_slots.append(lambda _gained, _lost: self._mind_leaders())

    async def fetch(self, request: FetchRequest, _caller: Caller) -> FetchResponse:
        """Give whole batches from the one around each offset on; the first even above a limit."""
        if request.session_epoch > 0:
            return FetchResponse(Code.FETCH_SESSION_ID_NOT_FOUND)
        fetch = self._begin(request, Code.NOT_LEADER_OR_FOLLOWER)
        if fetch.is_refused:
            # Another gateway may have told the client more than this ledger holds. While that
            # cannot be found out, no consumer is made to give up its offset.
            with suppress(UnavailableError):
                await self._books.catch_up()
                fetch = self._begin(request, Code.OFFSET_OUT_OF_RANGE)
        self._advance(fetch, fetch.parts)
        try:
            if fetch.parts and (fetch.lacking > 0 or _is_reading(fetch)):
                await self._wait(fetch, self._books.now() + request.max_wait_ms / 1000)
        finally:
            # A slow read must not keep the answers of all who did not wait for it.
            while fetch.watched:
                loading, stir = fetch.watched.pop()
                loading.remove_done_callback(stir)
        if fetch.is_empty and self._books.may_be_replaced:
            # Else its consumers would wait here for ever, while another leader has new records.
            for part in fetch.parts:
                fetch.refuse(part, Code.NOT_LEADER_OR_FOLLOWER)
        for part in fetch.parts:
            if part.has_transactions:
                await self._list_aborted(part)
            if part.answer.error_code is Code.NONE:
                self._complete(part)
        return FetchResponse(responses=fetch.topics)

    def _begin(self, request: FetchRequest, beyond: Code) -> _Fetch:
        """Find the partitions; `beyond` is the answer to an offset behind the end."""
        room = min(request.max_bytes, _ANSWER_BYTES)
        fetch = _Fetch(
            request.isolation_level == READ_COMMITTED, room, min(request.min_bytes, room)
        )
        aborted = () if fetch.is_committed else None
        for topic in request.topics:
            answers = []
            for asked in topic.partitions:
                answer = FetchResponse.Partition(asked.partition, aborted_transactions=aborted)
                answers.append(answer)
                led, offset = (
                    find_led(self._books, topic.topic, asked.partition),
                    asked.fetch_offset,
                )
                if isinstance(led, Code) or offset > led.partition.end:
                    answer.error_code = led if isinstance(led, Code) else beyond
                    fetch.is_refused = True
                else:
                    fetch.parts.append(
                        _Part(led, answer, offset, offset, asked.partition_max_bytes)
                    )
            fetch.topics.append(FetchResponse.Topic(topic.topic, answers))
        return fetch

    def _advance(self, fetch: _Fetch, parts: Iterable[_Part]) -> None:
        """Take what is in memory, and have the rest read: for this request, or for the next."""
        behind: list[tuple[_Part, Piece]] = []
        for part in parts:
            if part.offset == part.led.partition.end or part.is_full or part.answer.error_code:
                continue
            if part.loading is not None and not part.loading.done():
                continue
            try:
                if (piece := self._take(fetch, part)) is not None:
                    behind.append((part, piece))
            except RefusedError as error:
                fetch.refuse(part, error.code)
        if not behind:
            return
        # In turns, so that each partition gets its first piece before any gets a second.
        needs = [self._needs(part, len(behind)) for part, _ in behind]
        self._shelf.load(list(filter(None, chain.from_iterable(zip_longest(*needs)))))
        for part, piece in behind:
            if not part.is_full and (loading := self._shelf.loading(part.led, piece)):
                part.loading = loading
                fetch.watched.append((loading, stir := partial(fetch.stir, part)))
                loading.add_done_callback(stir)

    def _take(self, fetch: _Fetch, part: _Part) -> Piece | None:
        """Add batches to the answer; return the piece that does not fit, or is not in memory."""
        led, shelf, trim_mark = part.led, self._shelf, self._books.trim_mark
        loaded, part.loading = part.loading, None
        if loaded is not None and not loaded.result():
            raise RefusedError(Code.KAFKA_STORAGE_ERROR)
        if part.offset < led.partition.start:
            raise RefusedError(Code.OFFSET_OUT_OF_RANGE)
        end = led.partition.stable if fetch.is_committed else led.partition.end
        for piece in shelf.walk(led, part.offset):
            if piece.at < trim_mark:
                raise RefusedError(Code.OFFSET_OUT_OF_RANGE)
            if part.offset >= end:
                break
            if isinstance(piece, Page) or not shelf.has(piece):
                return piece
            batch, offset = shelf.batch(led, piece), piece.offset
            if batch is None:
                # As after compaction: consumers go on behind it, and their lag comes to 0.
                batch, offset = make_empty(), piece.end - 1
            size, room = len(batch), min(part.room, fetch.room)
            if size > room and not fetch.is_empty:
                part.is_full = True
                fetch.lacking -= max(0, room)
                return piece
            part.records += at_offset(batch, offset)
            part.has_transactions |= fetch.is_committed and is_transactional(batch)
            part.offset = piece.end
            part.room -= size
            fetch.room -= size
            fetch.lacking -= size
            fetch.is_empty = False
        return None

    def _needs(self, part: _Part, sharers: int) -> list[Need]:
        """Return what is not in memory of the pieces that come next."""
        needs: list[Need] = []
        asked_bytes = max(part.room, 0) + sum(map(len, part.records))
        room = min(_AHEAD_BYTES // sharers, _AHEAD_REQUESTS * asked_bytes)
        pieces = self._shelf.walk(part.led, part.offset)
        for piece in islice(pieces, _AHEAD_PIECES // sharers + 1):
            if not self._shelf.has(piece):
                needs.append((part.led, piece))
            if isinstance(piece, STORED):
                room -= piece.size
            elif isinstance(piece, Page):
                room -= max(piece.size, _AHEAD_BYTES // _AHEAD_PAGES)
            if room <= 0:
                break
        return needs

    async def _wait(self, fetch: _Fetch, deadline: float) -> None:
        loop = asyncio.get_running_loop()
        for part in fetch.parts:
            self._waiting.setdefault(part.led.key, {})[part] = fetch
        try:
            while True:
                now, is_reading = self._books.now(), _is_reading(fetch)
                if fetch.lacking <= 0 or fetch.is_refused:
                    deadline = min(deadline, now + _LINGER_S * is_reading)
                # Records that are there are given, however short the client's wait is.
                if now >= deadline and not (is_reading and fetch.is_empty):
                    return
                fetch.woken = loop.create_future()
                timer = loop.call_later(deadline - now, fetch.wake) if now < deadline else None
                try:
                    await fetch.woken
                finally:
                    if timer is not None:
                        timer.cancel()
                stirred, fetch.stirred = fetch.stirred, {}
                if not stirred:
                    deadline = now
                self._advance(fetch, stirred)
        finally:
            for part in fetch.parts:
                waiting = self._waiting[part.led.key]
                del waiting[part]
                if not waiting:
                    del self._waiting[part.led.key]

    def _complete(self, part: _Part) -> None:
        answer, partition = part.answer, part.led.partition
        answer.records = part.records
        answer.high_watermark = partition.end
        answer.last_stable_offset = partition.stable
        answer.log_start_offset = self._shelf.start(part.led)

    async def _list_aborted(self, part: _Part) -> None:
        try:
            markers = await self._aborts(part, part.led.partition.pieces())
        except RefusedError as error:
            part.answer.error_code = error.code
            return
        part.answer.aborted_transactions = [
            FetchResponse.Aborted(marker.producer, marker.aborted_from) for marker in markers
        ]

    async def _aborts(self, part: _Part, pieces: Sequence[Piece]) -> list[Marker]:
        """Return the markers of the aborted transactions that reach into a part's records."""
        found = []
        for piece in pieces:
            if piece.end <= part.first or not isinstance(piece, Marker | Page):
                continue
            if piece.aborted_from >= part.offset:
                continue
            if isinstance(piece, Marker):
                found.append(piece)
                continue
            listed = await self._shelf.read_page(part.led, piece)
            if all(isinstance(each, Gap) for each in listed):
                why = f"it is lost which records from {piece.aborted_from} on were aborted"
                raise self._shelf.refusal(part.led, f"{why}; move consumers to {piece.end}")
            found += await self._aborts(part, listed)
        return found

    def _mind_growth(self, applied: Applied) -> None:
        for key in applied.grown:
            if key in self._waiting:
                for part, fetch in self._waiting[key].items():
                    fetch.stir(part)
        if self._topics_revision != self._books.ledger.topics_revision:
            self._topics_revision = self._books.ledger.topics_revision
            self._mind_leaders()

    def _mind_leaders(self) -> None:
        for key, waiting in self._waiting.items():
            if not self._books.leads(key):
                for part, fetch in waiting.items():
                    fetch.refuse(part, Code.NOT_LEADER_OR_FOLLOWER)
                    fetch.wake()


def _is_reading(fetch: _Fetch) -> bool:
    """Tell whether a part without records waits for some that are being read."""
    return any(
        part.loading and not (part.records or part.answer.error_code) for part in fetch.parts
    )
