"""Lets an idempotent producer continue after its first batch to a partition was refused.

A new producer must normally start at sequence 0, so that its second batch cannot overtake a first
one that found no leader. After a batch is refused for its contents, however, some clients continue
with the next sequence number, which Kafka accepts. The leader records such a refusal in the log, so
that replay and later leaders accept that sequence number too.
"""

from __future__ import annotations

import asyncio

from corfu.errors import UnavailableError
from corfu.formats.batches import sequence_fields
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.checkpoints import REQUEST_TIMEOUT_S
from corfu.gateway.kafka.broker.read_cache import LedPartition
from corfu.gateway.kafka.state.commands import SkipRefusedBatch
from corfu.gateway.kafka.state.errors import Code


class RefusedBatches:
    """Writes a `SkipRefusedBatch` command for each refused first batch."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._writes: set[asyncio.Task[bool]] = set()

    def record(
        self, led: LedPartition, batch: bytes | memoryview, code: Code
    ) -> asyncio.Task[bool] | None:
        """Start recording a refusal if that is needed. The task returns False if it fails."""
        # Clients send a corrupt batch again, and its sequence number may be corrupt too.
        fields = None if code is Code.CORRUPT_MESSAGE else sequence_fields(batch)
        if fields is None or not led.partition.awaits_first_batch(*fields[:2]):
            return None
        task = asyncio.create_task(self._write(SkipRefusedBatch(*led.key, *fields)))
        self._writes.add(task)
        task.add_done_callback(self._writes.discard)
        return task

    async def wait(self) -> None:
        """Wait until the refusals so far are recorded. Raises UnavailableError on a timeout."""
        if self._writes and (await asyncio.wait(self._writes, timeout=REQUEST_TIMEOUT_S))[1]:
            raise UnavailableError("a refused batch could not be recorded in time")

    async def _write(self, command: SkipRefusedBatch) -> bool:
        try:
            await self._broker.write(command)
        except UnavailableError:
            return False
        return True
