"""From records to entries: the queue of calls, and entries until their verdict.

No I/O, no clock. All of it serves rule `complete-before-token`: **an entry is complete before the
token request that counts it leaves.** A record that comes later goes into a later entry; were it
put into a complete one, it could be ordered before an append that ended before it began.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Container, Generator, Mapping, Sequence
from itertools import groupby, islice
from operator import attrgetter
from typing import TypeVar, cast

import xxhash
from msgspec import Struct

from corfu.compression import EntryCodec
from corfu.entry import ENTRY_HEAD_BYTES, packed_bytes
from corfu.errors import AppendError, CorfuError
from corfu.labels import HEADERS_BYTES_MAX, NewRecord, frame_bytes, labels_of, slot_of
from corfu.layout import Layout
from corfu.messages import Shape
from corfu.types import Digest, EntryId, Offset, Position, RequestId, StreamId, Token

AnyRecord = bytes | NewRecord
"""What is appended: a record of no stream, or of one."""

R = TypeVar("R", bound=AnyRecord)

Encode = Callable[[Sequence["Call"], bytes, int], bytes]
"""Calls, the id of their entry and a timestamp in microseconds to the entry's bytes."""

_LENGTH_BYTES = packed_bytes(b"")

SHARED_DEADLINE_S = 0.05
"""A submitted record is given up so much sooner than it was told to be, at most."""


_LOOK_BACK_CALLS = 16
"""Among so many of the last calls a submitted record looks for one of its stream."""


class EntrySize:
    """The room that records take in an entry.

    `packed` counts their lengths, their data and their `label_bytes`. What their labels take
    beside these depends on their neighbours, and follows from `columns`, `count` and `runs`.
    """

    __slots__ = ("columns", "count", "label_bytes", "packed", "runs", "stream")

    def __init__(self, records: Sequence[AnyRecord] = ()) -> None:
        self.columns = self.count = self.label_bytes = self.packed = self.runs = 0
        self.stream: str | None = None
        """That of the last record."""
        size = 0
        for record in records:
            if not isinstance(record, bytes):
                for each in records:
                    self.add(each)
                return
            size += len(record)
        if records:
            self.count, self.runs = len(records), 1
            self.packed = size + _LENGTH_BYTES * self.count

    @property
    def entry_bytes(self) -> int:
        """How long an entry of them is, at most."""
        frame = self.columns and frame_bytes(self.columns, self.count, self.runs)
        return ENTRY_HEAD_BYTES + self.packed + frame

    def add(self, record: AnyRecord, bytes_max: int | None = None) -> bool:
        """Count one more record, unless the entry would get too long; tell whether it counts."""
        if isinstance(record, NewRecord):
            stream, columns, label_bytes = record.stream, record.columns, record.label_bytes
            packed = _LENGTH_BYTES + len(record.data or b"") + label_bytes
        else:
            stream, columns, label_bytes, packed = None, 0, 0, _LENGTH_BYTES + len(record)
        packed += self.packed
        label_bytes += self.label_bytes
        columns |= self.columns
        count = self.count + 1
        runs = self.runs + (stream != self.stream or not self.count)
        if bytes_max is not None and not _fits(
            packed, label_bytes, columns, count, runs, bytes_max
        ):
            return False
        self.packed, self.label_bytes, self.columns = packed, label_bytes, columns
        self.count, self.runs, self.stream = count, runs, stream
        return True


def _fits(packed: int, labels: int, columns: int, count: int, runs: int, bytes_max: int) -> bool:
    """Tell whether records fit an entry, and their labels its headers; see `EntrySize`."""
    frame = columns and frame_bytes(columns, count, runs)
    return ENTRY_HEAD_BYTES + packed + frame <= bytes_max and labels + frame <= HEADERS_BYTES_MAX


