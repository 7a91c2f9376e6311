"""Batching of records into entries: the queue of append calls, and outgoing entries.

This module has no I/O and no clock. It enforces rule `complete-before-token`: **an entry is
complete before the token request that counts it is sent.** A record that arrives later goes into a
later entry. If it were added to a complete entry, it could be ordered before an append that
finished before it began.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Container, Generator, Iterator, Mapping, Sequence
from itertools import chain, groupby, takewhile
from operator import attrgetter
from typing import TypeVar, cast

import xxhash
from msgspec import Struct

from corfu.client.appends.unobserved import SubmitFuture
from corfu.cluster.layout import Layout
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import AppendError, CorfuError, UsageError
from corfu.formats.compression import EntryCodec
from corfu.formats.conditions import Condition
from corfu.formats.entry import ENTRY_HEAD_BYTES, encode_entry, packed_bytes
from corfu.formats.entry_ids import predecessor_distance, with_predecessor
from corfu.formats.labels import (
    HEADERS_BYTES_MAX,
    LABEL_WIDTH_MAX,
    NewRecord,
    encode_new_headers,
    frame_bytes,
    slot_of,
)
from corfu.formats.token_streams import (
    TokenStreams,
    streams_of_entry,
)
from corfu.messages import Shape
from corfu.runtime.event_loop import wait_until_done
from corfu.types import Digest, EntryId, Offset, Position, RequestId, StreamId, Token

AnyRecord = bytes | NewRecord
"""A record to append: bytes without a stream, or a record of a stream."""

R = TypeVar("R", bound=AnyRecord)

Encode = Callable[[Sequence["Call"], bytes, int], bytes]
"""Encodes an entry from its calls, its id and a timestamp in microseconds."""

_LENGTH_BYTES = packed_bytes(b"")

SHARED_DEADLINE_S = 0.05
"""A submitted record may time out this much early, because it shares a call's deadline."""


EARLIER_APPEND_FAILED = "an earlier append failed, and the log is ordered"


class EntrySize:
    """Running total of the space that a sequence of records takes in an entry.

    `packed` counts their length prefixes, data and `label_bytes`. The remaining label overhead
    depends on neighbouring records, and is computed from `columns`, `count` and `runs` (the number
    of sequences of consecutive records in one stream).
    """

    __slots__ = ("columns", "count", "label_bytes", "packed", "runs", "stream")

    def __init__(self, records: Sequence[AnyRecord] = ()) -> None:
        self.count = self.packed = self.runs = 0
        self.stream: str | None = None
        """Stream of the last record."""
        size, label_bytes, columns, stream, runs = 0, 0, 0, None, 1
        for record in records:
            if isinstance(record, bytes):
                size += len(record)
                own = None
            else:
                size += len(record.data or b"")
                label_bytes += record.label_bytes
                columns |= record.columns
                own = record.stream
            if own != stream:
                stream, runs = own, runs + 1
        self.label_bytes, self.columns = label_bytes, columns
        if records:
            self.count, self.stream = len(records), stream
            self.runs = runs - isinstance(records[0], NewRecord)
            self.packed = size + _LENGTH_BYTES * self.count + self.label_bytes

    @property
    def entry_bytes(self) -> int:
        """Upper bound of the size of an entry with these records."""
        frame = self.columns and frame_bytes(self.columns, self.count, self.runs)
        return ENTRY_HEAD_BYTES + self.packed + frame

    @property
    def is_large(self) -> bool:
        """Whether the records or their labels do not fit in one entry."""
        sizes = self.packed, self.label_bytes, self.columns, self.count, self.runs
        return not _fits(*sizes, ENTRY_BYTES_MAX)

    def add(self, record: AnyRecord, bytes_max: int | None = None) -> bool:
        """Add a record unless the entry would exceed `bytes_max`. Return True if added."""
        if isinstance(record, NewRecord):
            stream, columns, label_bytes = record.stream, record.columns, record.label_bytes
            packed = self.packed + _LENGTH_BYTES + len(record.data or b"") + label_bytes
        else:
            stream, columns, label_bytes = None, 0, 0
            packed = self.packed + _LENGTH_BYTES + len(record)
        label_bytes += self.label_bytes
        columns |= self.columns
        count = self.count + 1
        runs = self.runs + (stream != self.stream or not self.count)
        if bytes_max is not None:
            # An inlined `_fits`: this runs for each record.
            frame = columns and frame_bytes(columns, count, runs)
            if (
                ENTRY_HEAD_BYTES + packed + frame > bytes_max
                or label_bytes + frame > HEADERS_BYTES_MAX
            ):
                return False
        self.packed, self.label_bytes, self.columns = packed, label_bytes, columns
        self.count, self.runs, self.stream = count, runs, stream
        return True


