"""Plain Produce: the fast path for pipelined and large requests.

A plain request has one valid, uncompressed batch outside a transaction, and expects a response.
Rust takes all such requests for one partition that have arrived together. They share one lookup,
one item in the partition's queue and one encoded response. A large batch stays in the receive
buffer until its entry is encoded.

Nothing is refused here. `ProduceHandler.produce` is the Python fallback for all other requests.
"""

from __future__ import annotations

import asyncio

from corfu.fastpath import native
from corfu.formats.batches import BATCH_BYTES_MAX
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import ReadCache
from corfu.gateway.kafka.broker.scheduler import WorkBudget
from corfu.gateway.kafka.messages import ClientSession, EncodedResponses, PlainProduce
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.wire import produce_codec

from .produce import CHECKED_BYTES_PER_US, ProduceHandler
from .queued_batches import QueuedRun

_RUN_BYTES = 256 << 10
"""Requests start together only up to this size, so that their batches fit in one entry."""

_RUN_US, _BATCH_US = 20, 3
"""Estimated costs of starting some requests together, and of each apart from its bytes."""


class PlainProduceHandler:
    """Queues the batches of plain Produce requests. The caller checks rights and quotas."""

    def __init__(self, broker: Broker, cache: ReadCache, queues: ProduceHandler) -> None:
        self._broker = broker
        self._cache = cache
        self._queues = queues
        self._native = native()
        self._codec = produce_codec()
        self._run_bytes_max = min(_RUN_BYTES, broker.settings.large_batch_bytes)

    def start(
        self,
        session: ClientSession,
        budget: WorkBudget,
        received: tuple[memoryview, memoryview],
        count_max: int,
    ) -> PlainProduce | asyncio.Event | None:
        """Start a request and some that follow it; see `ConnectionManager.start_plain`."""
        frame, _ = received
        if self._native is None or len(frame) > BATCH_BYTES_MAX:
            return None
        if (requests := self._native.PlainRequests.open(frame)) is None:
            return None
        route = self._queues.routes.find(requests.partition)
        if (
            isinstance(route, Code)
            or route.limits.changes_plain_batches
            or route.led.topic.is_read_only
        ):
            return None
        if (earlier := self._queues.delayed.get(session)) is not None:
            return earlier
        if not budget.try_spend(_RUN_US):
            return None
        rules = route.shared_fields, route.limits, self._broker.wall_ms()
        requests.read(self._codec, received, rules, (count_max, self._run_bytes_max))
        batches, checked_bytes = requests.batches, len(frame) + requests.following_bytes
        budget.charge(_BATCH_US * len(batches) + checked_bytes // CHECKED_BYTES_PER_US)
        if not batches:
            return None
        done: asyncio.Future[EncodedResponses] = asyncio.get_running_loop().create_future()
        start = self._cache.start(route.led)
        run = QueuedRun(batches[0][0], batches, requests.size, requests, start, done)
        self._queues.put_run(route.led.key, run)
        return PlainProduce(done, len(batches), requests.following_bytes)
