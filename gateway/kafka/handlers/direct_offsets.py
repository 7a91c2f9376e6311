"""Direct ListOffsets: the fast path for a request for the start or the end of one partition.

Lag exporters send thousands of these in a row, and each needs a confirmed tail. That is requested
from the socket's callback, without retransmissions, and the client is answered from the reply's
callback. Only one runs at a time, so it needs no admission by the `TurnBudget`.

Nothing is refused here. `OffsetHandler` gets the request if the state is not current by then.
"""

from __future__ import annotations

import asyncio
import struct
from typing import Protocol

from msgspec import Struct

from corfu.codec import Encoded, encode
from corfu.core.steps import finish
from corfu.gateway.kafka import wire
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import ReadCache, find_led_partition
from corfu.gateway.kafka.messages import ListOffsetsRequest, Request
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.partitions import NO_TIME
from corfu.messages import GetTail, TailIs
from corfu.types import RequestId

from .offsets import EARLIEST, LATEST, READ_COMMITTED

_FRAME_BYTES_MAX = 512
_SIZE_BYTES = 4

_VERSIONS, _ISOLATION_SINCE, _EPOCH_SINCE = range(1, 6), 2, 4
"""The versions without tagged fields. Version 2 also adds the throttle time to the response."""

_HEADER = struct.Struct(">ihhiH")
_TOPICS, _INT32 = struct.Struct(">iH"), struct.Struct(">i")
_PARTITIONS = struct.Struct(">iiq"), struct.Struct(">ii4xq")
"""A request's count of partitions, the index and the timestamp: without and with a leader epoch."""
_RESULT, _NO_EPOCH = struct.Struct(">hqq"), _INT32.pack(-1)

_TIMEOUT_S, _SUSPENDED_S = 0.05, 5.0
"""A tail request fails after one or two timeouts. The fast path is then not used for a while."""


class OffsetsConnection(Protocol):
    """The connection of a direct ListOffsets. One of its methods is called, in a later turn."""

    def send_direct(self, frame: bytes) -> None:
        """Send the encoded response."""

    def dispatch_waiting(self, header: wire.RequestHeader, request: Request) -> None:
        """Handle the request as if it had just arrived."""


class _Query(Struct, frozen=True):
    """A decoded request. The response repeats the bytes `subject`, which name the partition."""

    frame: bytes
    version: int
    correlation_id: int
    is_read_committed: bool
    subject: bytes
    topic: str
    partition: int
    time_ms: int


class _DirectRequest(Struct, frozen=True):
    """The request in flight, and its request to the sequencer."""

    connection: OffsetsConnection
    query: _Query
    id: RequestId
    reply: asyncio.Future[object]


class DirectOffsetHandler:
    """Answers direct ListOffsets requests. The caller checks the client's rights."""

    def __init__(self, broker: Broker, cache: ReadCache) -> None:
        self._broker, self._cache = broker, cache
        self._cluster, self._endpoint = broker.log.internals.backend.cluster, broker.log.endpoint
        self._get_tail: Encoded | None = None
        self._direct: _DirectRequest | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._suspended_until = 0.0

    def start(self, connection: OffsetsConnection, buffer: memoryview, size: int) -> bool:
        """Start the request in the first `size` bytes of a buffer, or return False."""
        endpoint, leader = self._endpoint, self._cluster.leader
        if self._direct or leader is None or endpoint.now() < self._suspended_until:
            return False
        if size > _FRAME_BYTES_MAX or (query := _decode(bytes(buffer[:size]))) is None:
            return False
        if query.time_ms != LATEST and (query.time_ms != EARLIEST or self._broker.has_evicted):
            return False
        id_ = endpoint.new_request()
        first = self._get_tail = self._get_tail or encode(GetTail(id_, True))
        get_tail = Encoded(first.kind, id_, first.epoch, first.offset, first.parts, first.size)
        reply = endpoint.ask_once(leader, get_tail)
        reply.add_done_callback(self._on_tail)
        self._direct = _DirectRequest(connection, query, id_, reply)
        if self._timer is None:
            self._watch(None)
        return True

    def _watch(self, earlier: _DirectRequest | None) -> None:
        """Fail a request that was in flight at the previous call. Requests share the timer."""
        direct, self._timer = self._direct, None
        if direct is None or direct.reply.done():
            return
        if direct is earlier:
            self._suspended_until = self._endpoint.now() + _SUSPENDED_S
            direct.reply.set_result(None)
        else:
            self._timer = direct.reply.get_loop().call_later(_TIMEOUT_S, self._watch, direct)

    def _on_tail(self, replied: asyncio.Future[object]) -> None:
        direct, self._direct, reply, offset = self._direct, None, replied.result(), None
        assert direct is not None
        self._endpoint.abandon(direct.id)
        if type(reply) is TailIs and reply.epoch == self._cluster.layout.epoch:
            self._cluster.learn_tail(reply)
            if self._broker.applied_until >= reply.tail:
                offset = self._look_up(direct.query)
        if offset is not None:
            direct.connection.send_direct(_encode(direct.query, offset))
            return
        header = wire.read_header(frame := memoryview(direct.query.frame)[_SIZE_BYTES:])
        request = finish(wire.read_request(ListOffsetsRequest, header, frame))
        direct.connection.dispatch_waiting(header, request)

    def _look_up(self, query: _Query) -> int | None:
        """Return the offset, or None after an error or if it may need a read."""
        if isinstance(led := find_led_partition(self._broker, query.topic, query.partition), Code):
            return None
        if query.time_ms == EARLIEST:
            return self._cache.exact_start(led)
        return None if query.is_read_committed and led.partition.open else led.partition.end


def _decode(frame: bytes) -> _Query | None:
    """Decode bytes that are exactly one valid request for one partition, or return None."""
    try:
        size, api_key, version, correlation_id, client_bytes = _HEADER.unpack_from(frame)
        has_isolation = version >= _ISOLATION_SINCE
        topics_at = _HEADER.size + client_bytes + _INT32.size + has_isolation
        topics, name_bytes = _TOPICS.unpack_from(frame, topics_at)
        name_end = topics_at + _TOPICS.size + name_bytes
        name = frame[name_end - name_bytes : name_end].decode()
        partitions, index, time_ms = _PARTITIONS[version >= _EPOCH_SINCE].unpack(frame[name_end:])
    except (struct.error, UnicodeDecodeError):
        return None
    expected = len(frame) - _SIZE_BYTES, ListOffsetsRequest.api_key, 1, 1
    if (size, api_key, topics, partitions) != expected or version not in _VERSIONS:
        return None
    is_read_committed = has_isolation and frame[topics_at - 1] == READ_COMMITTED
    subject = frame[topics_at : name_end + 2 * _INT32.size]
    return _Query(frame, version, correlation_id, is_read_committed, subject, name, index, time_ms)


def _encode(query: _Query, offset: int) -> bytes:
    throttle_time = bytes(_INT32.size) if query.version >= _ISOLATION_SINCE else b""
    result = _RESULT.pack(0, NO_TIME, offset) + _NO_EPOCH * (query.version >= _EPOCH_SINCE)
    body = _INT32.pack(query.correlation_id) + throttle_time + query.subject + result
    return _INT32.pack(len(body)) + body
