"""`SegmentCatalog`: the current manifest of an embedded log, its segments, and changes to both."""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from corfu.embedded.disk_reserve import DiskReserve
from corfu.embedded.manifest import (
    MANIFEST_NAME,
    LocalManifest,
    PendingErasure,
    encode_manifest,
    key_digest,
)
from corfu.embedded.rows import UNREADABLE, OpenRow, stream_sizes
from corfu.embedded.segment import LocalSegment, SegmentEncoder, StreamSummary
from corfu.embedded.store import LocalStore
from corfu.formats.archived_entry import Row
from corfu.formats.compression import EntryCodec
from corfu.formats.labels import Headers
from corfu.journal.planner import replace_file
from corfu.ports import DiskWorker, Remove, SyncFolder
from corfu.runtime.background_disk import execute
from corfu.types import Offset, StreamId


class SegmentCatalog:
    """The durable state that decides which records exist, and which files have them.

    Attributes:
        manifest: The last one that is known to be durable.
        segments: The segments of that manifest.
        log_start: The log's trim mark. It is above the manifest's if only the journal has it.
        written_journal_start: The highest `journal_start` of any manifest that may be on disk.
    """

    def __init__(self, store: LocalStore, worker: DiskWorker, codec: EntryCodec) -> None:
        self.codec = codec
        self.reserve = DiskReserve(store, worker)
        self.manifest = store.manifest
        self.segments, store.segments = store.segments, []
        self.log_start = store.log_start
        self.written_journal_start = self.manifest.journal_start
        self._upgrade = store.upgrade
        self._worker = worker
        self._lock = asyncio.Lock()
        self._last_number = max((each.number for each in self.manifest.segments), default=0)
        self._in_doubt: list[str] = []
        """The new segments of failed commits. The manifest on disk may list them."""
        self._obsolete: list[str] = []
        self._erased: dict[StreamId, dict[bytes, list[PendingErasure]]] = {}
        self._index_erasures()

    @property
    def journal_start(self) -> Offset:
        """The offsets from this one on are read from the journal."""
        return max(self.log_start, self.manifest.journal_start)

    def start_of(self, stream: StreamId) -> Offset:
        """Return the offset below which a stream has no records."""
        return max(self.log_start, self.manifest.state_of(stream).start)

    def deleted_streams(self) -> list[StreamId]:
        """Return the streams that are marked as deleted. Some may have been written since."""
        return [id_ for id_, each in self.manifest.streams.items() if each.is_hidden]

    def segments_between(self, start: int, end: int) -> Sequence[LocalSegment]:
        """Return the segments that overlap a range of offsets."""
        first = bisect_right(self.segments, start, key=lambda each: each.file.end)
        stop = bisect_left(self.segments, end, key=lambda each: each.file.start)
        return self.segments[first:stop]

    def has(self, segment: LocalSegment) -> bool:
        """Return True if a segment has not been replaced."""
        return segment in self.segments_between(segment.file.start, segment.file.end)

    def summaries_of(self, stream: StreamId) -> list[StreamSummary]:
        """Return a stream's summaries in the segments in which it has records above its start."""
        found, start = (each.streams.get(stream) for each in self.segments), self.start_of(stream)
        return [each for each in found if each is not None and each.last >= start]

    def without_deleted(self, row: Row) -> Row | None:
        """Remove the trimmed and erased records from a row. An unreadable row stays whole."""
        offset = row.offset
        if offset >= self.manifest.deleted_until:
            return row
        streams = stream_sizes(row, self.codec)
        live = {each for each in streams if offset >= self.start_of(each)}
        if not live:
            return None
        if len(live) == len(streams) and self._erased.keys().isdisjoint(live):
            return row
        try:
            opened = OpenRow(row, self.codec)
        except UNREADABLE:
            # Its readers get the same error.
            return row
        records = enumerate(
            zip(opened.streams, opened.columns.keys, opened.columns.headers, strict=True)
        )
        return opened.with_only(
            [
                n
                for n, (own, key, headers) in records
                if own in live and not self._is_erased(own, key, offset, headers)
            ]
        )

    def _is_erased(
        self, stream: StreamId, key: bytes | None, offset: Offset, headers: Headers
    ) -> bool:
        if key is None or (erased := self._erased.get(stream)) is None:
            return False
        return any(each.covers(offset, headers) for each in erased.get(key_digest(key), ()))

    def _index_erasures(self) -> None:
        self._erased.clear()
        for each in self.manifest.erasures:
            self._erased.setdefault(each.stream, {}).setdefault(each.digest, []).append(each)

    # Changes.

    def new_encoder(self) -> SegmentEncoder:
        """Return the encoder of a segment with an unused name."""
        self._last_number += 1
        return SegmentEncoder(self._last_number)

    async def commit(
        self, edit: Callable[[LocalManifest], None], added: Sequence[LocalSegment] = ()
    ) -> None:
        """Store an edited manifest that also lists some durable new segments.

        Only the end of the log may cancel this call. If `edit` raises, nothing is changed.

        Raises:
            OSError: The change has no effect now, but may have one when the log is opened again.
        """
        async with self._lock:
            self._in_doubt += [each.file.name for each in added]
            new = self.manifest.successor()
            edit(new)
            new.segments += [each.file for each in added]
            new.segments.sort(key=lambda each: each.start)
            new.raise_log_start(self.log_start)
            self.written_journal_start = max(self.written_journal_start, new.journal_start)
            await self.reserve.call(partial(self._write, new))
            by_name = {each.file.name: each for each in (*self.segments, *added)}
            self.manifest, self.log_start = new, max(self.log_start, new.log_start)
            self.segments = [by_name[each.name] for each in new.segments]
            listed = {each.name for each in new.segments}
            self._obsolete += sorted({*by_name, *self._in_doubt} - listed)
            self._in_doubt.clear()
            self._index_erasures()

    async def _write(self, manifest: LocalManifest) -> None:
        if self._upgrade:
            await execute(self._worker, *self._upgrade)
            self._upgrade = ()
        await execute(self._worker, *replace_file(MANIFEST_NAME, encode_manifest(manifest)))

    async def remove_obsolete(self, *unlisted: str) -> None:
        """Durably remove the replaced segments, and some unfinished ones. Raises OSError."""
        self._obsolete += unlisted
        if self._in_doubt:
            await self.commit(lambda _: None)
        if names := list(self._obsolete):
            listed = {each.name for each in self.manifest.segments}
            assert listed.isdisjoint(names), "the manifest lists an obsolete segment"
            for name in names:
                with suppress(FileNotFoundError):
                    await execute(self._worker, Remove(name))
            await execute(self._worker, SyncFolder())
            del self._obsolete[: len(names)]
