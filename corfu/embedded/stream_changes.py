"""The policies, trims, deletions and erasures of an embedded log, under a cluster's rules.

Each is one change of the manifest, which readers apply at once. The cleaner frees the space later.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

from msgspec.structs import replace

from corfu.cluster.holds import held_text, policy_hold
from corfu.cluster.trim_holds import needs_all_rows
from corfu.embedded.cleaner import TABLE_POLICY
from corfu.embedded.context import LocalContext
from corfu.embedded.group_gaps import prepare_trim
from corfu.embedded.journal_writer import JournalWriter
from corfu.embedded.manifest import LocalManifest, PendingErasure, key_digest
from corfu.embedded.row_reader import RowReader
from corfu.embedded.rows import stream_sizes
from corfu.errors import HasReadersError, TrimHeldError, UsageError
from corfu.formats.filters import Filter
from corfu.formats.labels import NO_STREAM
from corfu.formats.record_keys import key_hash
from corfu.messages import KEEP_FOREVER, QUEUE_GROUP_SUFFIX, Hold, HoldKind, StreamPolicy
from corfu.refusals import reader_refusal
from corfu.types import Offset, StreamId

_IS_TABLE = "the stream is a table: delete its rows, or let them expire with Table.retain"


class StreamChanges:
    """The operations on streams. See `SegmentCatalog.commit` for their errors and cancellation."""

    def __init__(self, context: LocalContext, reader: RowReader, writer: JournalWriter) -> None:
        self._context = context
        self._catalog = context.catalog
        self._names = context.names
        self._reader = reader
        self._writer = writer
        self._first_offsets: dict[StreamId, Offset] = {}
        """For some streams with a policy, an offset below which they have no record."""

    def _is_table(self, stream: StreamId) -> bool:
        return any(each.id == stream for each in self._names.tables)

    def _holds(self, end: Offset) -> list[Hold]:
        """Return the holds below `end`, the lowest offset first (rule `holds-limit-deletions`)."""
        catalog, ids, tables = self._catalog, self._names.known, self._names.tables
        holds = [
            Hold(each.start, HoldKind.TABLE, each.id, stream_name=each.name)
            for each in tables
            if needs_all_rows(each.name, each.kind)
        ]
        table_ids = {each.id for each in tables}
        for name, stream in ids.items():
            kind = policy_hold(catalog.manifest.state_of(stream).policy)
            if kind and stream not in table_ids:
                first = self._first_offsets.get(stream, Offset(0))
                holds.append(Hold(first, kind, stream, stream_name=name))
        for group, name, offset in self._context.coordinator.held_offsets(only_queues=True):
            if name in ids:
                queue = group.removesuffix(QUEUE_GROUP_SUFFIX)
                holds.append(Hold(offset, HoldKind.QUEUE, ids[name], queue, stream_name=name))
        # Nothing holds the records that are already deleted.
        holds = [replace(e, offset=max(e.offset, catalog.start_of(e.stream))) for e in holds]
        return sorted((each for each in holds if each.offset < end), key=lambda each: each.offset)

    async def _find_first_offsets(self, end: Offset) -> None:
        """Let the policy of a stream hold only the offsets from its creation on, as in a cluster.

        A stream that was created again after the loss of the names file has earlier records.
        """
        for hold in self._holds(end):
            created = self._names.creation_offset(hold.stream)
            is_early = hold.kind is not HoldKind.QUEUE and hold.offset < created
            if is_early and not await self._has_record(hold.stream, hold.offset, created):
                self._first_offsets[hold.stream] = created

    async def set_policy(self, stream: StreamId, policy: StreamPolicy) -> None:
        """See `Backend`."""
        if self._is_table(stream) and replace(policy, lag_s_max=0).with_expiry(0) != TABLE_POLICY:
            raise UsageError(_IS_TABLE)

        def edit(manifest: LocalManifest) -> None:
            if policy != manifest.state_of(stream).policy:
                manifest.update(stream, policy=policy, is_hidden=False)

        await self._catalog.commit(edit)

    def needs_keeping(self, stream: StreamId, first: Offset) -> bool:
        """Return True if a stream has no policy, and all of a history that begins at `first`."""
        catalog = self._catalog
        if self._is_table(stream) or catalog.manifest.state_of(stream).policy != StreamPolicy():
            return False
        return catalog.start_of(stream) <= first

    async def keep(self, stream: StreamId, first: Offset) -> None:
        """Keep a stream forever, unless `needs_keeping` has become False meanwhile."""

        def edit(manifest: LocalManifest) -> None:
            if self.needs_keeping(stream, first):
                manifest.update(stream, policy=KEEP_FOREVER, is_hidden=False)

        await self._catalog.commit(edit)

    async def delete(self, stream: StreamId, tail: Offset, group: str | None) -> None:
        """Delete a stream's records and policy, and hide it. `group` is one that reads it."""
        assert tail <= self._context.tail, (tail, self._context.tail)
        if self._is_table(stream):
            raise UsageError(_IS_TABLE)
        if group is not None:
            raise HasReadersError(reader_refusal(group, "stream"))

        def edit(manifest: LocalManifest) -> None:
            manifest.raise_starts([stream], tail)
            manifest.update(stream, policy=StreamPolicy(), is_hidden=True, deleted_at=tail)

        await self._catalog.commit(edit)

    async def trim_stream(self, stream: StreamId, start: Offset, *, force: bool = False) -> None:
        """Delete a stream's records below `start`. Unless forced, a hold raises TrimHeldError."""
        assert start <= self._context.tail, (start, self._context.tail)
        if self._is_table(stream):
            raise UsageError(_IS_TABLE)
        await self.reveal_written([stream], start)
        await prepare_trim(self._context, self._reader, start, stream)
        for hold in () if force else self._holds(start):
            if hold.stream == stream and await self._has_record(stream, hold.offset, start):
                old = self._catalog.start_of(stream)
                text = f"nothing was deleted: the deletion is {held_text(hold, old, start)}"
                raise TrimHeldError(text, old)
        await self._catalog.commit(lambda manifest: manifest.raise_starts([stream], start))

    async def trim_log(self, end: Offset, *, force: bool) -> None:
        """Delete the records below `end`. Held records stay, unless `force` is set."""
        assert end <= self._context.tail, (end, self._context.tail)
        catalog = self._catalog
        await self.reveal_written(catalog.deleted_streams(), end)
        await prepare_trim(self._context, self._reader, end)
        await self._find_first_offsets(end)
        log_start = end if force else min((e.offset for e in self._holds(end)), default=end)
        if log_start > catalog.journal_start:
            # This works on a full disk, and older programs understand it.
            await self._writer.trim_journal(log_start)
        if catalog.log_start < end or end <= catalog.written_journal_start:
            await self._commit_trim(log_start, end)

    async def _commit_trim(self, log_start: Offset, end: Offset) -> None:
        """Delete all records below `log_start`, and all but the held ones below `end`."""
        tables = {each.id for each in self._names.tables}
        others = [each for each in (NO_STREAM, *self._names.known.values()) if each not in tables]

        def edit(manifest: LocalManifest) -> None:
            manifest.raise_log_start(log_start)
            held = {each.stream: each.offset for each in reversed(self._holds(end))}
            for stream in others if end > log_start else ():
                manifest.raise_starts([stream], held.get(stream, end))

        await self._catalog.commit(edit)

    async def erase_key(
        self,
        name: str,
        stream: StreamId,
        key: bytes,
        until: Offset,
        purge_consumers: Callable[[], Awaitable[None]],
    ) -> None:
        """See `Backend`. After `purge_consumers`, no erased record becomes a dead letter."""
        erasure = PendingErasure(stream, key_digest(key), key_hash(key), until)
        # The letters go first. After a crash, the remaining records show that the call has failed.
        await self._erase_letters(name, erasure)
        if not await self._erase(erasure):
            # Records that were deleted earlier may still be in a file.
            await self._catalog.commit(lambda new: new.unpurged.update({stream: new.revision}))
        await purge_consumers()
        await self._erase_letters(name, erasure)

    async def _erase_letters(self, name: str, erasure: PendingErasure) -> None:
        letters = replace(erasure, until=self._context.tail, origin=(name, erasure.until))
        tables = {each.id for each in self._names.tables}
        for other in sorted({*self._names.known.values()} - tables):
            await self._erase(replace(letters, stream=other))

    async def _erase(self, erasure: PendingErasure) -> bool:
        """Store an erasure and return True, unless it would remove nothing."""
        stream, end = erasure.stream, Offset(0)
        async for row in self._reader.find_erased(erasure):
            if row.entry or erasure.origin is None:
                end = Offset(row.offset + 1)

        def edit(manifest: LocalManifest) -> None:
            manifest.erasures.append(replace(erasure, until=end))
            manifest.unpurged[stream] = manifest.revision
            replaced_until = max(end, manifest.state_of(stream).replaced_until)
            manifest.update(stream, is_hidden=False, replaced_until=replaced_until)

        if not end or replace(erasure, until=end) in self._catalog.manifest.erasures:
            return False
        await prepare_trim(self._context, self._reader, end, stream)
        await self._catalog.commit(edit)
        return True

    async def written(self, streams: Iterable[StreamId], end: Offset) -> list[StreamId]:
        """Return those of the streams that were deleted, and have a new record below `end`."""
        catalog = self._catalog
        hidden = [each for each in streams if catalog.manifest.state_of(each).is_hidden]
        return [e for e in hidden if await self._has_record(e, catalog.start_of(e), end)]

    async def _has_record(self, stream: StreamId, at: Offset, end: Offset) -> bool:
        while at < end:
            rows, at = await self._reader.page(Filter(frozenset([stream])), at, end)
            if any(stream in stream_sizes(row, self._catalog.codec) for row in rows):
                return True
        return False

    async def reveal_written(self, streams: Iterable[StreamId], end: Offset) -> None:
        """Store that deleted streams are in use again, before a trim removes the evidence."""
        await self.reveal(await self.written(streams, end))

    async def reveal(self, streams: list[StreamId]) -> None:
        """List deleted streams again."""

        def edit(manifest: LocalManifest) -> None:
            for stream in streams:
                manifest.update(stream, is_hidden=False)

        if streams:
            await self._catalog.commit(edit)
