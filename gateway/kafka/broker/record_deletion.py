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
from corfu.gateway.kafka.state.model import find_partition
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
        self._targets: dict[StreamId, list[_Target]] = {}
        self._pending: list[StreamId] = []
        """The topics whose deleted records may get copies after the first check of holds."""
        self._errors: dict[StreamId, Code] = {}

    async def run(self, wanted: Sequence[tuple[str, int, int]]) -> list[LedPartition | Code]:
        """Delete by topic, partition and offset. Return each partition, or its error."""
        planned = [self._plan(*each) async for each in self._budget.paced(wanted, _DELETION_US)]
        for each in planned:
            if isinstance(each, _Target) and each.start:
                self._targets.setdefault(each.led.topic.stream, []).append(each)
        self._pending = [*filter(self._has_pending, self._targets)]
        if self._targets and await self._log.archive.has_policies(fresh=False):
            await self._check_all([*self._targets])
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

    async def _check_all(self, streams: Sequence[StreamId]) -> None:
        for stream in streams:
            try:
                await self._check(stream, self._targets[stream])
            except (CorfuError, RefusedError) as error:
                self._fail([stream], error)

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
            if any(self._may_have_copies(each.led) for each in targets):
                # Copies follow their originals and are in no index, so any later entry may be one.
                tail = self._broker.state.at
                end = max(end, await self._log.deleter.empty_from(state, tail, self._waiter))
            await self._log.deleter.check_partitions(stream, end, self._waiter)
            self._ends[stream] = end

    def _may_have_copies(self, led: LedPartition) -> bool:
        """Return True if a transactional producer may have written to a partition."""
        known, partition = self._broker.state.transactions.names, led.partition
        is_forgotten = bool(known) and partition.forgotten >= min(known)
        return is_forgotten or any(each in known for each in partition.producers)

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
        """Wait until no reader gets the records, including those that a commit has yet to copy."""
        # The first pass waits for no copy, because a full disk accepts none.
        await self._apply()
        if streams := [each for each in self._pending if each in self._ends]:
            await self._broker.wait_for_state(
                lambda: not any(map(self._has_pending, streams)), self._waiter.left_s
            )
            if late := [*filter(self._has_pending, streams)]:
                self._fail(late, UnavailableError("a transaction with such records has not ended"))
            self._ends = {}
            await self._check_all([each for each in streams if each not in late])
            if self._ends:
                await self._apply()

    async def _apply(self) -> None:
        await self._broker.checkpoint()
        until = max(self._ends.values())
        await self._log.deleter.finish_partitions(self._ends, until, self._waiter)

    def _has_pending(self, stream: StreamId) -> bool:
        """Return True if a deleted batch is in an open transaction, or waits for its copy."""
        state = self._broker.state
        for led, start in self._targets[stream]:
            if (partition := find_partition(state, *led.key)) is not None:
                pending = *partition.open.values(), *state.transactions.uncopied.get(led.key, ())
                if any(offset < start for offset in pending):
                    return True
        return False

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