def _fits(packed: int, labels: int, columns: int, count: int, runs: int, bytes_max: int) -> bool:
    """Return True if the records fit in an entry and their labels fit in its headers."""
    frame = columns and frame_bytes(columns, count, runs)
    return ENTRY_HEAD_BYTES + packed + frame <= bytes_max and labels + frame <= HEADERS_BYTES_MAX


class Call(EntrySize):
    """Records that were submitted together and are stored together in one entry.

    That is one `append`, one `append_many`, or many `submit` calls. In the last case the call is
    `collecting`: it accepts more records while it is the last one queued.

    `future` receives the position of the first record, and the others follow it. `began` is the
    time at which the first record was submitted. `unresolved` counts the call's streams whose ids
    are not known yet; until they are, the call blocks the queue.
    """

    __slots__ = (
        *("began", "collecting", "deadline", "entry", "future", "records", "room", "unresolved"),
        "slots",
    )

    is_conditional = False
    """Whether it is a conditional call in the queue of an embedded log. It gets its own entry."""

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
        self.room = 0
        """Bytes that surely still fit, for records of the same stream and columns."""
        self.entry: OutgoingEntry | None = None
        self.slots: Sequence[int | None] | None = None
        """The `given_slots` of `encode_new_headers`. The call must have its own entry."""

    @property
    def only_stream(self) -> str | None:
        """The stream of all its records, or None if they have no stream or several."""
        return self.stream if self.runs == 1 else None

    async def positions(self) -> tuple[Position, ...]:
        """Wait for the append and return the position of each record."""
        return positions_from(await self.future, self.count)

    def fail(self, error: CorfuError) -> None:
        """Fail the call with `error`, unless it has already completed."""
        if not self.future.done():
            if self.count and isinstance(self.future, SubmitFuture):
                self.future.records = self.count
            self.future.set_exception(error)

    def release(self) -> None:
        """Free the records after completion. A deadline or `Submitted` may keep the call alive."""
        self.records, self.entry = [], None


def positions_from(first: Position, count: int) -> tuple[Position, ...]:
    """Return the positions of `count` consecutive records, starting at `first`."""
    if count == 1:
        return (first,)
    offset, index = first
    return tuple([tuple.__new__(Position, (offset, n)) for n in range(index, index + count)])


class Submitted(Struct, eq=False, gc=False):
    """A submitted record. Await it, any number of times, to get its position.

    Awaiting raises the errors of `append`. Cancelling stops the wait but not the append. If the
    program never gets a record's error, from `await`, `result` or `exception`, `Log.close` raises.
    `asyncio.gather` accepts this object, but `asyncio.wait` needs `asyncio.ensure_future` of it.
    """

    _call: Call
    _number: int

    def __repr__(self) -> str:
        return f"<Submitted, {'done' if self.done() else 'pending'}>"

    def done(self) -> bool:
        """Return True if the append has completed, so that awaiting will not block."""
        return self._call.future.done()

    def result(self) -> Position:
        """Return the record's position, or raise the error of its append.

        Raises:
            asyncio.InvalidStateError: The append has not completed.
        """
        return result_of(self)

    def exception(self) -> CorfuError | None:
        """Return the error of a completed append, or None if the record was appended."""
        return exception_of(self)

    def add_done_callback(self, callback: Callable[[Submitted], object]) -> None:
        """Have the event loop call `callback` with this object once the append has completed."""
        add_done_callback(self, callback, self._call.future)

    def __await__(self) -> Generator[object, None, Position]:
        return awaited(self._call.future, self._number)