class Call(EntrySize):
    """What was handed in together and stands together in one entry.

    That is one call of `append`, one entry's part of an `append_many`, or the records of many calls
    of `submit`: such a call is `collecting` while it is the last one queued, and takes more.

    `future` is given the position of the first record; the others follow it. `began` is when the
    call did, or that for the first of its records. `unresolved` counts its streams whose ids are not
    known yet: it waits for them, and so does all that is queued behind it.
    """

    __slots__ = ("began", "collecting", "deadline", "entry", "future", "records", "unresolved")

    def __init__(
        self,
        records: Sequence[AnyRecord],
        deadline: float,
        future: asyncio.Future[Position],
        began: float,
        *,
        collecting: bool = False,
    ) -> None:
        EntrySize.__init__(self, records)
        self.records = list(records)
        self.deadline = deadline
        self.future = future
        self.began = began
        self.unresolved = 0
        self.collecting = collecting
        self.entry: OutgoingEntry | None = None

    @property
    def only_stream(self) -> str | None:
        """The stream of all its records; None: they have none, or several."""
        return self.stream if self.runs == 1 else None

    async def positions(self) -> tuple[Position, ...]:
        """Wait for the verdict; return where each record stands."""
        return positions_from(await self.future, self.count)

    def fail(self, error: CorfuError) -> None:
        """End the waiting with `error`, if somebody still waits."""
        if not self.future.done():
            self.future.set_exception(error)

    def release(self) -> None:
        """Free its bytes after the verdict: its deadline, or a `Submitted`, may keep it long."""
        self.records, self.entry = [], None


def positions_from(first: Position, count: int) -> tuple[Position, ...]:
    """Return the positions of so many records in a row."""
    if count == 1:
        return (first,)
    offset, index = first
    return tuple([tuple.__new__(Position, (offset, n)) for n in range(index, index + count)])


class Submitted:
    """A record on its way into the log. Await it, any number of times, for its position.

    Raises what `append` raises. Cancelling ends the waiting only: the record goes on. If nobody
    awaits any record of a failed entry, asyncio logs that its exception was never retrieved.
    """

    __slots__ = ("_call", "_number")

    def __init__(self, call: Call, number: int) -> None:
        self._call = call
        self._number = number

    def done(self) -> bool:
        """Tell whether the verdict is there: awaiting does not wait any more."""
        return self._call.future.done()

    def __await__(self) -> Generator[object, None, Position]:
        return awaited(self._call.future, self._number)


def awaited(future: asyncio.Future[Position], number: int) -> Generator[object, None, Position]:
    """Wait for a call's verdict; return where its record of that number stands."""
    if not future.done():
        try:
            # The other records of the call have waiters of their own.
            yield from asyncio.shield(future).__await__()
        except AppendError as error:
            # Below, each who waits gets an exception of its own: a traceback belongs to one.
            error.__traceback__ = None
        except asyncio.CancelledError:
            # Who gave up waiting has not overlooked an error that comes later.
            future.add_done_callback(_retrieve)
            raise
    failure = future.exception()
    if isinstance(failure, AppendError):
        raise type(failure)(str(failure))
    first = future.result()
    return Position(first.offset, first.index + number)


def _retrieve(future: asyncio.Future[Position]) -> None:
    if not future.cancelled():
        future.exception()


def data_of(calls: Sequence[Call]) -> list[bytes]:
    """Return the records of calls as an entry holds them."""
    records = [record for call in calls for record in call.records]
    if not any(map(attrgetter("columns"), calls)):
        return cast("list[bytes]", records)
    return [each.data or b"" if isinstance(each, NewRecord) else each for each in records]


def encode_calls(
    codec: EntryCodec,
    ids: Mapping[str, StreamId],
    calls: Sequence[Call],
    id_: bytes,
    now_us: int,
    shapes: Mapping[str, Shape] | None = None,
) -> bytes:
    """Return the entry of calls. Its records without a key get the slot of `id_`: any one."""
    if not any(map(attrgetter("columns"), calls)):
        return codec.encode(data_of(calls), now_us)
    records = [record for call in calls for record in call.records]
    labels = labels_of(records, ids, shapes or {}, slot_of(id_), now_us)
    return codec.encode_labelled(data_of(calls), now_us, labels)


class GrantedToken(Struct, frozen=True):
    """A token, the layout of its epoch, and the end of the window it came from."""

    token: Token
    layout: Layout
    window_end: Offset


class RelayRequest(Struct, frozen=True):
    """The request with which an entry went to the leader (`corfu.client.relay`).

    `first` is the least offset that it may have got, in the epoch of the layout.
    """

    request: RequestId
    layout: Layout
    first: Offset


