"""Turns the worker's new files into the next manifest: stores, checks, copies and commits them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from operator import attrgetter

from msgspec import Struct, field
from msgspec.structs import replace

from corfu.archiver.copies.copies import Copies
from corfu.archiver.files.data_file import NewFile
from corfu.archiver.files.erasure_list import append_erasures, read_erasure_files
from corfu.archiver.files.follower import StateFollower, request_deadline
from corfu.archiver.files.manifest import (
    CompactionProgress,
    DataFile,
    Manifest,
    PartitionCutoff,
    PartitionKey,
    placeholder,
)
from corfu.archiver.files.outline import Outline
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import StoreError
from corfu.client.log_client import LogClient
from corfu.errors import AccessError, CorfuError, UsageError
from corfu.formats.generations import stream_of
from corfu.messages import (
    ERASURES_MAX,
    STATES_PER_MESSAGE_MAX,
    CommitArchiveMove,
    CommitManifest,
    Erasure,
    ManifestCommit,
    Message,
    PolicyVersions,
    StoredFile,
    StreamChange,
    StreamState,
    StreamUpdates,
    UpdateStreams,
)
from corfu.messages.overloads import ReportErasures
from corfu.types import Offset, Range, StreamId

from .counts_cell import record_counted
from .native_offsets import forget_deleted, is_complete


class OutdatedError(CorfuError):
    """Something that a step was based on has changed. The worker plans again."""


class ManifestEdit(Struct, frozen=True, kw_only=True):
    """One step of the worker.

    Attributes:
        added: The new files.
        removed: The files that they replace.
        cut: The offsets that the archive gains. It must begin at the archive's end.
        losses: For a cut, the `ArchiveStatus.losses` under which its entries were read.
        frees_space: Whether the step frees more than it writes, and so may use a disk's reserve.
        is_uncounted: See `ManifestCommit`.
        partition_starts: Starts of partitions that the manifest must have at least.
        partition_ends: For a cut that has counted its own records, the ends that it changes.
        missing_until: For such a cut, the offset after the last entry that it could not count.
        partition_cutoffs: New cutoffs of partitions. A cutoff never decreases.
        compactions: The new progress of streams.
        dropped_tombstones: For some of them, the offset after the highest one that this step drops.
        generations: The generations of all topics, if known. The starts of others are dropped.
        based_on: The policies by which records were removed.
        finished_run: The operator's request that this step completes.
        abandoned: The abandoned files that this step deals with.
        outlines: Outlines for the files that have none, by name.
        has_repeated: Whether the erasures after `Manifest.repeats_after` are now repeated.
        defers_index: Whether the key indexes of the new files are left to the background.
        erasures: The erasures to add to the list.
    """

    added: Sequence[NewFile] = ()
    removed: Sequence[DataFile] = ()
    cut: tuple[Offset, Offset] | None = None
    losses: int | None = None
    frees_space: bool = True
    is_uncounted: bool = False
    partition_starts: Mapping[PartitionKey, int] = field(default_factory=dict)
    partition_ends: Mapping[PartitionKey, int] | None = None
    missing_until: Offset = Offset(0)
    partition_cutoffs: Mapping[PartitionKey, PartitionCutoff] = field(default_factory=dict)
    compactions: Mapping[StreamId, CompactionProgress] = field(default_factory=dict)
    dropped_tombstones: Mapping[StreamId, Offset] = field(default_factory=dict)
    generations: frozenset[int] | None = None
    based_on: PolicyVersions = PolicyVersions()
    finished_run: int = 0
    abandoned: tuple[str, ...] = ()
    outlines: Mapping[str, Outline] = field(default_factory=dict)
    has_repeated: bool = False
    defers_index: bool = False
    erasures: tuple[Erasure, ...] = ()

    def merged(self, later: ManifestEdit) -> ManifestEdit | None:
        """Return one edit for two rewrites or two adjacent cuts; None if they do not fit together.

        Their tasks still have the new files, so neither edit lists any.
        """
        assert not [*self.added, *later.added]
        starts = dict(self.partition_starts)
        starts |= {key: max(at, starts.get(key, 0)) for key, at in later.partition_starts.items()}
        combined: dict[str, object] = {
            "removed": [*self.removed, *later.removed],
            "frees_space": self.frees_space or later.frees_space,
            "partition_starts": starts,
            "missing_until": max(self.missing_until, later.missing_until),
            "added": (),
            "defers_index": False,
        }
        if self.cut and later.cut and self.cut[1] == later.cut[0]:
            combined["cut"] = self.cut[0], later.cut[1]
        if self.partition_ends is not None and later.partition_ends is not None:
            combined["partition_ends"] = {**self.partition_ends, **later.partition_ends}
        if self.generations is not None and later.generations is not None:
            combined["generations"] = self.generations | later.generations
        edit = replace(self, **combined)
        return edit if edit == replace(later, **combined) else None

    def check(self, view: ArchiveView) -> None:
        """Raise OutdatedError if the step no longer fits the archive."""
        if not all(file in view.manifest.files for file in self.removed):
            raise OutdatedError("another worker has replaced a file")
        if self.cut is not None and self.cut[0] != view.status.archived:
            raise OutdatedError("the archive's end has moved")
        ends = self.partition_ends
        if ends is not None and not (is_complete(ends) or view.manifest.partition_ends):
            raise OutdatedError("the manifest has lost the ends of its partitions")

    def apply(self, view: ArchiveView, added: Sequence[DataFile]) -> Manifest:
        """Return the next manifest. Raises OutdatedError if the step no longer fits."""
        self.check(view)
        old = view.manifest
        files = old.files.edited(added, self.removed)
        if self.outlines:
            lacking = (file for file in files.without_outline() if file.name in self.outlines)
            files = files.edited(replace(f, outline=self.outlines[f.name]) for f in lacking)
        starts = dict(old.partition_starts)
        for key, start in self.partition_starts.items():
            starts[key] = max(start, starts.get(key, 0))
        ends = old.partition_ends if self.cut is None else {}
        if self.partition_ends is not None:
            ends = {**old.partition_ends, **self.partition_ends}
            forget_deleted(starts, ends)
        compactions = dict(old.compactions)
        for stream, new in self.compactions.items():
            before = compactions.get(stream, CompactionProgress())
            dropped_until = self.dropped_tombstones.get(stream, Offset(0))
            compactions[stream] = replace(
                new,
                passed=max(new.passed, before.passed),
                dropped_until=max(dropped_until, before.dropped_until),
                dropped_in=old.number + 1 if dropped_until else before.dropped_in,
            )
        cutoffs = old.partition_cutoffs | {
            key: new
            for key, new in self.partition_cutoffs.items()
            if new.offset >= view.cutoff_of(key)
        }
        if self.generations is not None:
            starts = {key: at for key, at in starts.items() if key[0] in self.generations}
        if self.cut is None:
            # This may visit many streams, so cuts leave it to the steps that remove records.
            start_of = view.start_of
            for stream in _deleted_compactions(view, compactions):
                del compactions[stream]
            cutoffs = {k: c for k, c in cutoffs.items() if c.offset > start_of(stream_of(k[0]))}
        end = old.end if self.cut is None else self.cut[1]
        erasures = tuple(file for file in old.erasures if file.name not in self.abandoned)
        repeats_after = None if self.has_repeated or not erasures else old.repeats_after
        return Manifest(
            old.number + 1, end, files, starts, compactions, cutoffs, ends, erasures, repeats_after
        )


def _deleted_compactions(
    view: ArchiveView, compactions: Mapping[StreamId, CompactionProgress]
) -> list[StreamId]:
    """Return the streams whose starts have passed all that was compacted."""
    lowest = min(map(attrgetter("passed"), compactions.values()), default=0)
    is_trimmed = lowest <= view.status.log_start
    streams = compactions.keys() if is_trimmed else compactions.keys() & view.states.with_start
    return [stream for stream in streams if compactions[stream].passed <= view.start_of(stream)]


FileSource = Callable[[int, int], Awaitable[list[DataFile]]]
"""Stores new files, given their manifest's number and the fewest copies that they need."""


