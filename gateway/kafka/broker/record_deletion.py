"""The gateway's part of DeleteRecords (rule `partition-deletion-waits`).

The leader checks the holds, a command raises the partitions' starts, and the archive's worker reads
those from a checkpoint. Only a topic whose configs decide its policy loses records for all clients.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from corfu.admin.waiting import Waiter
from corfu.errors import CorfuError, TrimHeldError, UnavailableError, UsageError
from corfu.gateway.core.tasks import LOG
from corfu.gateway.kafka.state.commands import DeleteRecords
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.partitions import Extent, IndexPage
from corfu.messages import PolicyOwner
from corfu.types import Offset, StreamId

from .broker import Broker
from .checkpoints import request_deadline
from .read_cache import LedPartition, ReadCache, find_led_partition
from .scheduler import WorkBudget

_TIMEOUT_MS = 30_000
"""The timeout of a request that has none."""

_DELETION_US = 50
"""Estimated cost of starting the write of one partition's deletion."""

_REPARTITION_SUFFIXES = (
    *("-repartition", "-subscription-registration-topic", "-subscription-response-topic"),
)
"""Kafka Streams purges its topics of these names every 30 s, nearly up to the log's tail.

Waiting would evict the recent records of all streams, so the worker deletes these records later.
"""


class _Target(NamedTuple):
    """A partition and its new start."""

    led: LedPartition
    start: int


class RecordDeletion:
    """One DeleteRecords request."""

    def __init__(
        self, broker: Broker, cache: ReadCache, budget: WorkBudget, timeout_ms: int
    ) -> None:
        self._broker, self._cache, self._budget = broker, cache, budget
        self._log = broker.log
        timeout_s = (timeout_ms if timeout_ms > 0 else _TIMEOUT_MS) / 1000
        self._waiter = Waiter(broker.now, broker.now() + timeout_s)
        self._ends: dict[StreamId, Offset] = {}
        """For each topic that all readers must lose records of, the log offset after the last."""
        self._errors: dict[StreamId, Code] = {}

    async def run(self, wanted: Sequence[tuple[str, int, int]]) -> list[LedPartition | Code]:
        """Delete by topic, partition and offset. Return each partition, or its error."""
        planned = [self._plan(*each) async for each in self._budget.paced(wanted, _DELETION_US)]
        by_stream: dict[StreamId, list[_Target]] = {}
        for each in planned:
            if isinstance(each, _Target) and each.start:
                by_stream.setdefault(each.led.topic.stream, []).append(each)
        if by_stream and await self._log.archive.has_policies(fresh=False):
            for stream, targets in by_stream.items():
                try:
                    await self._check(stream, targets)
                except (CorfuError, RefusedError) as error:
                    self._fail([stream], error)
        written = await self._budget.gather(self._write, planned, _DELETION_US)
        if self._ends:
            try:
                await self._finish()
            except (CorfuError, RefusedError) as error:
                self._fail([*self._ends], error)
        return [e if isinstance(e, Code) else self._errors.get(e.topic.stream, e) for e in written]

    def _plan(self, name: str, number: int, offset: int) -> _Target | Code:
        if isinstance(led := find_led_partition(self._broker, name, number), Code):
            return led
        policy = led.topic.configs.get("cleanup.policy", "delete")
        if led.topic.is_read_only or "delete" not in policy:
            return Code.POLICY_VIOLATION
        if not -1 <= offset <= led.partition.end:
            return Code.OFFSET_OUT_OF_RANGE
        return _Target(led, led.partition.end if offset == -1 else offset)

    async def _check(self, stream: StreamId, targets: Sequence[_Target]) -> None:
        """Add a topic to `_ends` if the response must wait for its other readers."""
        name = targets[0].led.topic.name
        if name.endswith(_REPARTITION_SUFFIXES) or not self._broker.is_upgraded:
            await self._activate_archive(stream)
            return
        state = await self._log.archive.state_of(stream, request_deadline(self._log))
        if state.owner is PolicyOwner.TOPIC:
            last = [await self._extent_at(led, start - 1) for led, start in targets]
            end = Offset(max(each.at for each in last) + 1)
            await self._log.deleter.check_partitions(stream, end, self._waiter)
            self._ends[stream] = end

    async def _activate_archive(self, stream: StreamId) -> None:
        """Let the worker free the space later. Kafka Streams must succeed without an archiver."""
        archive, deadline = self._log.archive, request_deadline(self._log)
        is_idle = not await archive.is_on(fresh=False)
        if is_idle and (await archive.state_of(stream, deadline)).owner is PolicyOwner.TOPIC:
            try:
                await archive.activate(deadline, as_admin=False)
            except UsageError as error:
                LOG.info("DeleteRecords frees no space yet: %s", error)

    async def _extent_at(self, led: LedPartition, offset: int) -> Extent:
        """Return the extent of a Kafka offset, or the index page if that is evicted."""
        extent = next(led.partition.extents_from(offset))
        while isinstance(extent, IndexPage) and extent.at >= self._broker.trim_mark:
            children = await self._cache.read_page(led, extent)
            extent = next(each for each in children if each.end > offset)
        return extent

    async def _write(self, target: _Target | Code) -> LedPartition | Code:
        if isinstance(target, Code):
            return target
        led = target.led
        if led.topic.stream in self._errors:
            return self._errors[led.topic.stream]
        try:
            return await self._broker.write(DeleteRecords(*led.key, target.start)) or led
        except UnavailableError:
            return Code.NOT_LEADER_OR_FOLLOWER

    async def _finish(self) -> None:
        await self._broker.checkpoint()
        state, until = self._broker.state, max(self._ends.values())
        if state.transactions.transactors:
            # The copies of transactions follow their originals, and are in no index.
            until = max(until, state.at)
        await self._log.deleter.finish_partitions(self._ends, until, self._waiter)

    def _fail(self, streams: Sequence[StreamId], error: CorfuError | RefusedError) -> None:
        """Record an error. The response has no field for its text, which is therefore logged."""
        code = Code.REQUEST_TIMED_OUT
        if isinstance(error, RefusedError):
            code = error.code
        elif isinstance(error, TrimHeldError | UsageError):
            code = Code.POLICY_VIOLATION
        self._errors |= dict.fromkeys(streams, code)
        names = [self._log.directory.names.get(each, str(each)) for each in streams]
        LOG.warning("DeleteRecords of %s has failed: %s", ", ".join(names), error)