class OutgoingEntry:
    """A complete entry: its records, bytes and id, and what is known of its fate.

    `unsettled` is the one offset at which a Write of it has left and whose outcome is open. There
    is never a second one: no token is taken before the offset tried last is settled. `alone` tells
    that nothing else was under way when it was made; `failed`, that its calls were told so, in
    ordered mode; `started`, that its task has made its first step. `granted` is a token that it has
    already, and `request` the Write under way with that: the compiled path leaves them. `offered`
    tells that later units of the chain may have it from elsewhere than from its head; `relay_request`,
    that it has left with a request for its token, whose answer is unknown.
    """

    __slots__ = (
        *("alone", "body", "calls", "digest", "failed", "granted", "id", "last_error", "offered"),
        *("ordered", "relay_request", "request", "started", "task", "unsettled"),
    )

    def __init__(
        self,
        calls: list[Call],
        id_: EntryId,
        now_us: int,
        *,
        ordered: bool,
        encode: Encode,
    ) -> None:
        assert calls
        self.calls = calls
        self.ordered = ordered
        self.alone = False
        self.failed = False
        self.started = False
        self.offered = False
        self.unsettled: Offset | None = None
        self.last_error = "no token was granted"
        self.task: asyncio.Task[None] | None = None
        self.granted: GrantedToken | None = None
        self.request: RequestId | None = None
        self.relay_request: RelayRequest | None = None
        for call in calls:
            call.entry = self
        self._form(id_, now_us, encode)

    def _form(self, id_: EntryId, now_us: int, encode: Encode) -> None:
        self.id = id_
        # Here alone is anything compressed: however often the entry is sent, its bytes stay.
        self.body = encode(self.calls, id_, now_us)
        self.digest = Digest(xxhash.xxh3_64_intdigest(self.body))

    def take_over(self, granted: GrantedToken, request: RequestId | None) -> None:
        """Note a token that it has already, and the Write under way with that, if there is one."""
        self.granted, self.request = granted, request
        if request is not None:
            self.unsettled = granted.token.offset
            self.last_error = f"a write at {granted.token.offset} was not answered in time"

    def take_over_relay(self, relay_request: RelayRequest, granted: GrantedToken | None) -> None:
        """Note that the leader has it, and may have sent it on, and its token if that is known."""
        self.offered = True
        self.last_error = "the leader or a unit did not answer in time"
        if granted is None:
            self.relay_request, self.unsettled = relay_request, relay_request.first
        else:
            self.granted, self.unsettled = granted, granted.token.offset

    @property
    def deadline(self) -> float:
        """When the entry is given up: when the last of its calls is.

        In ordered mode the first: a record must not be appended after one before it has failed.
        """
        times = map(attrgetter("deadline"), self.calls)
        return (min if self.ordered else max)(times, default=0.0)

    def withdraw(self, call: Call, id_: EntryId, now_us: int, encode: Encode) -> None:
        """Take a call out of an entry that stands nowhere and of which no Write is under way.

        Every offset tried is settled as another's, so the bytes so far will never be seen.
        What is left is another entry, hence another id: one id never has two digests. Taking
        out keeps the order of the rest; only adding could break it.
        """
        assert self.unsettled is None
        self.calls.remove(call)
        if self.calls:
            self._form(id_, now_us, encode)

    def appended(self, offset: Offset) -> None:
        """Tell every waiting call its positions."""
        index = 0
        for call in self.calls:
            if not call.future.done():
                call.future.set_result(Position(offset, index))
            index += len(call.records)


