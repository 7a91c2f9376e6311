"""Cuts: the worker reads the closed log from the units, and turns it into data files."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from contextlib import aclosing, suppress
from functools import partial
from operator import attrgetter

from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, WireError
from corfu.formats.archived_entry import NO_DETAILS, Row
from corfu.formats.compression import EntryCodec
from corfu.formats.entry import headers_of
from corfu.formats.labels import BatchLabel, batch_labels
from corfu.formats.large import is_main, is_part
from corfu.formats.value import Value
from corfu.gateway.kafka.state.model import GatewayState
from corfu.messages import ArchiveStatus
from corfu.types import Offset, State

from .catalog import Catalog
from .data_file import FileWriter, NewFile
from .entries import describe, head_of_row
from .follower import request_deadline
from .kafka_offsets import CheckpointReader, KafkaOffsets, decided_until
from .large_rows import large_row
from .manifest import PartitionKey
from .native_offsets import count_rows, ends_for_cut
from .pacer import Pacer
from .partition_sizes import measure_for
from .publisher import ManifestEdit, OutdatedError, Publisher
from .rewriter import without_deleted
from .settings import REQUEST_TIMEOUT_S, ArchiverSettings
from .view import ArchiveView

_ROW_COST_BYTES = 150
"""The memory of a buffered row, beyond its entry. It counts towards the size of a file."""

_GATEWAY_PATIENCE_S = 120
"""After this much lag, a wait for the gateways is reported as a problem."""


class Cutter:
    """Buffers the entries after the archive's end, and publishes them when a file is due."""

    def __init__(
        self,
        log: LogClient,
        codec: EntryCodec,
        publisher: Publisher,
        checkpoints: CheckpointReader,
        settings: ArchiverSettings,
        catalog: Catalog,
    ) -> None:
        self._catalog = catalog
        self._log = log
        self._codec = codec
        self._publisher = publisher
        self._checkpoints = checkpoints
        self._settings = settings
        self._rows: list[Row] = []
        self._size = 0
        self._start = self._end = Offset(0)
        """The buffer has the entries of the offsets `[start, end)`."""
        self._losses = 0
        """The `ArchiveStatus.losses` under which the buffer was read."""
        self._requested = Offset(0)
        """The highest offset for which a checkpoint was requested."""

    async def step(self, view: ArchiveView) -> bool:
        """Read what has been closed, and cut if that is due. Return True after a cut."""
        status = view.status
        self._drop_below(status.archived)
        if status.losses != self._losses:
            # The buffer may have entries that readers have skipped (rule `lost-stays-lost`).
            await self._log.archive.learn_layout(request_deadline(self._log))
            self._rows, self._size, self._end, self._losses = [], 0, self._start, status.losses
        await self._read(status.closed_until)
        is_full = self._size >= self._settings.file_bytes
        is_due = is_full or _is_awaited(status) or status.lag_s >= self._settings.cut_s
        return is_due and self._end > self._start and await self._cut(view)

    def _drop_below(self, offset: Offset) -> None:
        if offset > self._start:
            del self._rows[: bisect_left(self._rows, offset, key=attrgetter("offset"))]
            self._size = sum(len(row.entry) + _ROW_COST_BYTES for row in self._rows)
            self._start, self._end = offset, max(self._end, offset)

    async def _read(self, end: Offset) -> None:
        if self._end >= end or self._size >= self._settings.file_bytes:
            return
        entries = self._log.stored_entries(self._end, end, timeout=REQUEST_TIMEOUT_S)
        async with aclosing(entries):
            async for values in entries:
                for value in values:
                    if value.state is not State.JUNK and (row := await self._row_of(value)):
                        self._rows.append(row)
                        self._size += len(row.entry) + _ROW_COST_BYTES
                    self._end = Offset(value.offset + 1)
                    if self._size >= self._settings.file_bytes:
                        return

    async def _row_of(self, value: Value) -> Row | None:
        """Return the row of a value; None for a part of a large append."""
        if value.state is State.TRIMMED:
            raise OutdatedError(f"the units have dropped offset {value.offset}")
        if value.state is State.LOST:
            return Row(value.offset, NO_DETAILS, b"")
        row = Row(value.offset, NO_DETAILS, value.records[0])
        headers = headers_of(row.entry)
        if not (is_main(headers) or is_part(headers)) or head_of_row(row)[1] is None:
            return row
        return await self._joined(row) if is_main(headers) else None

    async def _joined(self, main: Row) -> Row:
        join = partial(self._log.joined, timeout=REQUEST_TIMEOUT_S)
        if (row := await large_row(main, self._codec, join, self._stored_part)) is None:
            raise OutdatedError(f"the units have dropped a part of offset {main.offset}")
        return row

    async def _stored_part(self, offset: Offset) -> Value:
        log, found = self._log, []
        # A malformed main entry may name an offset that is never written.
        if offset < await log.tail(timeout=REQUEST_TIMEOUT_S):
            entries = log.stored_entries(offset, Offset(offset + 1), timeout=REQUEST_TIMEOUT_S)
            found = [value async for values in entries for value in values]
        return found[0] if found else Value(offset, State.JUNK)

    async def _cut(self, view: ArchiveView) -> bool:
        status, start = view.status, self._start
        state = await self._checkpoints.refresh() if status.has_gateways else None
        counted = start if state is None else max(start, decided_until(state))
        is_uncounted = counted == start and (
            not status.has_gateways or await self._checkpoints.may_be_skipped()
        )
        end = self._end if is_uncounted else await self._counted_end(state, counted, status)
        if end <= start:
            return False
        offsets, new_ends, missing_until = KafkaOffsets(), None, Offset(0)
        if state is not None and not is_uncounted:
            offsets = await self._checkpoints.offsets_in(state, start, end)
        elif not status.has_gateways and (
            ends := await ends_for_cut(self._log, self._catalog, view.manifest)
        ):
            counts = await count_rows(self._rows, self._codec)
            offsets, missing_until = await counts.offsets(ends), counts.missing_until
            new_ends = {**({} if view.manifest.partition_ends else ends), **counts.ends_after(ends)}
        # A trim has passed the archive's end, so no file tells where the partitions now begin.
        starts = dict(offsets.first_offsets) if start > view.manifest.end else {}
        added, deleted_bytes = await self._files(view, end, state, offsets, starts)
        edit = ManifestEdit(
            added=added,
            # On a disk that is shared with a unit, only the eviction after a cut frees that space.
            frees_space=deleted_bytes >= sum(len(file.data) for file in added),
            cut=(start, end),
            losses=self._losses,
            is_uncounted=is_uncounted,
            partition_ends=new_ends,
            missing_until=missing_until,
            partition_starts={key: first for key, first in starts.items() if first},
            generations=None if state is None else frozenset([*state.topics, *state.unnamed]),
            defers_index=self._has_backlog(status),
        )
        await self._publisher.publish(edit)
        self._drop_below(end)
        return True

    def _has_backlog(self, status: ArchiveStatus) -> bool:
        """Return True if the next file is due already, and this one is not for an operator's run.

        Indexing must not delay the eviction, or the disks of the units could fill up.
        """
        is_behind = status.closed_until - self._end >= self._end - self._start
        return is_behind and status.run.until <= self._start

    async def _counted_end(
        self, state: GatewayState | None, counted: Offset, status: ArchiveStatus
    ) -> Offset:
        """Return the end of the buffered offsets whose Kafka offsets are final; the start to wait.

        The gateways' own entries need none. Waiting for them would request checkpoints forever.
        """
        rows = self._rows[bisect_left(self._rows, counted, key=attrgetter("offset")) :]
        waiting = [row.offset for row in rows if not self._is_internal(row, state)]
        if not waiting:
            return self._end if state is not None else self._start
        is_first_request = self._requested <= self._start
        is_stuck = state is None or waiting[0] == self._rows[0].offset
        if is_first_request or is_stuck:
            # The end of a transaction may lie beyond the buffer.
            self._requested = status.closed_until
            await self._checkpoints.request_checkpoint(status.closed_until)
        if is_stuck and status.lag_s >= _GATEWAY_PATIENCE_S:
            why = "a Kafka checkpoint: start a gateway, or run `corfu gateway release`"
            if state is not None and counted < state.at:
                why = "a Kafka transaction to end or to time out"
            raise UnavailableError(f"offset {waiting[0]} waits for {why}")
        # After the first request, the next attempt usually finds the whole buffer counted.
        return self._start if is_first_request or is_stuck else waiting[0]

    def _is_internal(self, row: Row, state: GatewayState | None) -> bool:
        if state is None:
            return False
        own = state.streams.notes, state.streams.checkpoints
        return all(stream in own for stream, _ in describe(row, self._codec)[0])

    async def _files(
        self,
        view: ArchiveView,
        end: Offset,
        state: GatewayState | None,
        offsets: KafkaOffsets,
        starts: dict[PartitionKey, int],
    ) -> tuple[list[NewFile], int]:
        """Return the files of the rows below `end`, and the size of their deleted records."""
        block_bytes = self._settings.block_bytes
        measure = measure_for(view.status, self._codec)
        general, compacted = (
            FileWriter(block_bytes, measure),
            FileWriter(block_bytes, measure, is_for_compaction=True),
        )
        compacts = {stream for stream, each in view.states.items() if each.policy.compacts}
        internal = () if state is None else (state.streams.notes, state.streams.checkpoints)
        pacer, deleted_bytes = Pacer(), 0
        for stored in self._rows:
            if stored.offset >= end:
                break
            row = (_with_counts if state is None else _with_offsets)(stored, offsets)
            if row is not None and row.offset < view.deleted_until:
                row = without_deleted(view, row, self._codec, starts)
                deleted_bytes += len(stored.entry) - (0 if row is None else len(row.entry))
                if pacer.is_due(len(stored.entry), 1):
                    await asyncio.sleep(0)
            if row is None:
                continue
            sizes, timestamp_us = describe(row, self._codec)
            if not (len(sizes) == 1 and sizes[0][0] in internal):
                is_compacted = compacts and any(stream in compacts for stream, _ in sizes)
                (compacted if is_compacted else general).add(row, sizes, timestamp_us)
            if pacer.is_due(len(row.entry), len(sizes)):
                await asyncio.sleep(0)
        return await general.finish() + await compacted.finish(), deleted_bytes


def _is_awaited(status: ArchiveStatus) -> bool:
    """Return True if a deletion or an operator waits for offsets that are not archived."""
    return status.archived < max(status.evict_until, status.run.until)


def _with_counts(row: Row, offsets: KafkaOffsets) -> Row | None:
    """Return a row with the Kafka offsets that the cut itself has assigned, if any."""
    if spans := offsets.spans.get(row.offset):
        return Row(row.offset, replace(row.details, spans=tuple(spans)), row.entry)
    return row


def _with_offsets(row: Row, offsets: KafkaOffsets) -> Row | None:
    """Return a row with its Kafka offsets; None if it has only aborted or rejected transactions."""
    labels: list[BatchLabel] = []
    with suppress(WireError):
        # The gateways have skipped an entry with malformed labels, so it has no offsets.
        labels = batch_labels(head_of_row(row)[1] or b"")
    if spans := offsets.spans_of(row.offset, labels) if row.entry else ():
        return row._replace(details=replace(row.details, spans=spans))
    return None if labels and all(label.stream != label.topic for label in labels) else row
