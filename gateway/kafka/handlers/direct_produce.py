"""Direct Produce: the fast path for a request that arrives while no other batch is in flight.

Such a request has nothing to share an entry with, and its producer usually waits for it. Its batch
is therefore appended from the socket's callback, and answered from the append's callback, without a
queue or a task. Only one runs at a time, so it needs no admission by the `TurnBudget`.

Nothing is refused here. `ProduceHandler` is the Python fallback, and handles every request that
does not consist of one valid, uncompressed, new batch outside a transaction.
"""

from __future__ import annotations

import asyncio
from typing import Protocol

from msgspec import Struct

from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import ReadCache
from corfu.gateway.kafka.broker.writer import DirectAppend
from corfu.gateway.kafka.messages import ProduceRequest, ProduceResponse
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.partitions import PartitionKey
from corfu.gateway.kafka.wire import RequestHeader, produce_codec
from corfu.types import Position

from .produce import ProduceHandler
from .produce_routes import violations
from .queued_batches import set_result


class DirectConnection(Protocol):
    """The connection of a direct Produce. One of its methods is called, in a later turn."""

    def send_direct(self, frame: bytes) -> None:
        """Send the encoded response."""

    def fail_direct(self, header: RequestHeader, response: ProduceResponse) -> None:
        """Encode and send a response that has an error."""


class _DirectRequest(Struct, frozen=True):
    """The request in flight. `header` is its version and correlation id."""

    connection: DirectConnection
    header: tuple[int, int]
    partition: tuple[str, int]
    key: PartitionKey
    log_start_offset: int
    sent: DirectAppend


class DirectProduceHandler:
    """Appends and answers direct Produce requests. The caller checks rights and quotas."""

    def __init__(self, broker: Broker, cache: ReadCache, queues: ProduceHandler) -> None:
        self._broker = broker
        self._cache = cache
        self._queues = queues
        self._codec = produce_codec()
        self._find_route = queues.routes.find
        self._request: _DirectRequest | None = None
        self._handover: asyncio.Future[_DirectRequest] | None = None
        """Passes a request to `run`. None unless `run` waits for one."""

    async def run(self) -> None:
        """Finish the requests that must wait for replay or be retried, until cancelled."""
        while True:
            self._handover = asyncio.get_running_loop().create_future()
            try:
                request = await self._handover
            finally:
                self._handover = None
            result = await self._broker.writer.finish_batch(request.sent)
            self._respond(request, result)
            self._queues.end_direct(request.key, result)

    def start(self, connection: DirectConnection, buffer: memoryview, size: int) -> bool:
        """Start the request in the first `size` bytes of a buffer, or return False."""
        if self._queues.active_partitions() or self._codec is None or self._handover is None:
            return False
        if (single := self._codec.read_single(buffer, size)) is None:
            return False
        header, partition, batch, checked = single
        if checked.is_transactional or isinstance(route := self._find_route(partition), Code):
            return False
        led, limits, broker = route.led, route.limits, self._broker
        if (
            len(batch) > limits.bytes_max
            or limits.changes_plain_batches
            or led.topic.is_read_only
            or any(violations(checked, limits, broker.wall_ms()))
        ):
            return False
        label = route.label_of(checked, len(batch), header[0])
        if (sent := broker.writer.send_batch(led.partition, label, batch)) is None:
            return False
        self._queues.begin_direct(led.key)
        start = self._cache.start(led)
        self._request = _DirectRequest(connection, header, partition, led.key, start, sent)
        sent.appended.add_done_callback(self._on_appended)
        return True

    def _on_appended(self, appended: asyncio.Future[Position]) -> None:
        request, self._request, handover = self._request, None, self._handover
        assert request is not None
        has_failed = appended.exception() is not None
        if handover is None or handover.cancelled():
            return
        if has_failed or not self._broker.writer.is_accepted(request.sent):
            handover.set_result(request)
            return
        try:
            # No other request runs before the state has the batch, so nobody can miss it.
            self._respond(request, request.sent.base_offset)
            self._broker.writer.apply_accepted(request.sent)
            self._queues.end_direct(request.key, request.sent.base_offset)
        except Exception as error:  # noqa: BLE001 - `run` raises it, which stops the gateway
            handover.set_exception(error)

    def _respond(self, request: _DirectRequest, result: int | Code) -> None:
        start = request.log_start_offset
        if type(result) is int:
            assert self._codec is not None
            frame = self._codec.write_single(request.header, request.partition, result, start)
            request.connection.send_direct(frame)
            return
        name, number = request.partition
        set_result(failed := ProduceResponse.Partition(number, log_start_offset=start), result)
        header = RequestHeader(ProduceRequest.api_key, *request.header, "", 0)
        response = ProduceResponse([ProduceResponse.Topic(name, [failed])])
        request.connection.fail_direct(header, response)
