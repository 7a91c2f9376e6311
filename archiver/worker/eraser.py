"""Erasures: the worker removes the records of keys, and their dead letters, from every file."""

from __future__ import annotations

import asyncio
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from functools import partial

from msgspec.structs import replace

from corfu.archiver.files.catalog import Catalog, RowSelection
from corfu.archiver.files.data_file import Contents
from corfu.archiver.files.entries import expanded_size
from corfu.archiver.files.follower import StateFollower, request_deadline
from corfu.archiver.files.key_index_file import stream_key_hashes
from corfu.archiver.files.key_indexes import KeyIndexReader
from corfu.archiver.files.manifest import CompactionProgress, DataFile, is_placeholder
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.settings import REQUEST_TIMEOUT_S, ArchiverSettings
from corfu.archiver.stores.store import FileError
from corfu.client.log_client import LogClient
from corfu.cluster.trim_holds import OldestTransaction
from corfu.core.steps import Steps
from corfu.formats.archived_entry import Row
from corfu.formats.compression import EntryCodec
from corfu.formats.letter_origins import copied_letters
from corfu.messages import PROMOTED_COPIES_PREFIX, UNKNOWN_STREAM, Erasure
from corfu.types import Offset, StreamId

from .erased_records import ErasedRecords
from .publisher import ManifestEdit, Publisher
from .rewriter import Rewriter

_LOOKUPS_MAX = 50_000
"""Reading a file takes less time than looking up more keys than this in its index."""

_OnFailure = Callable[[ArchiveView, FileError], object]


