"""Rewrites: the worker drops dead files, removes deleted records, and merges small files."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import aclosing

from corfu.archiver.files.catalog import Catalog
from corfu.archiver.files.data_file import FileWriter, NewFile
from corfu.archiver.files.entries import describe, expanded_size
from corfu.archiver.files.manifest import DataFile, PartitionKey
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.reads.partition_sizes import measure_for
from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.archiver.stores.store import FileError
from corfu.core.steps import Steps
from corfu.formats.archived_entry import ROW_HEAD, EntryDetails, Row
from corfu.formats.compression import EntryCodec
from corfu.messages import UNKNOWN_STREAM
from corfu.types import Offset, Range, StreamId

from .inventory import Inventory
from .publisher import ManifestEdit

Transform = Callable[[Row], Steps[Row | None]]
"""Returns what stays of a row: the same object if it is unchanged."""


class Rewriter:
    """Builds the steps that replace files. Every call may raise StoreError."""

    def __init__(self, catalog: Catalog, codec: EntryCodec, settings: ArchiverSettings) -> None:
        self._catalog = catalog
        self._codec = codec
        self._settings = settings

    async def drop_dead(self, inventory: Inventory) -> ManifestEdit | None:
        """Return the step that removes all files without a kept record, if there are any."""
        files = [each.file for each in await inventory.dead_bytes(math.inf)]
        dead, starts = [], dict[PartitionKey, int]()
        async for file, summary in self._catalog.summaries(files):
            if isinstance(summary, FileError):
                inventory.failures[file] = summary
                continue
            dead.append(file)
            for key, found in summary.partitions.items():
                starts[key] = max(starts.get(key, 0), found.end)
        return ManifestEdit(removed=dead, partition_starts=starts) if dead else None

    async def abandon(
        self, view: ArchiveView, names: tuple[str, ...]
    ) -> tuple[ManifestEdit, list[Range]]:
        """Return the step that gives up files, and their offsets that the units still have.

        Only the evicted offsets are recorded as lost (rule `archive-is-derived`).
        """
        added, on_units, mark = [], [], view.status.trim_mark
        files = [file for file in view.manifest.files if file.name in names]
        for file in files:
            outline = self._catalog.known_outline(file)
            streams = (
                None if outline is None or outline.affects_all else tuple(outline.stream_ids())
            )
            if file.start < mark:
                added.append(await loss_file(file.start, min(file.end, mark), streams))
            if mark < file.end:
                on_units.append(Range(max(file.start, mark), file.end))
        return ManifestEdit(added=added, removed=files, abandoned=names), on_units

    async def rewrite(
        self, view: ArchiveView, files: Sequence[DataFile], transform: Transform | None = None
    ) -> ManifestEdit | None:
        """Return the step that replaces files with one that lacks their deleted records.

        Returns None if that would change nothing.
        """
        is_for_compaction = files[0].is_for_compaction
        measure = measure_for(view.status, self._codec)
        writer = FileWriter(
            self._settings.block_bytes,
            measure,
            is_for_compaction=is_for_compaction,
            codec=self._codec,
        )
        starts: dict[PartitionKey, int] = {}
        has_changed, pacer = len(files) > 1, Pacer()
        async with aclosing(self._catalog.runs(files, lambda _: True)) as runs:
            async for run in runs:
                has_deleted = view.has_deleted(run.block.contents)
                for old in run.rows():
                    row = without_deleted(view, old, self._codec, starts) if has_deleted else old
                    if row is not None and transform is not None:
                        row = await pacer.run(transform(row))
                    has_changed |= row is not old
                    if row is not None:
                        writer.add(row, *describe(row, self._codec))
                    if pacer.is_due(expanded_size(old)):
                        await asyncio.sleep(0)
                if transform is not None:
                    # Decoding records takes far longer than the catalog assumes.
                    await asyncio.sleep(0)
        if not has_changed:
            return None
        return ManifestEdit(added=await writer.finish(), removed=files, partition_starts=starts)


async def loss_file(start: Offset, end: Offset, streams: tuple[StreamId, ...] | None) -> NewFile:
    """Return a file that records a loss in `[start, end)`, of these streams or of any."""
    # A reader that starts within the range still meets its last offset. One that also ends within
    # it is told by `lost_from`.
    writer = FileWriter(block_bytes=1)
    for offset, lost_from in {start: None, Offset(end - 1): start}.items():
        row = Row(offset, EntryDetails(lost_from=lost_from, lost_streams=streams), b"")
        writer.add(row, ((UNKNOWN_STREAM, ROW_HEAD.size),), 0)
    return (await writer.finish())[0]


def without_deleted(
    view: ArchiveView, row: Row, codec: EntryCodec, starts: dict[PartitionKey, int]
) -> Row | None:
    """Like `ArchiveView.without_deleted`, but also raise the `starts` of Kafka partitions."""
    for span in row.details.spans:
        if row.offset < view.cutoff_of(key := (span.generation, span.partition)):
            starts[key] = max(starts.get(key, 0), span.end)
    return view.without_deleted(row, codec)
