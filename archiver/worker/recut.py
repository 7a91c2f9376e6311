"""Writes a lost data file again from the storage units (rule `archive-is-derived`).

The archive's end stays where it is. One commit replaces the lost file with new ones, and with a
placeholder for the offsets that did not fit into them.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import aclosing

from msgspec.structs import replace

from corfu.archiver.files.catalog import Catalog
from corfu.archiver.files.follower import StateFollower, request_deadline
from corfu.archiver.files.manifest import DataFile, PartitionKey, is_placeholder
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.settings import REQUEST_TIMEOUT_S, ArchiverSettings
from corfu.archiver.stores.store import FileError, StoreError
from corfu.client.log_client import LogClient
from corfu.cluster.archive_counts import COUNTS_CELL, ArchiveCounts
from corfu.errors import UnavailableError
from corfu.formats.archived_entry import Row
from corfu.formats.compression import EntryCodec
from corfu.gateway.kafka.broker.offset_skip import find_skips
from corfu.messages import ArchiveStatus
from corfu.types import Offset, Range, State

from .cutter import Cutter
from .kafka_offsets import CheckpointReader
from .native_offsets import PartitionEnds, RangeCounts
from .publisher import ManifestEdit, Publisher
from .recut_offsets import exact_ends, ordered_ends, require_counted
from .rewriter import Rewriter
from .tasks import BuildCut, ReadRange


def is_on_units(status: ArchiveStatus, file: DataFile) -> bool:
    """Return True if a file has undeleted offsets, and the units have not evicted any of them."""
    return status.trim_mark <= max(file.start, status.log_start) < file.end


class Recutter:
    """Replaces lost files. Every call may raise OutdatedError, StoreError and UnavailableError."""

    def __init__(
        self,
        log: LogClient,
        codec: EntryCodec,
        follower: StateFollower,
        catalog: Catalog,
        publisher: Publisher,
        checkpoints: CheckpointReader,
        settings: ArchiverSettings,
    ) -> None:
        self._log = log
        self._codec = codec
        self._follower = follower
        self._catalog = catalog
        self._publisher = publisher
        self._checkpoints = checkpoints
        self._settings = settings
        self._exact_ends: dict[Offset, PartitionEnds] = {}
        """The last results of `exact_ends`, so that a long range is counted only once."""

    async def step(self, lost: Collection[str]) -> Range | None:
        """Replace the beginning of the first lost file that needs no operator, if there is one.

        Returns the offsets that were cut again, which are none if a placeholder was given up.
        """
        view = await self._follower.current()
        for file in view.manifest.files:
            if file.name not in lost:
                continue
            if is_on_units(view.status, file):
                return await self._recut(view, file, lost)
            if is_placeholder(file.stored):
                # The trim mark has entered its range, by a trim or by a concurrent eviction.
                rewriter = Rewriter(self._catalog, self._codec, self._settings)
                edit, on_units = await rewriter.abandon(view, (file.name,))
                await self._publisher.publish(edit, placeholders=on_units)
                return Range(file.start, file.start)
        return None

    async def _recut(self, view: ArchiveView, file: DataFile, lost: Collection[str]) -> Range:
        status, start = view.status, max(file.start, view.status.log_start)
        cells = await self._log.directory.cells(request_deadline(self._log))
        counted = Range(*ArchiveCounts.from_cell(cells.get(COUNTS_CELL)))
        # Below `counted`, it is unknown which records had Kafka offsets, so none gets one.
        end = min([file.end, *(bound for bound in counted if bound > start)])
        cutter = self._new_cutter()
        step = ReadRange(start, end, counted.start <= start < counted.end)
        read = await cutter.read_range(view, step)
        offsets = Range(start, read.end)
        replaced, archived = await self._neighbours(view, offsets, lost)
        if max((first := replaced[0]).start, status.log_start) < start:
            # Until an archiver reports that file as missing, the leader may evict its offsets.
            if not (first.name in lost or is_placeholder(first.stored)):
                raise StoreError(f"{file.name} is cut again once {first.name} can be read")
            return await self._recut(view, first, lost)
        require_counted(cutter)
        # Another file may have the entry of an offset that the units have lost, or the reverse.
        cutter.omit(lambda row: _is_covered(row, archived.get(row.offset)))
        for each in replaced:
            if not is_placeholder(each.stored) and (
                cutter.has_losses or await self._has_losses(view, each)
            ):
                raise _last_copy_error(each)
        ends, is_exact = dict[PartitionKey, int](), True
        if (counts := cutter.counts) is not None:
            found = await self._original_ends(view, offsets, counted.end, counts)
            if found is None:
                found = await ordered_ends(self._catalog, view, start, counts, archived.values())
                is_exact = False
            ends = {**found, **{key: max(found.get(key, 0), read.floor) for key in read.totals}}
            as_counted = replace(status, has_gateways=False)
            view = ArchiveView(as_counted, view.manifest, view.states, view.revision)
        build = BuildCut(follows_trim=start > file.start, defers_index=False, partition_ends=ends)
        built = await cutter.build(view, build)
        if (cut := built.edit) is None:
            raise UnavailableError(built.remark)
        assert cut.cut is not None
        edit = ManifestEdit(
            added=cut.added,
            removed=replaced,
            losses=cut.losses,
            frees_space=False,
            is_uncounted=cut.is_uncounted and view.status.has_gateways,
            partition_starts=cut.partition_starts if is_exact else {},
        )
        rest = Range(cut.cut[1], max(each.end for each in replaced))
        await self._publisher.publish(edit, placeholders=[rest] if rest.start < rest.end else [])
        return Range(*cut.cut)

    def _new_cutter(self) -> Cutter:
        return Cutter(self._log, self._codec, self._checkpoints, self._settings)

    async def _neighbours(
        self, view: ArchiveView, offsets: Range, lost: Collection[str]
    ) -> tuple[list[DataFile], dict[Offset, Row]]:
        """Return the lost files of a range, and the rows that the other files have in it.

        Lost files are replaced together, because it is unknown which of them had which rows.
        """
        replaced, archived = [], dict[Offset, Row]()
        for file in view.manifest.files.overlapping(*offsets):
            can_recut = is_on_units(view.status, file)
            if is_placeholder(file.stored) or (can_recut and file.name in lost):
                replaced.append(file)
                continue
            try:
                rows = await self._rows_of(file, offsets)
            except FileError:
                if not can_recut:
                    raise
                replaced.append(file)
            else:
                archived |= {r.offset: r for r in rows if r.entry or r.offset not in archived}
        return sorted(replaced, key=lambda each: each.start), archived

    async def _rows_of(self, file: DataFile, offsets: Range) -> list[Row]:
        async with aclosing(self._catalog.runs([file], lambda _: True, *offsets)) as runs:
            return [row async for run in runs for row in run.rows()]

    async def _has_losses(self, view: ArchiveView, file: DataFile) -> bool:
        """Return True if the units have lost an offset of a file, which may have its last copy."""
        start = max(file.start, view.status.log_start)
        entries = self._log.stored_entries(start, file.end, timeout=REQUEST_TIMEOUT_S)
        async with aclosing(entries):
            async for values in entries:
                if any(value.state is State.LOST for value in values):
                    return True
        return False

    async def _original_ends(
        self, view: ArchiveView, offsets: Range, counted_until: Offset, counts: RangeCounts
    ) -> PartitionEnds | None:
        """Return `exact_ends` at the start of a counted range; None if they are unknown."""
        if any(end > offsets.start for end, _ in await find_skips(self._log)):
            # They cannot be counted back across a gap.
            return None
        state = await self._checkpoints.refresh() if view.status.has_gateways else None
        ends, rest = self._exact_ends.get(offsets.start), Range(offsets.start, counted_until)
        if ends is None and state is not None:
            ends = await exact_ends(self._checkpoints, state, self._new_cutter, view, rest)
        if ends is not None:
            after = {**ends, **counts.ends_after(ends)}
            self._exact_ends = {offsets.start: ends, offsets.end: after}
        return ends


def _last_copy_error(file: DataFile) -> StoreError:
    return StoreError(
        f"the archive file {file.name} is unreadable, and the units have lost some of its offsets: "
        "put a copy back, or run corfu archive abandon"
    )


def _is_covered(row: Row, archived: Row | None) -> bool:
    is_single = row.first_offset == row.offset
    return is_single and archived is not None and bool(archived.entry or not row.entry)
