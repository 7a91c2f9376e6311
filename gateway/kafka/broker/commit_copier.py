"""Copies the batches of committed transactions into their topics' streams, for native readers.

Native readers know nothing about transactions, so they must see only committed batches. Each
partition's leader does the copying. Applying a copy removes it from the state's list of uncopied
batches, so the next leader knows what remains.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import count, cycle

from msgspec.structs import replace

from corfu.errors import ConflictError
from corfu.formats.batches import count_sharing_entry, fit_entry
from corfu.formats.labels import BATCH_COPY, BatchLabel, batch_labels
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.gateway.core.tasks import LOG, retry_until_available
from corfu.gateway.kafka.state.commands import AppliedEntry, SkipCopies
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import PartitionKey
from corfu.gateway.kafka.state.transactions import OpenTransaction, PendingBatch
from corfu.types import Offset, State

from .broker import Broker
from .checkpoints import request_deadline
from .scheduler import WorkBudget

CommitId = tuple[str, int]
"""A transactional id, and the time of its commit."""

_Batches = list[tuple[PartitionKey, int]]
"""The partition and first offset of some batches."""

_FULL_DISK_S = 1.0
"""The pause before copies that found the disk full are tried again."""

_COPY_WAIT_S = 5.0
"""Limit on one request's wait for copies. It covers a failover, and is below clients' timeouts."""

_LABEL_US = 2
"""Estimated cost of decoding the label of one batch."""

_READS_MAX = 64
"""Limit on the entries read to build one entry of copies. Each may be up to a megabyte."""


def next_copies(
    state: GatewayState,
    fence: Callable[[int], int | None],
    fits: Callable[[int, int], bool] = fit_entry,
    *,
    newest_first: bool = False,
) -> list[tuple[PartitionKey, int, PendingBatch]]:
    """Select the batches for the next entry of copies, as (partition, fence, batch).

    Partitions are taken by the age of their first uncopied batch, and each one's batches in order.
    A batch that `fits` in no entry is selected alone.
    """
    selected: list[tuple[PartitionKey, int, PendingBatch]] = []
    entries: set[int] = set()
    size = 0
    uncopied = state.transactions.uncopied
    by_age = sorted(uncopied, key=lambda key: next(iter(uncopied[key].values())).at)
    for key in reversed(by_age) if newest_first else by_age:
        current_fence = fence(state.topics[key[0]].slot(key[1]))
        if current_fence is None:
            continue
        for batch in uncopied[key].values():
            size += batch.size
            entries.add(batch.at.offset)
            if selected and (len(entries) > _READS_MAX or not fits(len(selected) + 1, size)):
                return selected
            selected.append((key, current_fence, batch))
    return selected


class CommitCopier:
    """Background task that copies the committed batches of the partitions led by this gateway."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._budget = WorkBudget(broker.scheduler)
        self._changed = asyncio.Event()
        self._overdue: dict[CommitId, _Batches] = {}
        """The batches for which a repeated commit waits. Later commits must not delay it."""
        broker.on_applied.append(self._on_applied)
        broker.on_slots.append(lambda *_: self._changed.set())

    async def run(self) -> None:
        """Copy one entry at a time, so that each outcome is known before the next is built."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            await retry_until_available(self._broker.log, self.copy_all)

    def _on_applied(self, applied: AppliedEntry) -> None:
        if applied.commands and self._broker.state.transactions.uncopied:
            self._changed.set()

    async def copy_all(self) -> None:
        """Copy until the partitions that this gateway leads have no uncopied batch."""
        broker, fits = self._broker, self._broker.writer.fits_entry
        # The oldest partitions must not starve, and a new commit must not wait for a large one.
        for newest_first in cycle((False, True)):
            selected = next_copies(broker.state, broker.fence, fits, newest_first=newest_first)
            if not selected:
                return
            await self._copy(selected)

    async def wait_for_copies(self, commit: CommitId, committed: OpenTransaction | None) -> bool:
        """Wait until a commit's batches are copied. Return False if its client must ask again.

        `committed` is None for a repeated commit. If another coordinator has got the first one,
        this waits for all batches that are uncopied at the first repetition.
        """
        last_batches: _Batches | None
        if committed is not None:
            last_batches = [
                ((batches[-1].generation, number), batches[-1].offset)
                for partitions in committed.topics.values()
                for number, batches in partitions.items()
                if batches
            ]
        elif (last_batches := self._overdue.get(commit)) is None:
            uncopied = self._broker.state.transactions.uncopied
            last_batches = [(key, next(reversed(batches))) for key, batches in uncopied.items()]
        await self._broker.wait_for_state(partial(self._are_copied, last_batches), _COPY_WAIT_S)
        if not (is_done := self._are_copied(last_batches)):
            self._overdue = {k: v for k, v in self._overdue.items() if not self._are_copied(v)}
            self._overdue[commit] = last_batches
        return is_done

    def _are_copied(self, batches: _Batches) -> bool:
        """Remove copied batches from the end of the list, and return True if none is left."""
        uncopied = self._broker.state.transactions.uncopied
        while batches and batches[-1][1] not in uncopied.get(batches[-1][0], ()):
            batches.pop()
        return not batches

    async def _copy(self, selected: list[tuple[PartitionKey, int, PendingBatch]]) -> None:
        broker = self._broker
        offsets = sorted({batch.at.offset for _, _, batch in selected})
        entries = dict(zip(offsets, await asyncio.gather(*map(self._read, offsets)), strict=True))
        copies: list[tuple[BatchLabel, bytes]] = []
        unreadable: list[tuple[PartitionKey, int]] = []
        for key, fence, batch in selected:
            label, data = entries[batch.at.offset].get(batch.at.index, (None, b""))
            if label is not None and len(data) == label.size <= LARGE_BYTES_MAX:
                flags = label.flags | BATCH_COPY
                copies.append((replace(label, fence=fence, flags=flags, origin=batch.offset), data))
            else:
                unreadable.append((key, batch.offset))
        # The other batches are selected again for the next entry.
        del copies[await self._budget.run(count_sharing_entry([data for _, data in copies])) :]
        # Use the fences from before the reads, so that nothing is sent after a leader change.
        if Code.KAFKA_STORAGE_ERROR in await broker.writer.append(copies):
            await broker.log.endpoint.sleep(_FULL_DISK_S)
        if unreadable:
            await self._skip(unreadable)

    async def _skip(self, unreadable: list[tuple[PartitionKey, int]]) -> None:
        """Give up batches, except those that were trimmed because another leader copied them."""
        await self._broker.catch_up()
        uncopied = self._broker.state.transactions.uncopied
        if lost := tuple((key, at) for key, at in unreadable if at in uncopied.get(key, ())):
            await self._broker.write(SkipCopies(lost))
            LOG.warning("no copy of %d committed batches: deleted, lost or malformed", len(lost))

    async def _read(self, offset: Offset) -> dict[int, tuple[BatchLabel, bytes]]:
        """Return an entry's readable batches with their labels, by their original index."""
        log = self._broker.log
        try:
            value = await log.entry_at(offset)
            if value.state is State.TRIMMED:
                # Rule `full-cluster-aborts`. The archive may have removed some records.
                archived = await log.internals.backend.read_archived(offset, request_deadline(log))
                value = archived or value
        except ConflictError:
            return {}
        await self._budget.spend(_LABEL_US * value.record_count)
        batches = (
            zip(batch_labels(value.headers), value.records, strict=False) if value.records else ()
        )
        return dict(zip(value.indexes or count(), batches, strict=False))
