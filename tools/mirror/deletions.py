"""Finds the copies of records that the source has deleted, and deletes them if that was chosen."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import aclosing

from corfu.admin.waiting import Waiter
from corfu.errors import UsageError
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.broker.state_reader import KafkaState
from corfu.gateway.kafka.state.commands import DeleteRecords
from corfu.messages import StreamState
from corfu.types import Offset, Position

from .kafka_groups import target_offsets
from .positions import scan_kept
from .state import BEGINNING
from .store import MirrorStore


class DeletionCopier:
    """Compares the starts of streams and Kafka partitions. The methods return a difference."""

    def __init__(self, store: MirrorStore, kafka: KafkaState) -> None:
        self._store = store
        self._kafka = kafka

    async def copy_start(
        self, name: str, source: StreamState, own: StreamState | None
    ) -> str | None:
        """Follow a trim or a deletion of a stream. `own` is None if the target has no archive."""
        store, log, start = self._store, self._store.log, Position(source.start, 0)
        found = await (await store.positions()).translate([start])
        end = found.cursors[start]
        if found.unknown:
            return "the source has deleted old records, whose copies can no longer be identified"
        why = "see --deletions" if own is not None else "this cluster's archive is off"
        if store.options.deletions and own is not None:
            # A start is an offset, and one entry here may hold several of the source.
            is_shared = end.index > 0 and await self._has_record(
                name, end, Position(Offset(end.offset + 1), 0)
            )
            offset = Offset(end.offset + (end.index > 0 and not is_shared))
            why = "they share an entry with later records"
            is_due = await self._has_record(name, Position(own.start, 0), Position(offset, 0))
            if is_due or source.is_hidden > own.is_hidden:
                await store.check_current()
                deadline, hides = request_deadline(log), source.is_hidden
                # The source has decided this, so the target's holds do not count.
                plan = await log.deleter.plan_deletion(
                    name, offset, deadline, hides=hides, force=True, state=own
                )
                try:
                    waiter = Waiter(log.endpoint.now, deadline)
                    own = await log.deleter.apply(plan, waiter, waits=False)
                except UsageError as error:
                    why = str(error)
        if source.is_hidden and not (own is not None and own.is_hidden):
            return f"the source has deleted the stream, and this cluster has not: {why}"
        if await self._has_record(name, BEGINNING if own is None else Position(own.start, 0), end):
            return f"it has records that the source has deleted: {why}"
        return None

    async def copy_partition_starts(
        self, name: str, starts: Mapping[int, Position], exact_from: Position | None
    ) -> str | None:
        """Follow Kafka's DeleteRecords. `exact_from` is `keeps_partitions_from`."""
        store, kafka = self._store, self._kafka
        difference = "Kafka consumers get records that the source has deleted"
        if exact_from != BEGINNING or (topic := await kafka.open_topic(name)) is None:
            return f"{difference}: the partitions differ"
        found = await (await store.positions()).translate(starts.values())
        wanted = {n: found.cursors[at] for n, at in starts.items() if n < len(topic.partitions)}
        for number, offset in (await target_offsets(kafka, topic, wanted, store.state)).items():
            if offset > topic.partitions[number].start:
                if not store.options.deletions:
                    return f"{difference}: see --deletions"
                await store.check_current()
                await kafka.write(DeleteRecords(topic.generation, number, offset))
        return None

    async def _has_record(self, name: str, start: Position, end: Position) -> bool:
        scan = scan_kept(self._store.log, [name], start, Offset(end.offset + (end.index > 0)))
        async with aclosing(scan):
            records = await anext(scan, None)
        return records is not None and records[0].position < end