class Queue:
    """Calls that are in no entry yet, in order. One that nobody waits for any more is dropped.

    While more than an entry's worth waits, a call of one stream may pass those of other streams, so
    that entries are mostly of one stream. None of them has a token, so all are under way together.
    It never passes a call of its own stream, of no stream or of several.
    """

    def __init__(self, known: Container[str], *, ordered: bool) -> None:
        """Make an empty one. `known`: streams that have ids; `ordered`: no call passes another."""
        self._known = known
        self._calls: deque[Call] = deque()
        self._ordered = ordered
        self._sorted = 0
        """So many of the first calls were sorted: each is once, so none is passed for ever."""
        self.packed = 0
        """Bytes that the queued records take in entries."""

    def __len__(self) -> int:
        return len(self._calls)

    def put(self, call: Call) -> None:
        """Queue a call behind all others."""
        self._calls.append(call)
        self.packed += call.packed

    def submit(self, record: AnyRecord, deadline: float, bytes_target: int) -> Submitted | None:
        """Add a record to the call that collects; None if no call may take it.

        That is the last one which the record may not pass. It has to have room and about the same
        deadline and, where calls may be sorted, to be of the same stream.
        """
        call = self._calls[-1] if self._calls else None
        if not isinstance(record, bytes) and call is not None and call.stream != record.stream:
            call = self._last_of(record.stream, bytes_target)
        if (
            call is None
            or not call.collecting
            or not 0 <= deadline - call.deadline <= SHARED_DEADLINE_S
            or call.future.done()
        ):
            return None
        before = call.packed
        if not isinstance(record, bytes):
            if not call.add(record, bytes_target):
                return None
        else:
            # What `add` does, in a third of its time.
            packed = before + _LENGTH_BYTES + len(record)
            if call.columns or ENTRY_HEAD_BYTES + packed > bytes_target:
                return None
            call.packed = packed
            call.count += 1
        call.records.append(record)
        self.packed += call.packed - before
        return Submitted(call, call.count - 1)

    def _last_of(self, stream: str, bytes_target: int) -> Call | None:
        if self._ordered and stream in self._known:
            return self._calls[-1] if self._calls[-1].columns else None
        reach = _LOOK_BACK_CALLS if self._sorts(bytes_target) else 1
        for call in islice(reversed(self._calls), reach):
            only = call.only_stream
            if only is None:
                break
            if only == stream:
                return call
        return None

    def _sorts(self, bytes_target: int) -> bool:
        return not self._ordered and self.packed > bytes_target

    def first(self) -> Call | None:
        """Return the first call that somebody waits for."""
        while self._calls and self._calls[0].future.done():
            # Cancelled or given up before it was in an entry: it did not happen.
            self._drop_first()
        return self._calls[0] if self._calls else None

    def take(self, bytes_target: int) -> list[Call]:
        """Return the calls of the next entry, in order; none if none can leave.

        Whole calls up to `bytes_target`; a larger one goes alone.
        """
        taken: list[Call] = []
        packed = labels = columns = count = runs = 0
        while (call := self.first()) is not None and not call.unresolved:
            if call.columns and not self._sorted and self._sorts(bytes_target):
                self._sort()
            packed += call.packed
            labels += call.label_bytes
            columns |= call.columns
            count += call.count
            runs += call.runs
            if taken and not _fits(packed, labels, columns, count, runs, bytes_target):
                break
            taken.append(call)
            self._drop_first()
        return taken

    def _sort(self) -> None:
        """Bring the calls of each stream together, where the first of them stands."""
        calls: deque[Call] = deque()
        for _, group in groupby(self._calls, lambda call: call.only_stream is None):
            by_stream: dict[str | None, list[Call]] = {}
            for call in group:
                by_stream.setdefault(call.only_stream, []).append(call)
            for same in by_stream.values():
                calls += same
        self._calls, self._sorted = calls, len(calls)

    def fail_all(self, error: Callable[[], AppendError], *, behind: Call | None = None) -> None:
        """End every queued call, or those behind a given queued one."""
        calls = list(self._calls)
        first = calls.index(behind) + 1 if behind is not None else 0
        for call in calls[first:]:
            call.fail(error())
        while len(self._calls) > first:
            self.packed -= self._calls.pop().packed
        self._sorted = min(self._sorted, first)

    def _drop_first(self) -> None:
        self.packed -= self._calls.popleft().packed
        if self._sorted:
            self._sorted -= 1


def chunks(records: tuple[R, ...], bytes_max: int) -> list[tuple[R, ...]]:
    """Cut the records of one call into runs that each fit an entry, as few as possible."""
    whole = EntrySize(records)
    if _fits(whole.packed, whole.label_bytes, whole.columns, whole.count, whole.runs, bytes_max):
        return [records] if records else []
    result: list[tuple[R, ...]] = []
    start, size, sizes = 0, ENTRY_HEAD_BYTES, EntrySize()
    for index, record in enumerate(records):
        if whole.columns or not isinstance(record, bytes):
            fits = sizes.add(record, bytes_max if index else None)
        else:
            size += _LENGTH_BYTES + len(record)
            fits = size <= bytes_max or not index
        if not fits:
            result.append(records[start:index])
            start, sizes = index, EntrySize((record,))
            size = sizes.entry_bytes
    return [*result, records[start:]]
