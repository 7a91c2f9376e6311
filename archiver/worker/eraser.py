"""Erasures: the worker removes the records of some keys from every file."""

from __future__ import annotations

import asyncio
from array import array
from bisect import bisect_left
from collections.abc import Callable, Sequence
from contextlib import aclosing

from msgspec.structs import replace

from corfu.archiver.files.catalog import Catalog
from corfu.archiver.files.data_file import Contents
from corfu.archiver.files.follower import StateFollower, request_deadline
from corfu.archiver.files.manifest import CompactionProgress, DataFile
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.settings import REQUEST_TIMEOUT_S, ArchiverSettings
from corfu.archiver.stores.store import FileError
from corfu.client.log_client import LogClient
from corfu.formats.compression import EntryCodec
from corfu.messages import UNKNOWN_STREAM, Erasure
from corfu.types import Offset, StreamId

from .erased_records import ErasedRecords
from .publisher import ManifestEdit, Publisher
from .rewriter import Rewriter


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

    async def run_once(self, on_failure: Callable[[ArchiveView, FileError], object]) -> None:
        """Finish the erasures whose offsets are evicted. Those of one stream share a scan."""
        pending = (await self._log.archive.erasures(request_deadline(self._log))).pending
        self._ends = {each: self._ends[each] for each in pending if each in self._ends}
        self._blocked = {each: self._blocked[each] for each in pending if each in self._blocked}
        for stream in sorted({each.key.stream for each in pending}):
            view = await self._follower.current()
            start = view.start_of(stream)
            own = [e for e in pending if e.key.stream == stream and self._blocked.get(e) != start]
            try:
                if ready := await self._evicted(view, own):
                    await self._erase(view, stream, ready)
            except FileError as error:
                on_failure(view, error)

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

    async def _erase(self, view: ArchiveView, stream: StreamId, erasures: list[Erasure]) -> None:
        """Replace each file of a view that has erased records (rule `erased-from-every-file`)."""
        records = ErasedRecords(view, self._codec, erasures)
        end = max(map(self._ends.__getitem__, erasures))
        # As after a compaction, a reader of an older snapshot must continue up to the tombstone.
        progress = replace(view.manifest.compactions.get(stream, CompactionProgress()), passed=end)
        for file in await self._files_with(view, records, stream, end):
            if (
                edit := await self._rewriter.rewrite(view, [file], records.remove_from)
            ) is not None:
                await self._publisher.publish(replace(edit, compactions={stream: progress}))
        # This turns the files of unfinished steps, which may have the records, into garbage.
        await self._publisher.publish(ManifestEdit())
        results = []
        for erasure in erasures:
            offset, why = records.blocked.get(erasure.key, (None, ""))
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