class Publisher:
    """Commits the worker's steps, one at a time.

    Every call may raise OutdatedError, StoreError and UnavailableError.

    Attributes:
        bytes_written: The size of all data files that this process has committed.
    """

    def __init__(
        self,
        log: LogClient,
        follower: StateFollower,
        copies: Copies,
        inline_summary_bytes: int,
        index_keys: Callable[[DataFile, bytes], Awaitable[None]],
    ) -> None:
        self._index_keys = index_keys
        self._log = log
        self._follower = follower
        self._copies = copies
        self._inline_bytes = inline_summary_bytes
        self._lock = asyncio.Lock()
        self._last_attempt: set[str] = set()
        self.bytes_written = 0

    @property
    def has_unused_files(self) -> bool:
        """Whether failed steps of this archiver have stored files that its last step lacks."""
        return not self._copies.new_files <= self._last_attempt

    async def publish(
        self,
        edit: ManifestEdit,
        source: FileSource | None = None,
        *,
        placeholders: Sequence[Range] = (),
    ) -> ArchiveView:
        """Commit a step, and return a view that includes it.

        `source` has the files of tasks. `placeholders` are the offsets that must be cut again.
        """
        async with self._lock:
            view = await self._follower.current()
            edit.check(view)
            store = source or partial(self.store_files, edit)
            try:
                added = await store(view.manifest.number + 1, view.status.copies_min)
            except CorfuError:
                self._copies.on_shared_write(None)
                raise
            self._copies.on_shared_write([file.stored for file in added])
            cluster, number = self._copies.cluster, view.manifest.number + 1
            unwritten = [placeholder(cluster, number, each) for each in placeholders]
            view = await self._commit(view, edit, [*added, *unwritten])
        # The next step need not wait for these round trips.
        await self._copies.delete_garbage(view)
        return view

    async def store_files(self, edit: ManifestEdit, number: int, copies_min: int) -> list[DataFile]:
        """Store an edit's files for the manifest `number`, with their copies and key indexes."""
        new_files, frees_space = edit.added, edit.frees_space
        copies = self._copies
        if not copies.is_shared and (running := 1 + len(copies.peers())) < copies_min:
            raise StoreError(f"only {running} of the {copies_min} archivers that it needs run")
        added = [each.named(copies.cluster, number, self._inline_bytes) for each in new_files]
        self._last_attempt = {file.name for file in added}
        for new, file in zip(new_files, added, strict=True):
            await new.check(file)
            await copies.store_new(file.stored, new.data, copies_min, frees_space=frees_space)
        if not edit.defers_index:
            for new, file in zip(new_files, added, strict=True):
                await self._index_keys(file, new.data)
        return added

    async def _commit(
        self, view: ArchiveView, edit: ManifestEdit, added: Sequence[DataFile]
    ) -> ArchiveView:
        """Store and commit the manifest after that of `view`. The `added` files are stored."""
        copies, frees_space = self._copies, edit.frees_space
        manifest = edit.apply(view, added)
        if edit.erasures:
            erasures, new = await append_erasures(
                manifest.erasures, edit.erasures, copies.read_whole, copies.cluster, manifest.number
            )
            for file, data in new.items():
                await copies.store_new(file, data, view.status.copies_min, frees_space=True)
            manifest = replace(manifest, erasures=erasures)
        own = await _store_manifest(copies, manifest, frees_space=frees_space)
        await copies.replicate([own], view.status.copies_min, frees_space=frees_space)
        if edit.partition_ends is not None:
            await record_counted(self._log, view.status, manifest.end, edit.missing_until)
        commit = ManifestCommit(
            manifest.number, own, manifest.end, edit.is_uncounted, edit.based_on, edit.finished_run,
            edit.abandoned,
        )  # fmt: skip
        if len(edit.based_on.streams) > STATES_PER_MESSAGE_MAX:
            commit = _with_checked_policies(commit, await self._follower.current())
        if (self._follower.latest or view).status.copies_min > view.status.copies_min:
            raise OutdatedError("the minimum number of copies has risen")
        await self._ask(CommitManifest(self._log.endpoint.new_request(), commit, edit.losses))
        self.bytes_written += sum(file.stored.size for file in added)
        return await self._follower.current()

    async def publish_move(
        self, store: str, target: Copies, copy_files: Callable[[ArchiveView], Awaitable[None]]
    ) -> None:
        """Commit the current manifest again, in another store, once `copy_files` has filled it."""
        async with self._lock:
            view = await self._follower.current()
            await copy_files(view)
            manifest = ManifestEdit().apply(view, ())
            own = await _store_manifest(target, manifest, frees_space=False)
            commit = ManifestCommit(manifest.number, own, manifest.end)
            await self._ask(CommitArchiveMove(self._log.endpoint.new_request(), commit, store))

    async def update_streams(self, updates: StreamUpdates) -> None:
        """Raise the starts of streams, or change their states otherwise."""
        await self._ask(UpdateStreams(self._log.endpoint.new_request(), updates))

    async def erasures_to_repeat(self, manifest: Manifest) -> list[Erasure]:
        """Return the listed erasures whose records a manifest's files may have."""
        if manifest.repeats_after is None:
            return []
        read = self._copies.read_whole
        lists = read_erasure_files(manifest.erasures, read, manifest.repeats_after)
        return [each async for rows in lists for each in rows]

    async def finish_erasures(self, results: Sequence[Erasure]) -> None:
        """Report erasures as finished, or as blocked."""
        # A restore may have joined the unfinished erasures of two restore points.
        for at in range(0, len(results), ERASURES_MAX):
            part = tuple(results[at : at + ERASURES_MAX])
            await self._ask(ReportErasures(self._log.endpoint.new_request(), part))

    async def next_revision(self, state: StreamState) -> int:
        """Store a stream's policy again, and return the new revision that its state then has."""
        change = StreamChange(state.stream, state.version, state.owner, state.policy)
        with _outdated_if_refused():
            new = await self._log.archive.change_stream(change, request_deadline(self._log))
        return new.revision

    async def _ask(self, message: Message) -> None:
        with _outdated_if_refused():
            await self._log.archive.expect_report(message, request_deadline(self._log), "commit")


def _with_checked_policies(commit: ManifestCommit, view: ArchiveView) -> ManifestCommit:
    """Replace a compaction's list of policies with a view's revision (rule `commit-compares`)."""
    assert commit.based_on.retention is None
    if problem := commit.based_on.stale_stream(view.state_of):
        raise OutdatedError(problem)
    if not all(view.state_of(stream).policy.compacts for stream, _ in commit.based_on.streams):
        raise OutdatedError("a stream is no longer compacted")
    return replace(commit, based_on=PolicyVersions(), checked_revision=(view.revision,))


async def _store_manifest(copies: Copies, manifest: Manifest, *, frees_space: bool) -> StoredFile:
    """Store a manifest's new pages and its root, and load it from there. Return the root."""
    manifest, pages = manifest.with_pages(copies.cluster)
    await copies.put_pages(pages, frees_space=frees_space)
    own, data = manifest.stored(copies.cluster, copies.last_root)
    await copies.put(own, data, frees_space=frees_space)
    await copies.load_manifest(own, verified=pages)
    return own


@contextmanager
def _outdated_if_refused() -> Iterator[None]:
    try:
        yield
    except AccessError:
        raise
    except UsageError as error:
        raise OutdatedError(str(error)) from error