class Eraser:
    """Carries out erasures. Calls may raise OutdatedError, StoreError and UnavailableError."""

    def __init__(
        self,
        log: LogClient,
        codec: EntryCodec,
        follower: StateFollower,
        catalog: Catalog,
        key_indexes: KeyIndexReader,
        publisher: Publisher,
        settings: ArchiverSettings,
        *,
        warn: Callable[[str], None],
    ) -> None:
        self._log = log
        self._codec = codec
        self._follower = follower
        self._catalog = catalog
        self._key_indexes = key_indexes
        self._publisher = publisher
        self._warn = warn
        self._rewriter = Rewriter(catalog, codec, settings)
        self._ends: dict[Erasure, Offset] = {}
        """The offset below which an erasure's records and their dead letters are."""
        self._with_copies: set[Erasure] = set()
        """The erasures whose end also covers the copies of transactions."""
        self._blocked: dict[Erasure, Offset] = {}
        """The start of its stream at which an erasure was last found to be blocked."""

    async def run_once(self, on_failure: _OnFailure) -> None:
        """Finish the erasures whose offsets are evicted. Each file is rewritten only once."""
        pending = (await self._log.archive.erasures(request_deadline(self._log))).pending
        self._forget_others(pending)
        if not pending:
            return
        view = await self._follower.current()
        unblocked = [e for e in pending if self._blocked.get(e) != view.start_of(e.key.stream)]
        ready = _by_stream(await self._evicted(view, unblocked))
        if erased := await self._erase(view, ready, on_failure):
            await self._finish(view, [each for stream in erased for each in ready[stream]], erased)

    async def repeat(self, view: ArchiveView, on_failure: _OnFailure) -> bool:
        """Work on the erasures after `Manifest.repeats_after`. Return True once they are done."""
        erasures = await self._publisher.erasures_to_repeat(view.manifest)
        self._forget_others(erasures)
        if any(self._blocked.get(each) == view.start_of(each.key.stream) for each in erasures):
            return False
        if len(await self._evicted(view, erasures)) < len(erasures):
            return False
        ready = _by_stream(erasures)
        if (records := await self._erase(view, ready, on_failure)).keys() != ready.keys():
            return False
        if blocked := [each for each in erasures if each.key in records[each.key.stream].blocked]:
            key = blocked[0].key
            self._blocked = {each: view.start_of(each.key.stream) for each in blocked}
            _, why = records[key.stream].blocked[key]
            self._warn(f"an erasure in stream {key.stream} is blocked: {why}")
            return False
        await self._publisher.publish(ManifestEdit(has_repeated=True))
        return True

    def _forget_others(self, erasures: Sequence[Erasure]) -> None:
        self._ends = {each: self._ends[each] for each in erasures if each in self._ends}
        self._with_copies.intersection_update(erasures)
        self._blocked = {each: self._blocked[each] for each in erasures if each in self._blocked}

    async def limit_compaction(self, view: ArchiveView, limits: dict[StreamId, Offset]) -> None:
        """Lower the ends of compactions to the unfinished erasures of their streams.

        An erasure needs the later batches of Kafka transactions, to recognize their copies.
        """
        if not view.status.has_gateways:
            return
        for each in (await self._log.archive.erasures(request_deadline(self._log))).pending:
            if (stream := each.key.stream) in limits and each.blocked_at is None:
                done = view.manifest.compactions.get(stream, CompactionProgress()).until
                limits[stream] = max(done, min(limits[stream], each.until))

    async def _evicted(self, view: ArchiveView, erasures: Sequence[Erasure]) -> list[Erasure]:
        """Return the erasures of whose records the units serve none, and have the rest evicted."""
        status, archive = view.status, self._log.archive
        if new := [each for each in erasures if each not in self._ends]:
            # Rule `erasure-covers-letters`: no letter of these records follows the next tail.
            await archive.announce_purge(request_deadline(self._log))
        # Only in a full cluster does the trim mark pass a batch whose copy is not written yet.
        copied_until = status.trim_mark
        if status.has_gateways:
            cells = await self._log.directory.cells(request_deadline(self._log))
            copied_until = OldestTransaction.from_cells(cells).copied_until(copied_until)
        copied = {e for e in erasures if status.has_gateways and e.tail <= copied_until}
        if new := [*new, *(copied - self._with_copies)]:
            tail = await self._log.tail(timeout=REQUEST_TIMEOUT_S)
            self._ends |= {each: Offset(max(each.tail, tail)) for each in new}
            self._with_copies |= copied
        if (end := max(map(self._ends.__getitem__, erasures), default=0)) > status.trim_mark:
            await archive.request_eviction(Offset(end), request_deadline(self._log))
        return [each for each in erasures if self._ends[each] <= copied_until]

    async def _erase(
        self, view: ArchiveView, erasures: Mapping[StreamId, list[Erasure]], on_failure: _OnFailure
    ) -> dict[StreamId, ErasedRecords]:
        """Replace each file of a view that has erased records (rule `erased-from-every-file`).

        Returns the streams for which that has succeeded. A bad file delays only the erasures that
        may have records or dead letters in it.
        """
        if not erasures:
            return {}
        names = await self._log.internals.backend.list_streams(request_deadline(self._log))
        guarded = [e.name for e in await self._log.guarded.list_all(request_deadline(self._log))]
        start, copied = PROMOTED_COPIES_PREFIX, copied_letters(guarded)
        prefixes = [each.removeprefix(start) for each in guarded if each.startswith(start)]
        records = {
            stream: ErasedRecords(view, self._codec, own, names, prefixes, copied)
            for stream, own in erasures.items()
        }
        rewrites: dict[DataFile, dict[StreamId, Offset]] = {}
        failed: set[StreamId] = set()
        for stream, own in erasures.items():
            end = max(map(self._ends.__getitem__, own))
            try:
                for file in await self._files_with(view, records[stream], own, end):
                    rewrites.setdefault(file, {})[stream] = end
            except FileError as error:
                on_failure(view, error)
                failed.add(stream)
        # In log order, so that an interrupted erasure has removed a key's oldest records.
        for file in sorted(rewrites, key=lambda each: each.start):
            ends = {each: end for each, end in rewrites[file].items() if each not in failed}
            remove = partial(_without_erased, [records[each] for each in ends])
            try:
                if ends and (edit := await self._rewriter.rewrite(view, [file], remove)):
                    progress = _progress(view, [(records[s], end) for s, end in ends.items()])
                    await self._publisher.publish(replace(edit, compactions=progress))
            except FileError as error:
                on_failure(view, error)
                failed.update(ends)
        return {stream: own for stream, own in records.items() if stream not in failed}

    async def _finish(
        self, view: ArchiveView, erasures: list[Erasure], records: Mapping[StreamId, ErasedRecords]
    ) -> None:
        """Report erasures whose files are rewritten as finished, or as blocked."""
        results = []
        for erasure in erasures:
            stream = erasure.key.stream
            offset, why = records[stream].blocked.get(erasure.key, (None, ""))
            results.append(replace(erasure, blocked_at=offset))
            if offset is not None:
                self._blocked[results[-1]] = view.start_of(stream)
                self._warn(f"an erasure in stream {stream} is blocked: {why}")
        has_list = await self._log.archive.has_erasure_list(request_deadline(self._log))
        listed = [each for each in results if has_list and each.blocked_at is None]
        # Rule `erasures-are-listed`. Even without any, this turns the files of unfinished steps,
        # which may have the records, into garbage.
        await self._publisher.publish(ManifestEdit(erasures=tuple(listed)))
        if self._log.connection.is_withheld:
            # Rule `erased-before-admitted`. An empty trim waits until all units have evicted.
            await self._log.trim(0, timeout=REQUEST_TIMEOUT_S)
        await self._publisher.finish_erasures(results)

    async def _files_with(
        self, view: ArchiveView, records: ErasedRecords, erasures: list[Erasure], end: Offset
    ) -> list[DataFile]:
        """Return the files whose range has an erased record or letter, even a deleted one.

        `erasures` are those of one stream. That is read, and the others only as the indexes allow.
        """

        def wants(contents: Contents) -> bool:
            return stream in contents.streams or UNKNOWN_STREAM in contents.streams

        stream, hashes = erasures[0].key.stream, [each.key.fast_hash for each in erasures]
        own = self._catalog.files_of(view.manifest, (stream,))
        found = await self._search(records, own, wants, end)
        for file in view.manifest.files.overlapping(Offset(0), end):
            if file not in found and not is_placeholder(file.stored):
                rows = await self._rows_with_keys(file, stream, hashes)
                if rows is None or rows:
                    selections = None if rows is None else {file.name: rows}
                    found |= await self._search(records, [file], lambda _: True, end, selections)
        return sorted(found, key=lambda each: each.name)

    async def _search(
        self,
        records: ErasedRecords,
        files: Iterable[DataFile],
        wants: Callable[[Contents], bool],
        end: Offset,
        selections: Mapping[str, RowSelection] | None = None,
    ) -> set[DataFile]:
        """Return those of some files whose range has a wanted row that the erasures change."""
        files, found, pacer = list(files), array("Q"), Pacer()
        runs = self._catalog.runs(files, wants, end=end, selections=selections)
        async with aclosing(runs):
            async for run in runs:
                # All rows of a run are in one file, so one offset is enough.
                own = []
                for row in run.rows():
                    if await pacer.run(records.remove_from(row)) is not row:
                        own.append(row.offset)
                    if pacer.is_due(expanded_size(row)):
                        await asyncio.sleep(0)
                found.extend(own[:1])
                await asyncio.sleep(0)
        return {f for f in files if bisect_left(found, f.start) < bisect_left(found, f.end)}

    async def _rows_with_keys(
        self, file: DataFile, stream: StreamId, key_hashes: list[int]
    ) -> RowSelection | None:
        """Return a file's rows in which other streams may have some keys; None for all rows."""
        others = [s for s in (await self._catalog.outline(file)).stream_ids() if s != stream]
        if len(others) * len(key_hashes) > _LOOKUPS_MAX:
            return None
        hashes = [each for other in others for each in stream_key_hashes(other, key_hashes)]
        await asyncio.sleep(0)
        if not hashes or self._key_indexes.cache.excludes(file, hashes):
            return {}
        found = await self._key_indexes.find(file, hashes, file.start, file.end)
        return None if found is None or found.end < file.end else found.rows


def _by_stream(erasures: Iterable[Erasure]) -> dict[StreamId, list[Erasure]]:
    found: dict[StreamId, list[Erasure]] = {}
    for erasure in erasures:
        found.setdefault(erasure.key.stream, []).append(erasure)
    return found


def _progress(
    view: ArchiveView, ends: Iterable[tuple[ErasedRecords, Offset]]
) -> dict[StreamId, CompactionProgress]:
    """As after a compaction, a reader of an older snapshot must reach the erasure's end."""
    return {
        stream: replace(view.manifest.compactions.get(stream, CompactionProgress()), passed=end)
        for records, end in sorted(ends, key=lambda each: each[1])
        for stream in sorted(records.streams | records.letter_streams)
    }


def _without_erased(streams: Sequence[ErasedRecords], row: Row) -> Steps[Row | None]:
    """Apply the erasures of several streams to a row. See `ErasedRecords.remove_from`."""
    for records in streams:
        if (rest := (yield from records.remove_from(row))) is None:
            return None
        row = rest
    return row
