"""Cuts: an archiver reads a range of the closed log from the units, and builds its data files."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable
from contextlib import aclosing, suppress
from functools import partial
from operator import attrgetter

from msgspec.structs import replace

from corfu.archiver.files.data_file import FileWriter, NewFile
from corfu.archiver.files.entries import describe, expanded_size, head_of_row
from corfu.archiver.files.follower import request_deadline
from corfu.archiver.files.manifest import PartitionKey
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.reads.partition_sizes import measure_for
from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.settings import REQUEST_TIMEOUT_S, ArchiverSettings
from corfu.client.log_client import LogClient
from corfu.client.reads.gaps import LONG_LOSS_OFFSETS
from corfu.client.reads.lost_ranges import lost_until
from corfu.errors import WireError
from corfu.formats.archived_entry import NO_DETAILS, Row, lost_rows
from corfu.formats.compression import EntryCodec
from corfu.formats.entry import headers_of
from corfu.formats.labels import BatchLabel, batch_headers_bytes, batch_labels
from corfu.formats.large import is_main, is_part
from corfu.formats.value import Value
from corfu.gateway.kafka.broker.offset_skip import find_skips
from corfu.gateway.kafka.state.model import GatewayState
from corfu.messages import ArchiveStatus
from corfu.types import Offset, State, StreamId

from .kafka_offsets import CheckpointReader, KafkaOffsets, decided_until
from .large_rows import large_row
from .marker_rows import marker_row, may_end_transaction
from .native_offsets import RangeCounts, count_rows, with_counts
from .publisher import ManifestEdit, OutdatedError
from .rewriter import without_deleted
from .tasks import BuildCut, Built, RangeRead, ReadRange

ROW_COST_BYTES = 150
"""The memory of a buffered row, beyond its entry. It counts towards the size of a file."""

_BATCH_COST_BYTES = 800
"""The memory of each further Kafka batch of a row: its span, and its ranges in the footer."""

_OVERSIZE = 1.25
"""A cut may exceed the size of a file by this factor, because units report lower bounds."""


class Cutter:
    """One cut: `read`, and then `build` until that returns an edit."""

    def __init__(
        self,
        log: LogClient,
        codec: EntryCodec,
        checkpoints: CheckpointReader,
        settings: ArchiverSettings,
    ) -> None:
        self._log = log
        self._codec = codec
        self._checkpoints = checkpoints
        self._settings = settings
        self._rows: list[Row] = []
        self._start = self._end = Offset(0)
        """The buffer has the entries of the offsets `[start, end)`."""
        self._losses = 0
        """The `ArchiveStatus.losses` under which the buffer was read."""
        self._counts: RangeCounts | None = None
        self._has_requested = False
        """Whether a checkpoint was requested."""

    async def read(self, view: ArchiveView, step: ReadRange) -> RangeRead:
        """Buffer the first entries of a range, up to about the size of a file."""
        if not view.status.archived <= step.start < step.end <= view.status.closed_until:
            raise OutdatedError(f"offsets {step.start} to {step.end - 1} are archived or open")
        return await self.read_range(view, step)

    async def read_range(self, view: ArchiveView, step: ReadRange) -> RangeRead:
        """Like `read`, for any closed range that the units have."""
        self._start, self._end, self._losses = step.start, step.start, view.status.losses
        if self._losses:
            # An old layout may return entries that readers have skipped (rule `lost-stays-lost`).
            await self._log.archive.learn_layout(request_deadline(self._log))
        skips = await find_skips(self._log) if step.counts else []
        # A counted range ends with a skip, so that all its records have the same floor.
        await self._read(min([step.end, *(end for end, _ in skips if end > step.start)]))
        self._counts = await count_rows(self._rows, self._codec) if step.counts else None
        floor = max([floor for end, floor in skips if end <= step.start], default=0)
        return RangeRead(self._end, {} if self._counts is None else self._counts.totals, floor)

    @property
    def counts(self) -> RangeCounts | None:
        """The buffered records by partition, if they were counted."""
        return self._counts

    @property
    def has_losses(self) -> bool:
        """Whether the buffer has an offset that the units have lost."""
        return not all(row.entry for row in self._rows)

    def omit(self, is_omitted: Callable[[Row], bool]) -> None:
        """Leave buffered rows out of the files. They still count towards the Kafka offsets."""
        self._rows = [row for row in self._rows if not is_omitted(row)]

    async def _read(self, end: Offset) -> None:
        room = _OVERSIZE * self._settings.file_bytes
        entries = self._log.stored_entries(self._end, end, timeout=REQUEST_TIMEOUT_S)
        async with aclosing(entries):
            async for values in entries:
                for value in values:
                    if value.state is State.LOST:
                        self._rows += (rows := lost_rows(value.offset, value.offset_count))
                        room -= ROW_COST_BYTES * len(rows)
                    elif value.state is not State.JUNK and (row := await self._row_of(value)):
                        self._rows.append(row)
                        room -= _memory_bytes(row)
                    self._end = Offset(value.offset + 1)
                    if room <= 0:
                        if value.state is State.LOST:
                            await self._pass_lost_range(end)
                        return

    async def _pass_lost_range(self, end: Offset) -> None:
        """Add the rest of a long lost range that filled the buffer before the scan passed it."""
        until = min(end, await lost_until(self._log.internals.backend.cluster, self._end))
        if until - self._end >= LONG_LOSS_OFFSETS:
            self._rows += lost_rows(Offset(until - 1), until - self._end)
            self._end = until

    async def _row_of(self, value: Value) -> Row | None:
        """Return the row of a value; None for a part of a large append."""
        if value.state is State.TRIMMED:
            raise OutdatedError(f"the units have dropped offset {value.offset}")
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

    async def build(self, view: ArchiveView, step: BuildCut) -> Built:
        """Build the files of the buffered entries, as far as their Kafka offsets are final."""
        status, start = view.status, self._start
        state = await self._checkpoints.refresh() if status.has_gateways else None
        counted = start if state is None else max(start, decided_until(state))
        is_uncounted = counted == start and (
            not status.has_gateways or await self._checkpoints.may_be_skipped()
        )
        end = self._end if is_uncounted else await self._counted_end(state, counted, status)
        if end <= start:
            why = "a Kafka checkpoint: start a gateway, or run `corfu gateway release`"
            if state is not None and decided_until(state) < state.at:
                why = "a Kafka transaction to end or to time out"
            return Built(None, f"offset {start} waits for {why}")
        offsets, new_ends, missing_until = KafkaOffsets(), None, Offset(0)
        if state is not None and not is_uncounted:
            offsets = await self._checkpoints.offsets_in(state, start, end)
        elif (counts := self._counts) is not None and not status.has_gateways:
            offsets, missing_until = await counts.offsets(step.partition_ends), counts.missing_until
            new_ends = counts.ends_after(step.partition_ends)
        # A trim has passed the archive's end, so no file tells where the partitions now begin.
        starts = dict(offsets.first_offsets) if step.follows_trim else {}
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
            defers_index=step.defers_index,
        )
        return Built(edit)

    async def _counted_end(
        self, state: GatewayState | None, counted: Offset, status: ArchiveStatus
    ) -> Offset:
        """Return the end of the buffered offsets whose Kafka offsets are final; the start to wait.

        Most of the gateways' entries need none. Waiting for them would request checkpoints forever.
        """
        rows = self._rows[bisect_left(self._rows, counted, key=attrgetter("offset")) :]
        # A cut must not end between the two rows of a lost range.
        waiting = [row.first_offset for row in rows if self._awaits_checkpoint(row, state)]
        if not waiting:
            return self._end if state is not None else self._start
        is_first_request = not self._has_requested
        is_stuck = state is None or waiting[0] == self._rows[0].offset
        if is_first_request or is_stuck:
            # The end of a transaction may lie beyond the buffer.
            self._has_requested = True
            await self._checkpoints.request_checkpoint(status.closed_until)
        # After the first request, the next attempt usually finds the whole buffer counted.
        return self._start if is_first_request or is_stuck else waiting[0]

    def _awaits_checkpoint(self, row: Row, state: GatewayState | None) -> bool:
        if state is None:
            return True
        if self._is_within(row, state.streams.notes):
            return row.offset >= state.at and may_end_transaction(row, self._codec)
        return not self._is_within(row, state.streams.notes, state.streams.checkpoints)

    def _is_within(self, row: Row, *streams: StreamId) -> bool:
        return all(stream in streams for stream, _ in describe(row, self._codec)[0])

    def _for_kafka(self, row: Row, state: GatewayState, offsets: KafkaOffsets) -> Row | None:
        markers = offsets.markers.get(row.offset)
        if markers and self._is_within(row, state.streams.notes):
            return marker_row(row, markers, state.streams.pending)
        return _with_offsets(row, offsets)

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
            FileWriter(block_bytes, measure, codec=self._codec),
            FileWriter(block_bytes, measure, is_for_compaction=True, codec=self._codec),
        )
        compacts = view.states.select(lambda each: each.policy.compacts)
        internal = () if state is None else (state.streams.notes, state.streams.checkpoints)
        pacer, deleted_bytes = Pacer(), 0
        for stored in self._rows:
            if stored.offset >= end:
                break
            row = (
                with_counts(stored, offsets)
                if state is None
                else self._for_kafka(stored, state, offsets)
            )
            if row is not None and row.offset < view.deleted_until:
                deleted_bytes += len(row.entry)
                row = without_deleted(view, row, self._codec, starts)
                deleted_bytes -= 0 if row is None else len(row.entry)
                if pacer.is_due(expanded_size(stored), 1):
                    await asyncio.sleep(0)
            if row is None:
                continue
            sizes, timestamp_us = describe(row, self._codec)
            if not (len(sizes) == 1 and sizes[0][0] in internal):
                is_compacted = compacts and any(stream in compacts for stream, _ in sizes)
                (compacted if is_compacted else general).add(row, sizes, timestamp_us)
            if pacer.is_due(expanded_size(row), len(sizes)):
                await asyncio.sleep(0)
        return await general.finish() + await compacted.finish(), deleted_bytes


def _memory_bytes(row: Row) -> int:
    """Estimate the memory that a cut needs for a row."""
    size = len(row.entry) + ROW_COST_BYTES
    if len(headers := headers_of(row.entry)) > batch_headers_bytes(1):
        # An entry with malformed labels gets no spans.
        with suppress(WireError):
            size += _BATCH_COST_BYTES * len(batch_labels(headers)[1:])
    return size


def _with_offsets(row: Row, offsets: KafkaOffsets) -> Row | None:
    """Return a row with its Kafka offsets; None if it has only rejected transactional batches."""
    labels: list[BatchLabel] = []
    with suppress(WireError):
        # The gateways have skipped an entry with malformed labels, so it has no offsets.
        labels = batch_labels(head_of_row(row)[1] or b"")
    if spans := offsets.spans_of(row.offset, labels) if row.entry else ():
        return row._replace(details=replace(row.details, spans=spans))
    return None if labels and all(label.stream != label.topic for label in labels) else row
