"""`DirectAppender`: appends that bypass the queue, because each needs an entry of its own.

These are entries that a gateway has encoded, conditional appends, and the parts of large appends.
They count against the in-flight limits but do not wait for them, so their callers must bound them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from corfu.client.appends.encoder import EntryEncoder
from corfu.client.appends.large_writer import LargeEntry
from corfu.client.appends.packing import AnyRecord, Call, OutgoingEntry, pre_encoded
from corfu.client.appends.pending import PendingAppends
from corfu.client.appends.sender import EntrySender
from corfu.client.cluster import Cluster
from corfu.config import ENTRY_BYTES_MAX
from corfu.formats.conditions import Condition
from corfu.formats.entry import ENTRY_HEAD_BYTES, RECORD_LENGTH_BYTES, encode_entry
from corfu.formats.labels import HEADERS_BYTES_MAX
from corfu.formats.large import LargeAppend
from corfu.types import Position


class DirectAppender:
    """Starts single entries. Each method returns a future of the first record's position."""

    def __init__(
        self,
        cluster: Cluster,
        pending: PendingAppends,
        encoder: EntryEncoder,
        sender: EntrySender,
        flush_in: Callable[[float], None],
    ) -> None:
        self._cluster = cluster
        self._endpoint = cluster.endpoint
        self._pending = pending
        self._encoder = encoder
        self._sender = sender
        self._flush_in = flush_in
        self.parts_in_flight = 0
        """The parts of large appends that have begun, and whose `_on_part_done` has not run."""

    def begin_entry(
        self, body: bytes, deadline: float, condition: Condition | None = None
    ) -> asyncio.Future[Position]:
        """Send an encoded entry now. With a `condition`, it gets a token only if that holds."""
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        fast_path = None if self._pending.barrier.is_closed else self._pending.fast_path
        if fast_path is not None and fast_path.put_entry(body, deadline, future, condition):
            fast_path.pump()
        else:
            self._begin_in_python(body, deadline, future, condition)
        return future

    def begin_large(
        self, contents: LargeAppend, deadline: float, condition: Condition | None = None
    ) -> asyncio.Future[Position]:
        """Like `begin_entry`, for a large append. It waits for earlier large appends."""
        call = self._new_call((), deadline)
        self._start(LargeEntry(call, self._encoder.ids, contents, ordered=False), condition)
        return call.future

    def begin_records_if(
        self,
        records: Sequence[AnyRecord],
        condition: Condition,
        deadline: float,
        slots: Sequence[int | None] | None,
    ) -> asyncio.Future[Position]:
        """Send records conditionally. They may be large, and their streams' ids must be known."""
        call, encoder = self._new_call(records, deadline), self._encoder
        call.slots = slots
        if call.is_large:
            self._start(encoder.large_entry(call), condition)
            return call.future
        body = encoder.encode([call], encoder.ids.new(), encoder.wall_us())
        return self.begin_entry(body, deadline, condition)

    def begin_columns_if(
        self,
        records: Sequence[bytes],
        headers: bytes,
        now_us: int,
        condition: Condition,
        deadline: float,
    ) -> asyncio.Future[Position]:
        """Like `begin_records_if`, for records with encoded, uncompressed labels."""
        size = ENTRY_HEAD_BYTES + len(headers) + RECORD_LENGTH_BYTES * len(records)
        if len(headers) <= HEADERS_BYTES_MAX and size + sum(map(len, records)) <= ENTRY_BYTES_MAX:
            body = self._cluster.codec.compress(encode_entry(records, now_us, headers))
            return self.begin_entry(body, deadline, condition)
        call, encoder = self._new_call((), deadline), self._encoder
        contents = LargeAppend(records, headers, now_us)
        entry = LargeEntry(call, encoder.ids, contents, ordered=False, check=encoder.check_large)
        self._start(entry, condition)
        return call.future

    def begin_part(self, body: bytes, deadline: float) -> asyncio.Future[Position]:
        """Like `begin_entry`, for a part. Parts that begin together share a token request."""
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        self.parts_in_flight += 1
        future.add_done_callback(self._on_part_done)
        fast_path = self._pending.fast_path
        if fast_path is not None and fast_path.put_entry(body, deadline, future):
            self._flush_in(0.0)
        else:
            self._begin_in_python(body, deadline, future, None)
        return future

    def _on_part_done(self, future: asyncio.Future[Position]) -> None:
        """Correct the statistics: only the main entry counts towards the records."""
        if future.exception() is None:
            self._sender.completed.add(self._endpoint.now(), 0, -1, 0)
        self.parts_in_flight -= 1

    def _new_call(self, records: Sequence[AnyRecord], deadline: float) -> Call:
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        return Call(records, deadline, future, self._endpoint.now())

    def _begin_in_python(
        self,
        body: bytes,
        deadline: float,
        future: asyncio.Future[Position],
        condition: Condition | None,
    ) -> None:
        call, id_ = Call((), deadline, future, self._endpoint.now()), self._encoder.ids.new()
        entry = OutgoingEntry([call], id_, 0, ordered=False, encode=pre_encoded(body))
        entry.alone = self._pending.is_idle
        self._start(entry, condition)

    def _start(self, entry: OutgoingEntry, condition: Condition | None) -> None:
        (call,), pending = entry.calls, self._pending
        if condition is not None:
            entry.set_condition(condition)
        self._sender.start(entry, is_delayed=pending.barrier.is_closed)
        pending.sync_fast_path()
        pending.deadlines.add(call)
