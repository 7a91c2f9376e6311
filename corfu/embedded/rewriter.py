"""`SegmentRewriter`: replaces segments, or the oldest part of the journal, by a new segment."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from corfu.embedded.compaction import CompactionPass
from corfu.embedded.manifest import LocalManifest
from corfu.embedded.row_reader import RowReader
from corfu.embedded.rows import indexed_entry, stream_sizes
from corfu.embedded.segment import LocalSegment
from corfu.ports import DiskWorker, Sync, SyncFolder
from corfu.runtime.background_disk import execute
from corfu.types import Offset

_WRITE_BYTES = 1 << 20


class SegmentRewriter:
    """Copies rows without their deleted records. Each call may raise OSError.

    A new segment is durable before the manifest lists it, and its sources are freed only after
    that. A crash therefore leaves at most files that no manifest lists.
    """

    def __init__(self, reader: RowReader, worker: DiskWorker) -> None:
        self._reader = reader
        self._catalog = reader.catalog
        self._worker = worker

    async def replace(
        self, old: Sequence[LocalSegment], compaction: CompactionPass | None = None
    ) -> None:
        """Replace adjacent segments by at most one."""
        await self._rewrite(old[0].file.start, old[-1].file.end, compaction)

    async def move(self, end: Offset, compaction: CompactionPass | None) -> None:
        """Move the journal's entries below `end` to a segment, or as many as fit."""
        await self._rewrite(self._catalog.journal_start, end, compaction)

    async def _rewrite(self, start: Offset, end: Offset, compaction: CompactionPass | None) -> None:
        catalog = self._catalog
        added, end = await catalog.reserve.call(partial(self._write, start, end, compaction))

        def edit(manifest: LocalManifest) -> None:
            if compaction is not None:
                compaction.record_removals(manifest)
            manifest.segments = [
                each for each in manifest.segments if not start <= each.start < end
            ]
            manifest.journal_start = max(manifest.journal_start, end)

        await catalog.commit(edit, added)
        await catalog.remove_obsolete()

    async def _write(
        self, at: Offset, end: Offset, compaction: CompactionPass | None
    ) -> tuple[list[LocalSegment], Offset]:
        """Return the new segment, unless it would be empty, and the end of the copied range."""
        catalog, codec, encoder = self._catalog, self._catalog.codec, self._catalog.new_encoder()
        try:
            while at < end and not (at > catalog.journal_start and encoder.is_full):
                rows, at = await self._reader.page(None, at, end)
                for row in filter(None, map(catalog.without_deleted, rows)):
                    if (kept := row if compaction is None else compaction.compact(row)) is not None:
                        encoder.add(kept, stream_sizes(kept, codec), indexed_entry(kept, codec))
                if encoder.unwritten_bytes >= _WRITE_BYTES:
                    await execute(self._worker, encoder.take())
            if not encoder.rows:
                return [], at
            segment = encoder.finish()
            await execute(self._worker, encoder.take(), Sync(encoder.name), SyncFolder())
        except OSError:
            await catalog.remove_obsolete(encoder.name)
            raise
        return [segment], at