# The fast path's `Submitted` uses these functions too.


def result_of(submitted: Submitted) -> Position:
    """See `Submitted.result`."""
    if not submitted.done():
        raise asyncio.InvalidStateError("the append has not completed: await it first")
    steps = submitted.__await__()
    try:
        while True:
            # There is at most one step, that of `after_one_iteration`.
            next(steps)
    except StopIteration as end:
        position: Position = end.value
        return position


def exception_of(submitted: Submitted) -> CorfuError | None:
    """See `Submitted.exception`."""
    try:
        result_of(submitted)
    except CorfuError as error:
        return error
    return None


def add_done_callback(
    submitted: Submitted,
    callback: Callable[[Submitted], object],
    future: asyncio.Future[Position] | None,
) -> None:
    """See `Submitted.add_done_callback`. `future` may be None if the append has completed."""
    if not callable(callback):
        raise UsageError(f"a callback must be a function, not {type(callback).__name__}")
    if future is None:
        asyncio.get_running_loop().call_soon(callback, submitted)
    else:
        future.add_done_callback(lambda _: callback(submitted))


def after_one_iteration(position: Position) -> Generator[None, None, Position]:
    """Return a position after one iteration of the event loop, in which entries are sent."""
    yield
    return position


def awaited(future: asyncio.Future[Position], number: int) -> Generator[object, None, Position]:
    """Wait for a call's future and return the position of its record at index `number`."""
    if not future.done():
        # Do not cancel the future: the call's other records have their own waiters.
        yield from wait_until_done(future).__await__()
    failure = future.exception()
    if failure is not None and isinstance(future, SubmitFuture) and future.failed is not None:
        future.failed.observe(number)
    if isinstance(failure, AppendError):
        # Each waiter gets its own exception, so that they do not share a traceback.
        raise type(failure)(str(failure))
    offset, index = future.result()
    return tuple.__new__(Position, (offset, index + number))


def data_of(calls: Sequence[Call]) -> list[bytes]:
    """Return the data of the calls' records, as stored in an entry."""
    records = list(chain.from_iterable(call.records for call in calls))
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
    """Encode the calls as an entry. Keyless records get an arbitrary hash slot from `id_`."""
    if not any(map(attrgetter("columns"), calls)):
        return codec.encode(data_of(calls), now_us)
    records = list(chain.from_iterable(call.records for call in calls))
    slots = calls[0].slots if len(calls) == 1 else None
    headers = encode_new_headers(records, ids, shapes or {}, slot_of(id_), now_us, slots)
    return codec.compress(encode_entry(data_of(calls), now_us, headers))


def pre_encoded(body: bytes) -> Encode:
    """Return an `Encode` function for an entry that is already encoded."""
    return lambda _calls, _id, _now_us: body


class GrantedToken(Struct, frozen=True):
    """A token with the layout of its epoch and the end of the window it came from."""

    token: Token
    layout: Layout
    window_end: Offset


class RelayRequest(Struct, frozen=True):
    """The request that sent an entry to the leader for relaying (`corfu.client.appends.relay`).

    `first` is the lowest offset that the entry can have been given in the layout's epoch. With
    `is_stalling`, the request is a `RelayAppendIf`.
    """

    request: RequestId
    layout: Layout
    first: Offset
    is_stalling: bool
    asked_at: float = -math.inf
    """When the request was first sent, if that is known."""


