"""Erasures: the worker removes the records of some keys from every file."""

from __future__ import annotations

import asyncio
from array import array
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing
from functools import partial

from msgspec.structs import replace

from corfu.archiver.files.catalog import Catalog
from corfu.archiver.files.data_file import Contents
from corfu.archiver.files.follower import StateFollower, request_deadline
from corfu.archiver.files.manifest import CompactionProgress, DataFile
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.settings import REQUEST_TIMEOUT_S, ArchiverSettings
from corfu.archiver.stores.store import FileError
from corfu.client.log_client import LogClient
from corfu.formats.archived_entry import Row
from corfu.formats.compression import EntryCodec
from corfu.messages import UNKNOWN_STREAM, Erasure
from corfu.types import Offset, StreamId

from .erased_records import ErasedRecords
from .publisher import ManifestEdit, Publisher
from .rewriter import Rewriter

_OnFailure = Callable[[ArchiveView, FileError], object]


class Eraser:
    """Carries out erasures. Calls may raise OutdatedError, StoreError and UnavailableError."""

    def __init__(
        self,
        log: LogClient,
        codec: EntryCodec,
        follower: StateFollower,
        catalog: Catalog,
        publisher: Publisher,
        settings: ArchiverSettings,
        *,
        warn: Callable[[str], None],
    ) -> None:
        self._log = log
        self._codec = codec
        self._follower = follower
        self._catalog = catalog
        self._publisher = publisher
        self._warn = warn
        self._rewriter = Rewriter(catalog, codec, settings)
        self._ends: dict[Erasure, Offset] = {}
        """The offset below which an erasure's records are, including transactions' copies."""
        self._blocked: dict[Erasure, Offset] = {}
        """The start of its stream at which an erasure was last found to be blocked."""

    async def run_once(self, on_failure: _OnFailure) -> None:
        """Finish the erasures whose offsets are evicted. Each file is rewritten only once."""
        pending = (await self._log.archive.erasures(request_deadline(self._log))).pending
        self._ends = {each: self._ends[each] for each in pending if each in self._ends}
        self._blocked = {each: self._blocked[each] for each in pending if each in self._blocked}
        if not pending:
            return
        view = await self._follower.current()
        unblocked = [e for e in pending if self._blocked.get(e) != view.start_of(e.key.stream)]
        ready: dict[StreamId, list[Erasure]] = {}
        for erasure in await self._evicted(view, unblocked):
            ready.setdefault(erasure.key.stream, []).append(erasure)
        if erased := await self._erase(view, ready, on_failure):
            await self._finish(view, [each for stream in erased for each in ready[stream]], erased)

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
        status = view.status
        begun = [each for each in erasures if each.tail <= status.trim_mark]
        if new := [each for each in begun if each not in self._ends]:
            # The trim mark passes a transaction's batch only after its copy is written.
            tail = await self._log.tail(timeout=REQUEST_TIMEOUT_S) if status.has_gateways else 0
            self._ends |= {each: Offset(max(each.tail, tail)) for each in new}
        if (end := max(map(self._ends.__getitem__, begun), default=Offset(0))) > status.trim_mark:
            await self._log.archive.request_eviction(end, request_deadline(self._log))
        return [each for each in begun if self._ends[each] <= status.trim_mark]

    async def _erase(
        self, view: ArchiveView, erasures: Mapping[StreamId, list[Erasure]], on_failure: _OnFailure
    ) -> dict[StreamId, ErasedRecords]:
        """Replace each file of a view that has erased records (rule `erased-from-every-file`).

        Returns the streams for which that has succeeded. A bad file delays only its own streams.
        """
        records = {each: ErasedRecords(view, self._codec, own) for each, own in erasures.items()}
        rewrites: dict[DataFile, dict[StreamId, CompactionProgress]] = {}
        failed: set[StreamId] = set()
        for stream, own in erasures.items():
            end = max(map(self._ends.__getitem__, own))
            before = view.manifest.compactions.get(stream, CompactionProgress())
            try:
                for file in await self._files_with(view, records[stream], stream, end):
                    # As after a compaction, a reader of an older snapshot must reach the tombstone.
                    rewrites.setdefault(file, {})[stream] = replace(before, passed=end)
            except FileError as error:
                on_failure(view, error)
                failed.add(stream)
        # In log order, so that an interrupted erasure has removed a key's oldest records.
        for file in sorted(rewrites, key=lambda each: each.start):
            progress = {each: own for each, own in rewrites[file].items() if each not in failed}
            remove = partial(_without_erased, [records[each] for each in progress])
            try:
                if progress and (edit := await self._rewriter.rewrite(view, [file], remove)):
                    await self._publisher.publish(replace(edit, compactions=progress))
            except FileError as error:
                on_failure(view, error)
                failed.update(progress)
        return {stream: own for stream, own in records.items() if stream not in failed}

    async def _finish(
        self, view: ArchiveView, erasures: list[Erasure], records: Mapping[StreamId, ErasedRecords]
    ) -> None:
        """Report erasures whose files are rewritten as finished, or as blocked."""
        # This turns the files of unfinished steps, which may have the records, into garbage.
        await self._publisher.publish(ManifestEdit())
        results = []
        for erasure in erasures:
            stream = erasure.key.stream
            offset, why = records[stream].blocked.get(erasure.key, (None, ""))
            results.append(replace(erasure, blocked_at=offset))
            if offset is not None:
                self._blocked[results[-1]] = view.start_of(stream)
                self._warn(f"an erasure in stream {stream} is blocked: {why}")
        await self._publisher.finish_erasures(results)

    async def _files_with(
        self, view: ArchiveView, records: ErasedRecords, stream: StreamId, end: Offset
    ) -> list[DataFile]:
        """Return the files whose range has an erased record, also one that is already deleted."""

        def wants(contents: Contents) -> bool:
            return stream in contents.streams or UNKNOWN_STREAM in contents.streams

        files, found = list(self._catalog.files_of(view.manifest, (stream,))), array("Q")
        async with aclosing(self._catalog.runs(files, wants, end=end)) as runs:
            async for run in runs:
                # All rows of a run are in one file, so one offset is enough.
                found.extend([r.offset for r in run.rows() if records.remove_from(r) is not r][:1])
                await asyncio.sleep(0)
        return [f for f in files if bisect_left(found, f.start) < bisect_left(found, f.end)]


def _without_erased(streams: Sequence[ErasedRecords], row: Row) -> Row | None:
    """Apply the erasures of several streams to a row. See `ErasedRecords.remove_from`."""
    for records in streams:
        if (rest := records.remove_from(row)) is None:
            return None
        row = rest
    return row
