"""Restores evicted offsets of a cluster with Kafka gateways, by putting them back on the units.

The archive lacks the gateways' commands. The restored gateways therefore load the checkpoint of the
earlier point, and replay the later records without those commands. `replay_problem` performs that
replay in advance, and accepts it only if every record gets the Kafka offset that it had.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing

from corfu.archiver.files.entries import describe, head_of_row
from corfu.archiver.files.manifest import PartitionKey
from corfu.archiver.stores.store import ArchiveStore
from corfu.errors import MissingCodecError, WireError
from corfu.formats.archived_entry import NO_DETAILS, Row, TransactionSpan, lost_rows
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.generations import stream_of
from corfu.formats.labels import BATCH_COPY, BATCH_TRANSACTIONAL, batch_labels
from corfu.formats.value import Value
from corfu.gateway.kafka.broker.checkpoints import read_checkpoint
from corfu.gateway.kafka.state.commands import apply_entry
from corfu.gateway.kafka.state.model import GatewayState, InternalStreams, ParsedEntry
from corfu.messages import INTERNAL_STREAMS
from corfu.types import Offset, State, StreamId

from .archive_reader import ArchiveReader
from .catalog import Progress
from .directory import checkpoint_part
from .files import EntryRow, RestorePoint, read_image
from .plan import RestorePlan
from .rows import EntryLookup, is_part_row, rows_in, value_of_row

_PROGRESS_OFFSETS = 10_000


class _ReplayError(Exception):
    """A replay would not repeat the original. The text gives the reason."""


async def replayed_rows(store: ArchiveStore, plan: RestorePlan) -> AsyncGenerator[EntryRow, None]:
    """Yield the units' entries of a plan with evicted offsets and gateways, in log order."""
    assert plan.evicted is not None
    async for own in rows_in(store, plan.entries, plan.trim_mark, plan.evicted.start):
        yield own
    async for row in _later_rows(store, plan, plan.tail):
        yield EntryRow(row.offset, row.entry or None)


async def _later_rows(
    store: ArchiveStore, plan: RestorePlan, end: Offset
) -> AsyncGenerator[Row, None]:
    """Yield the rows from the first evicted offset to `end`, without the gateways' own."""
    assert plan.evicted is not None
    assert plan.later is not None
    copied = rows_in(store, plan.entries, *plan.evicted)
    parts = deque([_as_row(each) async for each in copied if is_part_row(each)])
    async for row in (await ArchiveReader.open(store, plan.later)).rows(*plan.evicted):
        while parts and parts[0].offset < row.offset:
            yield parts.popleft()
        if not _has_no_committed_records(row):
            yield row
    for part in parts:
        yield part
    directory, codec = await read_image(store, plan.later.image), EntryCodec(Compression())
    streams = InternalStreams(*(directory.stream_id(n) or StreamId(-1) for n in INTERNAL_STREAMS))
    async for each in rows_in(store, plan.entries, plan.evicted.end, end):
        if each.entry is None:
            for row in lost_rows(each.offset, each.length):
                yield row
        elif describe(row := _as_row(each), codec)[0][0][0] not in (
            streams.notes,
            streams.checkpoints,
        ):
            yield row


def _has_no_committed_records(row: Row) -> bool:
    """Return True for a row of markers or aborted batches, which a restore can do without.

    Such a row has no spans if an earlier version has rewritten it.
    """
    if not all(isinstance(span, TransactionSpan) for span in row.details.spans):
        return False
    try:
        labels = batch_labels(head_of_row(row)[1] or b"")
    except WireError:
        return False
    return bool(labels) and all(label.stream != label.topic for label in labels)


def _as_row(row: EntryRow) -> Row:
    return Row(row.offset, NO_DETAILS, row.entry or b"")


async def replay_problem(store: ArchiveStore, plan: RestorePlan, progress: Progress) -> str | None:
    """Return why the gateways cannot replay `replayed_rows`; None if they can."""
    try:
        await _Replay(store, plan, progress).check()
    except (_ReplayError, MissingCodecError) as error:
        return f"the Kafka offsets of the evicted records cannot be reproduced, because {error}"
    return None