class OutgoingEntry:
    """A complete entry that is being appended, and the state of that append.

    Attributes:
        unsettled: The offset at which a Write was sent and whose outcome is unknown. There is at
            most one, because no new token is taken before it is settled.
        serial: Its number in the order of the queue's entries; 0 if it has bypassed the queue.
        is_retry: It has lost an offset.
        alone: Nothing else was in flight when the entry was built.
        failed: In ordered mode, the failure was already passed on to the calls behind it.
        started: Its task has taken its first step.
        granted: A token that it already has, for example from the fast path.
        request: The Write that the fast path has already sent with that token.
        offered: Later units of the chain may have received it without going through the head.
        relay_request: The unanswered request with which it was sent to the leader.
        condition: What the leader must check for each of its tokens, if anything.
        refused_until: The `until` of a `MayHaveChanged` that has not been checked yet.
        last_error: The most recent reason for delay, for error messages.
    """

    __slots__ = (
        *("alone", "body", "calls", "digest", "failed", "granted", "id", "last_error", "offered"),
        *("condition", "ordered", "relay_request", "request", "started", "task", "unsettled"),
        *("is_retry", "refused_until", "serial"),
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
        self.serial = 0
        self.is_retry = False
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
        self.condition: Condition | None = None
        self.refused_until: Offset | None = None
        for call in calls:
            call.entry = self
        self._form(id_, now_us, encode)

    def _form(self, id_: EntryId, now_us: int, encode: Encode) -> None:
        # Compression happens only here, so every retransmission has the same bytes.
        self.set_body(id_, encode(self.calls, id_, now_us))

    def set_body(self, id_: EntryId, body: bytes) -> None:
        """Set the entry's bytes. `id_` must be new, because one id must never have two digests."""
        self.id, self.body = id_, body
        self.digest = Digest(xxhash.xxh3_64_intdigest(body))

    def set_predecessor(self, distance: int) -> None:
        """Name the predecessor for the next offset, as `with_predecessor` does."""
        assert self.unsettled is None
        self.id = with_predecessor(self.id, distance)

    def streams(self, codec: EntryCodec) -> TokenStreams:
        """Return the streams that the entry's token must name. Removing calls adds none."""
        return streams_of_entry(self.body, codec)

    def take_calls(self) -> list[Call]:
        """Remove and return the unfinished calls of an entry that will not be appended."""
        assert self.unsettled is None
        calls, self.calls = [call for call in self.calls if not call.future.done()], []
        for call in calls:
            call.entry, call.collecting = None, False
        return calls

    def set_condition(self, condition: Condition) -> None:
        """Make the entry conditional, which it must be before it requests or adopts a token."""
        self.condition = condition

    def take_over(self, granted: GrantedToken, request: RequestId | None) -> None:
        """Adopt the fast path's token and, if there is one, its Write in flight."""
        self.granted, self.request = granted, request
        if request is not None:
            self.unsettled = granted.token.offset
            self.last_error = f"a write at {granted.token.offset} was not answered in time"

    def take_over_relay(self, relay_request: RelayRequest, granted: GrantedToken | None) -> None:
        """Adopt a relay that the fast path started, and its token if that is known."""
        self.offered = True
        self.last_error = "the leader or a unit did not answer in time"
        if granted is None:
            self.relay_request, self.unsettled = relay_request, relay_request.first
        else:
            self.granted, self.unsettled = granted, granted.token.offset

    @property
    def is_abandoned(self) -> bool:
        """Whether all its calls were cancelled or have timed out."""
        # Calls usually end in order, so the last one decides at once.
        if self.calls and not self.calls[-1].future.done():
            return False
        return all(call.future.done() for call in self.calls)

    @property
    def deadline(self) -> float:
        """The time at which to give up on the entry: the latest deadline of its calls.

        In ordered mode it is the earliest, because a record must not be appended after an earlier
        one has failed. An abandoned entry only settles the offset that it may already have (rule
        `abandoned-takes-no-token`).
        """
        if self.unsettled is None and self.is_abandoned:
            return 0.0
        times = map(attrgetter("deadline"), self.calls)
        return (min if self.ordered else max)(times, default=0.0)

    def remove_abandoned_calls(
        self, new_id: Callable[[], EntryId], wall_us: Callable[[], int], encode: Encode
    ) -> None:
        """Remove the calls that were cancelled or have timed out, unless an offset is unsettled.

        Call this directly before the entry is sent. Their records must not get a new offset, which
        may be above that of their caller's next write (rule `abandoned-takes-no-token`).

        Every offset tried so far is settled with another value, so the old bytes will never be
        read. The remainder is a new entry with a new id, because one id must never have two
        digests. Removing records keeps the order of the rest; only adding could break it.
        """
        waiting = [call for call in self.calls if not call.future.done()]
        if self.unsettled is None and len(waiting) < len(self.calls):
            self.calls = waiting
            if waiting:
                id_ = with_predecessor(new_id(), predecessor_distance(self.id))
                self._form(id_, wall_us(), encode)

    def appended(self, offset: Offset) -> None:
        """Resolve every waiting call with its position."""
        index = 0
        for call in self.calls:
            if not call.future.done():
                call.future.set_result(Position(offset, index))
            index += len(call.records)


class Queue:
    """Queue of the calls that are not in an entry yet. Cancelled calls are dropped.

    When more than one entry's worth is queued, a call of one stream may overtake calls of other
    streams, so that most entries hold a single stream. Reading one stream then costs only its own
    records. A call never overtakes one of its own stream, of no stream or of
    several streams.
    """

    def __init__(self, known: Container[str], *, ordered: bool) -> None:
        """`known` holds the streams that have ids. With `ordered`, calls never overtake."""
        self._known = known
        self._calls: deque[Call] = deque()
        self._ordered = ordered
        self._sorted = 0
        """Number of leading calls that are sorted. Each is sorted once, so none starves."""
        self._last_calls: dict[str, Call] = {}
        """The last call of each stream, if a record may overtake all calls after it."""
        self.packed = 0
        """Bytes that the queued records will take in entries."""

    def __len__(self) -> int:
        return len(self._calls)

    def __iter__(self) -> Iterator[Call]:
        return iter(self._calls)

    def put(self, call: Call) -> None:
        """Add a call to the end of the queue."""
        self._calls.append(call)
        if (stream := call.only_stream) is None:
            self._last_calls.clear()
        else:
            self._last_calls[stream] = call
        self.packed += call.packed

    def overtake(self, call: Call, begun: Call | None) -> None:
        """Add a call to an ordered queue, directly behind the conditional calls and `begun`."""
        assert self._ordered
        passed = takewhile(lambda e: not (e.is_conditional or e is begun), reversed(self._calls))
        self._calls.insert(len(self._calls) - len(list(passed)), call)
        self.packed += call.packed

    def submit(self, record: AnyRecord, deadline: float, bytes_target: int) -> Submitted | None:
        """Add a record to a collecting call. Return None if no call can take it.

        The candidate is the last call that the record may not overtake. It must have room and about
        the same deadline and, if calls may be sorted, belong to the same stream.
        """
        call = self._calls[-1] if self._calls else None
        if type(record) is NewRecord and call is not None and call.stream != record.stream:
            call = self._last_of(record.stream, bytes_target)
        if (
            call is None
            or not call.collecting
            or not 0 <= deadline - call.deadline <= SHARED_DEADLINE_S
            or call.future.done()
        ):
            return None
        # The common cases are an inlined `EntrySize.add`, which is three times as fast.
        if type(record) is not NewRecord:
            size = _LENGTH_BYTES + len(record)
            if call.columns or ENTRY_HEAD_BYTES + call.packed + size > bytes_target:
                return None
        else:
            size = _LENGTH_BYTES + len(record.data or b"") + record.label_bytes
            if (
                size + LABEL_WIDTH_MAX > call.room
                or record.columns != call.columns
                or record.stream != call.stream
            ):
                return self._submit_exactly(call, record, bytes_target)
            call.room -= size + LABEL_WIDTH_MAX
            call.label_bytes += record.label_bytes
        call.records.append(record)
        call.packed += size
        self.packed += size
        call.count += 1
        return Submitted(call, call.count - 1)

    def _submit_exactly(self, call: Call, record: NewRecord, bytes_target: int) -> Submitted | None:
        """Add a record to a call if it fits, and compute the call's `room`."""
        before = call.packed
        if not call.add(record, bytes_target):
            return None
        call.room = min(bytes_target, HEADERS_BYTES_MAX) - call.entry_bytes
        call.records.append(record)
        self.packed += call.packed - before
        return Submitted(call, call.count - 1)

    def _last_of(self, stream: str, bytes_target: int) -> Call | None:
        if self._ordered and stream in self._known:
            return self._calls[-1] if self._calls[-1].columns else None
        return self._last_calls.get(stream) if self._sorts(bytes_target) else None

    def _sorts(self, bytes_target: int) -> bool:
        return not self._ordered and self.packed > bytes_target

    def first(self) -> Call | None:
        """Return the first call that is still awaited."""
        while self._calls and self._calls[0].future.done():
            # It was cancelled or timed out before it was in an entry, so it is not appended.
            self._drop_first()
        return self._calls[0] if self._calls else None

    def take(self, bytes_target: int) -> list[Call]:
        """Remove and return the calls for the next entry; empty if none is ready.

        Takes whole calls up to `bytes_target`. A larger call is returned alone.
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
            if taken and (
                call.is_conditional or not _fits(packed, labels, columns, count, runs, bytes_target)
            ):
                break
            taken.append(call)
            self._drop_first()
        return taken

    def _sort(self) -> None:
        """Group the calls by stream, at the position of each stream's first call."""
        calls: deque[Call] = deque()
        for _, group in groupby(self._calls, lambda call: call.only_stream is None):
            by_stream: dict[str | None, list[Call]] = {}
            for call in group:
                by_stream.setdefault(call.only_stream, []).append(call)
            for same in by_stream.values():
                calls += same
        self._calls, self._sorted = calls, len(calls)
        self._last_calls.clear()

    def remove_records(self, future: asyncio.Future[Position], indexes: Sequence[int]) -> bool:
        """Remove some, but not all, records of a call. Return False if it is not queued."""
        call = next((call for call in self._calls if call.future is future), None)
        if call is None:
            return False
        self.packed -= call.packed
        call.records = without(call.records, indexes)
        EntrySize.__init__(call, call.records)
        self.packed += call.packed
        return True

    def fail_all(self, error: Callable[[], AppendError], *, behind: Call | None = None) -> None:
        """Fail every queued call, or only those after the queued call `behind`."""
        calls = list(self._calls)
        first = calls.index(behind) + 1 if behind is not None else 0
        for call in calls[first:]:
            call.fail(error())
        while len(self._calls) > first:
            self.packed -= self._calls.pop().packed
        self._sorted = min(self._sorted, first)
        self._last_calls.clear()

    def _drop_first(self) -> None:
        call = self._calls.popleft()
        self.packed -= call.packed
        if call.stream is not None and self._last_calls.get(call.stream) is call:
            del self._last_calls[call.stream]
        if self._sorted:
            self._sorted -= 1


def without(records: Sequence[R], indexes: Sequence[int]) -> list[R]:
    """Return the records that are not at these indexes."""
    removed = set(indexes)
    return [record for index, record in enumerate(records) if index not in removed]


def chunks(records: tuple[R, ...], bytes_max: int) -> list[tuple[R, ...]]:
    """Split records into as few chunks as possible that each fit in an entry."""
    whole = EntrySize(records)
    if _fits(whole.packed, whole.label_bytes, whole.columns, whole.count, whole.runs, bytes_max):
        return [records] if records else []
    result: list[tuple[R, ...]] = []
    start, sizes = 0, EntrySize()
    for index, record in enumerate(records):
        if not sizes.add(record, bytes_max if index else None):
            result.append(records[start:index])
            start, sizes = index, EntrySize((record,))
    return [*result, records[start:]]