class _Replay:
    def __init__(self, store: ArchiveStore, plan: RestorePlan, progress: Progress) -> None:
        self._store, self._plan, self._progress = store, plan, progress
        self._codec = EntryCodec(Compression())

    async def check(self) -> None:
        plan, evicted, later = self._plan, self._plan.evicted, self._plan.later
        assert evicted is not None
        assert later is not None
        state = await self._state_at(plan.point, evicted.start)
        # Entries that are not archived have no stored Kafka offsets. Theirs are right if their
        # partitions reach the same ends as in the next point.
        unarchived: set[StreamId] = set()
        end = later.end if plan.end > evicted.end else plan.end
        async with aclosing(_later_rows(self._store, plan, end)) as rows:
            async for row in rows:
                if row.offset >= plan.end and not unarchived:
                    break
                parsed = self._parse(state, row)
                if row.offset < plan.end and any(
                    label.flags & (BATCH_TRANSACTIONAL | BATCH_COPY) for label in parsed.batches
                ):
                    raise _ReplayError(f"offset {row.offset} belongs to a Kafka transaction")
                if row.offset < evicted.end:
                    _apply_archived(state, parsed, row)
                    continue
                apply_entry(state, parsed)
                if row.offset < plan.end:
                    unarchived.update(map(stream_of, parsed.generations()))
        if unarchived:
            original = await self._state_at(later, later.end)
            if _ends(state, unarchived) != _ends(original, unarchived):
                raise _ReplayError("a topic was changed, or some of its records were removed")

    def _parse(self, state: GatewayState, row: Row) -> ParsedEntry:
        if not row.entry:
            raise _ReplayError(f"offset {row.offset} is lost")
        if row.details.indexes is not None:
            raise _ReplayError(f"some records of the entry at offset {row.offset} were removed")
        if row.details.is_joined:
            raise _ReplayError(f"offset {row.offset} holds a large append")
        if row.offset // _PROGRESS_OFFSETS != (state.at - 1) // _PROGRESS_OFFSETS:
            self._progress(f"checking Kafka offsets: offset {row.offset:,} of {self._plan.end:,}")
        value = value_of_row(EntryRow(row.offset, row.entry), self._codec)
        return state.parse_entry(value, self._codec)

    async def _state_at(self, point: RestorePoint, end: Offset) -> GatewayState:
        """Return the gateway state at `end`, from a point's checkpoint and the entry files."""
        lookup = EntryLookup(self._store, self._plan.entries)

        async def read(offset: Offset) -> Value:
            row = await lookup.row_at(offset)
            return Value(offset, State.TRIMMED) if row is None else value_of_row(row, self._codec)

        last_part = checkpoint_part(await read_image(self._store, point.image))
        state = None if last_part is None else await read_checkpoint(read, last_part)
        if state is None or state.at < point.trim_mark:
            raise _ReplayError("the gateways had no current checkpoint")
        async with aclosing(rows_in(self._store, self._plan.entries, state.at, end)) as rows:
            async for row in rows:
                apply_entry(state, self._parse(state, _as_row(row)))
        if state.is_closed:
            raise _ReplayError("the gateways were rebuilding their state")
        return state


def _apply_archived(state: GatewayState, parsed: ParsedEntry, row: Row) -> None:
    """Apply an entry, and compare the Kafka offsets that it gets with those in the archive."""
    streams = set(map(stream_of, parsed.generations()))
    before = _ends(state, streams)
    apply_entry(state, parsed)
    assigned = {
        key: (before.get(key, 0), end)
        for key, end in _ends(state, streams).items()
        if end != before.get(key, 0)
    }
    archived: dict[PartitionKey, tuple[int, int]] = {}
    for span in sorted(row.details.spans, key=lambda each: each.offset):
        key = span.generation, span.partition
        archived[key] = archived.get(key, (span.offset,))[0], span.end
    if assigned != archived:
        raise _ReplayError(
            f"the topic of offset {row.offset} was created or changed, or some of its records "
            "were removed"
        )


def _ends(state: GatewayState, streams: set[StreamId]) -> dict[PartitionKey, int]:
    topics = (state.topic_of(stream) or state.unnamed.get(stream) for stream in streams)
    return {
        (topic.generation, number): partition.end
        for topic in topics
        if topic is not None
        for number, partition in enumerate(topic.partitions)
    }
