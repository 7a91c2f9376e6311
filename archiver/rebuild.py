"""Rebuilds a lost manifest from the archivers' files and a backup, through running archivers.

The starts of streams are in the directory, so what retention, trims and deletions have removed
stays deleted while the directory has the stream. A `RebuildPlan` names whatever else may return or
be missing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.archiver.copies.remote_files import RemoteFiles
from corfu.archiver.files.catalog import REQUESTS_IN_FLIGHT_MAX, FileReader
from corfu.archiver.files.erasure_list import read_erasure_files, without_replaced_files
from corfu.archiver.files.file_selection import (
    Candidate,
    describe_file,
    matching,
    readable_streams,
    without_replaced,
)
from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.files.follower import request_deadline
from corfu.archiver.files.manifest import (
    DATA,
    ERASURES,
    MANIFEST,
    CompactionProgress,
    DataFile,
    Fingerprint,
    Manifest,
    ManifestRoot,
    PartitionKey,
    check_digest,
    digest_in,
    files_digest,
    number_in,
    placeholder,
)
from corfu.archiver.files.manifest_loader import read_manifest
from corfu.archiver.files.starts_file import decode_starts, starts_name
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import BadFileError
from corfu.archiver.worker.recut import is_on_units
from corfu.archiver.worker.rewriter import loss_file
from corfu.archiver_connection import NO_ARCHIVER
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError
from corfu.messages import ArchiveStatus, PolicyOwner, StoredFile
from corfu.types import ClusterId, Offset, Range, StreamId


class Source(NamedTuple):
    """A store, and the size of each archive file in it."""

    files: FileReader
    sizes: Mapping[str, int]

    def has(self, file: StoredFile) -> bool:
        """Return True if the store lists a file with its size."""
        return self.sizes.get(file.name) == file.size


class RebuildPlan(Struct, frozen=True, kw_only=True):
    """What a rebuild does.

    Attributes:
        status: The state of the archive that the plan is for.
        manifest: The manifest. It is new if its number is above that of the status.
        original: The content of the lost manifest, if a backup or an archiver's memory has it.
        copied: The pages and data files that are copied from the backup.
        missing: The data files of the original manifest that no source has, nor the units.
        unlisted: The archivers' data files that a new manifest omits, and that are then deleted.
        is_verified: Whether the manifest is known to list exactly the files of the lost one.
        lost: The evicted offsets that are marked as lost, because files may be missing there.
        recut: The other such offsets, which the archivers copy from the units again.
        has_lost_cutoffs: Whether the lost manifest had cutoffs of partitions.
        may_lack_starts: Whether it may have had starts of partitions that no starts file has.
        revived: The streams in which deleted records may be readable again.
    """

    status: ArchiveStatus
    manifest: Manifest
    original: bytes = b""
    copied: Sequence[StoredFile] = ()
    missing: Sequence[str] = ()
    unlisted: Sequence[str] = ()
    is_verified: bool = True
    lost: Range | None = None
    recut: Range | None = None
    has_lost_cutoffs: bool = False
    may_lack_starts: bool = False
    revived: Sequence[StreamId] = ()

    @property
    def is_new(self) -> bool:
        """Whether the plan replaces the manifest."""
        return self.manifest.number > self.status.number


class ManifestRebuild:
    """Plans and applies a rebuild. Calls may raise StoreError, UnavailableError and UsageError."""

    def __init__(
        self, log: LogClient, backup: Source | None, progress: Callable[[str], None]
    ) -> None:
        self._log = log
        self._cluster = ClusterId(bytes.fromhex(log.cluster))
        self._backups = [] if backup is None else [backup]
        self._progress = progress
        self._archivers: list[Source] = []

    async def _status(self) -> ArchiveStatus:
        status = await self._log.archive.status(request_deadline(self._log))
        if not self._log.archive.archivers:
            raise UnavailableError(NO_ARCHIVER)
        return status

    async def plan(self, *, assumes_complete: bool = False) -> RebuildPlan:
        """Return the plan. This changes nothing.

        With `assumes_complete`, a manifest without a fingerprint is rebuilt without lost offsets.
        """
        while True:
            if (current := (status := await self._status()).manifest) is None:
                return RebuildPlan(status=status, manifest=Manifest())
            remotes = [RemoteFiles(self._log, e.address) for e in self._log.archive.archivers]
            lists = [await each.list_files() for each in remotes]
            self._archivers = [Source(r, e.sizes) for r, e in zip(remotes, lists, strict=True)]
            plan = await self._with_original(status, current, [each.manifest for each in lists])
            # If the worker has committed meanwhile, it may have deleted the files that are absent.
            if (await self._status()).manifest == current:
                return plan or await self._from_files(
                    status, current, assumes_complete=assumes_complete
                )
            if plan is not None and not (plan.original or plan.copied or plan.missing):
                return plan

    async def _with_original(
        self, status: ArchiveStatus, current: StoredFile, loaded: Iterable[bytes]
    ) -> RebuildPlan | None:
        intact = await _read_any(self._archivers, current)
        in_memory = next((e for e in loaded if xxh3_64_intdigest(e) == current.digest), None)
        if (data := intact or in_memory or await _read_any(self._backups, current)) is None:
            return None
        try:
            manifest, pages = await self._read_manifest(current, data)
        except BadFileError:
            return None
        absent = self._absent(manifest.files, manifest.erasures)
        needed = self._absent(file for file in manifest.files if not is_on_units(status, file))
        return RebuildPlan(
            status=status,
            manifest=manifest,
            original=b"" if intact and not pages else data,
            copied=pages + [file for file in absent if _has(self._backups, file)],
            missing=[file.name for file in needed if not _has(self._backups, file)],
        )

    async def _read_manifest(
        self, root: StoredFile, root_data: bytes
    ) -> tuple[Manifest, list[StoredFile]]:
        """Return a manifest, and the pages that only the backup has. May raise BadFileError."""
        absent = []

        async def read(file: StoredFile) -> bytes:
            if data := root_data if file == root else await _read_any(self._archivers, file):
                return data
            if (data := await _read_any(self._backups, file)) is None:
                raise BadFileError(file.name, "is missing or damaged")
            absent.append(file)
            return data

        return await read_manifest(root, read), absent

    def _absent(
        self, files: Iterable[DataFile], erasures: Iterable[StoredFile] = ()
    ) -> list[StoredFile]:
        stored = *(file.stored for file in files), *erasures
        return [file for file in stored if not _has(self._archivers, file)]

    async def _erasure_files(self, number_max: int) -> tuple[StoredFile, ...]:
        """Return the list of erasures that the intact files of all sources form."""
        sources = [*self._archivers, *self._backups]
        found = {
            StoredFile(name, source.sizes[name], digest_in(name))
            for source in sources
            for name in self._names(source, ERASURES, number_max)
        }
        return await without_replaced_files(found, self._read_erasure_file)

    async def _read_erasure_file(self, file: StoredFile) -> bytes:
        if (data := await _read_any([*self._archivers, *self._backups], file)) is None:
            raise UsageError(f"{file.name} is damaged. Restore it or move it away, and retry")
        return data

    async def _from_files(
        self, status: ArchiveStatus, current: StoredFile, *, assumes_complete: bool
    ) -> RebuildPlan:
        states, revision = await self._log.archive.states(request_deadline(self._log))
        base, fingerprint = await self._backup_manifest(status.number), Fingerprint.of(current)
        if starts := await self._partition_starts(current):
            base = replace(base, partition_starts=starts)
        base = replace(base, erasures=await self._erasure_files(status.number))
        has_deleted = bool(status.log_start) or any(state.start for state in states)
        view = ArchiveView(status, base, {state.stream: state for state in states}, revision)
        files, is_verified = await self._select(view, fingerprint)
        if assumes_complete and fingerprint is not None and not is_verified:
            raise UsageError(
                "the files cannot be assumed to be complete: they differ from those that the lost "
                "manifest listed"
            )
        is_whole = all(_has(self._backups, file) for file in self._absent(base.files))
        in_doubt = max(status.log_start, base.end if is_whole else Offset(0))
        if is_verified or assumes_complete:
            in_doubt = status.archived
        names = {
            name for each in self._archivers for name in self._names(each, DATA, status.number)
        }
        unlisted = sorted(names - {file.name for file in files})
        copied = self._absent(files, base.erasures)
        if is_verified and (root := await _read_any([*self._archivers, *self._backups], current)):
            # Only pages are lost, and they hold nothing but the list of files.
            fields = ManifestRoot.decode(current, root).fields
            manifest = replace(
                fields, number=status.number + 1, files=FileTree(files), erasures=base.erasures
            )
            return RebuildPlan(status=status, manifest=manifest, copied=copied, unlisted=unlisted)
        has_cutoffs = fingerprint is not None and fingerprint.has_cutoffs
        guarded = {e.id for e in await self._log.guarded.list_all(request_deadline(self._log))}
        revived = _revived(view, files, is_verified=is_verified, has_cutoffs=has_cutoffs)
        erased = () if is_verified else await self._maybe_erased(view, files, guarded)
        # The lost manifest of a cluster that withholds its layout had erasures to repeat itself.
        repeats = base.erasures and (not is_verified or self._log.connection.is_withheld)
        manifest = _next_manifest(view, files, guarded)
        return RebuildPlan(
            status=status,
            manifest=replace(manifest, repeats_after=0 if repeats else None),
            copied=copied,
            unlisted=unlisted,
            is_verified=is_verified,
            lost=_nonempty(in_doubt, status.trim_mark),
            recut=_nonempty(max(in_doubt, status.trim_mark), status.archived),
            has_lost_cutoffs=has_cutoffs,
            may_lack_starts=status.has_gateways and has_deleted and not starts,
            revived=sorted({*revived, *erased}),
        )

    async def _maybe_erased(
        self, view: ArchiveView, files: Sequence[DataFile], guarded: Iterable[StreamId]
    ) -> set[StreamId]:
        """Return the streams that may have records of unlisted erasures, or no longer exist.

        The list may be lost too, or begin after an upgrade. The cluster also forgets the start of a
        removed stream once no file has it (rule `erased-stays-erased`).
        """
        log, status = self._log, view.status
        erasures = await log.archive.erasures(request_deadline(log))
        existing = {*guarded, *await log.internals.backend.list_streams(request_deadline(log))}
        lists = read_erasure_files(view.manifest.erasures, self._read_erasure_file)
        tails = [each.tail async for rows in lists for each in rows]
        is_listed = len(tails) >= erasures.finished and max([0, *tails]) >= erasures.finished_until
        until = Offset(0) if is_listed else erasures.finished_until
        if until and status.has_gateways:
            # Rule `erasure-covers-copies`.
            until = status.trim_mark
        evicted = readable_streams(files, status.trim_mark, existing, view.start_of)
        return (
            readable_streams(files, until, existing, view.start_of)
            | (evicted & {each.key.stream for each in erasures.pending})
            | (evicted - existing)
        )

    async def _partition_starts(self, manifest: StoredFile) -> dict[PartitionKey, int]:
        """Return the content of a manifest's starts file; nothing if there is no intact one."""
        name = starts_name(manifest.name)
        for source in [each for each in self._archivers if each.sizes.get(name)]:
            with suppress(BadFileError):
                return decode_starts(manifest, await source.files.get(name, 0, source.sizes[name]))
        return {}

    def _names(self, source: Source, kind: str, number_max: int) -> dict[str, int]:
        """Return the names of a source's files of one kind, each with its manifest number."""
        numbers = ((n, number_in(n, self._cluster)) for n in source.sizes if n.endswith(kind))
        return {name: n for name, n in numbers if n is not None and n <= number_max}

    async def _backup_manifest(self, lost_number: int) -> Manifest:
        """Return the backup's newest intact manifest. Those of archivers may be uncommitted."""
        for backup in self._backups:
            for name in sorted(self._names(backup, MANIFEST, lost_number - 1), reverse=True):
                with suppress(BadFileError):
                    data = await backup.files.get(name, 0, backup.sizes[name])
                    file = StoredFile(name, len(data), xxh3_64_intdigest(data))
                    manifest, _ = await self._read_manifest(file, data)
                    fingerprint = Fingerprint.of(file)
                    if fingerprint is None or fingerprint.files == files_digest(manifest.files):
                        return manifest
        return Manifest()

    async def _select(
        self, view: ArchiveView, fingerprint: Fingerprint | None
    ) -> tuple[list[DataFile], bool]:
        """Return the files to list, and whether they match the fingerprint."""
        found = await self._candidates(view)

        def match(*trials: list[Candidate]) -> list[Candidate] | None:
            results = (matching(each, fingerprint.files) for each in trials if fingerprint)
            return next((each for each in results if each is not None), None)

        # An archiver that was down still has files that the others have deleted.
        own = ([c for c in found if each.has(c.file.stored)] for each in self._archivers)
        if (exact := match(found, *own)) is None:
            self._progress("comparing overlapping files")
            found = await without_replaced(found, {file.name for file in view.manifest.files})
            kept = [
                c
                for c in found
                if c.file.outline is None or view.needs(None, c.file, c.file.outline)
            ]
            exact = match(found, kept)
        return [each.file for each in (found if exact is None else exact)], exact is not None

    async def _candidates(self, view: ArchiveView) -> list[Candidate]:
        """Describe the archivers' data files, and those of the backup's manifest."""
        sources, number = [*self._archivers, *self._backups], view.status.number
        compacted = {stream for stream, state in view.states.items() if state.policy.compacts}
        numbers = {k: v for each in sources for k, v in self._names(each, DATA, number).items()}
        wanted = {file.name for file in view.manifest.files}
        names = sorted(numbers.keys() & wanted.union(*(each.sizes for each in self._archivers)))

        async def describe(name: str) -> Candidate:
            problems = []
            for source in [each for each in sources if name in each.sizes]:
                stored = StoredFile(name, source.sizes[name], digest_in(name))
                try:
                    file = await describe_file(source.files, stored, compacted)
                except BadFileError as error:
                    problems.append(error)
                else:
                    return Candidate(file, numbers[name], source.files)
            # A manifest without the file would have it deleted.
            raise UsageError(f"{problems[0]}. Restore that file or move it away, and try again")

        found: list[Candidate] = []
        for at in range(0, len(names), REQUESTS_IN_FLIGHT_MAX):
            self._progress(f"reading footers: {at:,} of {len(names):,}")
            reads = map(describe, names[at : at + REQUESTS_IN_FLIGHT_MAX])
            for result in await asyncio.gather(*reads, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                found.append(result)
        return [each for each in found if each.file.end <= view.status.archived]

    async def apply(self, plan: RebuildPlan) -> None:
        """Store the plan's files, and last the manifest. After a failure, plan again."""
        await self._status()
        target = RemoteFiles(self._log, self._log.archive.archivers[0].address)
        for done, file in enumerate(plan.copied):
            self._progress(f"copying files from the backup: {done:,} of {len(plan.copied):,}")
            if (data := await _read_any(self._backups, file)) is None:
                raise BadFileError(file.name, "is missing or damaged in the backup")
            await target.put(file, data)
        manifest, current = plan.manifest, plan.status.manifest
        if plan.lost is not None:
            new = await loss_file(*plan.lost, None)
            marker = new.named(self._cluster, manifest.number)
            await target.put(marker.stored, new.data)
            manifest = replace(manifest, files=FileTree([*manifest.files, marker]))
        if plan.recut is not None:
            unwritten = placeholder(self._cluster, manifest.number, plan.recut)
            manifest = replace(manifest, files=FileTree([*manifest.files, unwritten]))
        if current is not None and plan.is_new:
            await target.put(*manifest.stored(self._cluster), replaces=current.name)
        elif current is not None and plan.original:
            await target.put(current, plan.original)


def _nonempty(start: Offset, end: Offset) -> Range | None:
    return Range(start, end) if start < end else None


def _has(sources: Iterable[Source], file: StoredFile) -> bool:
    return any(source.has(file) for source in sources)


async def _read_any(sources: Iterable[Source], file: StoredFile) -> bytes | None:
    """Return a file's content; None if no source has an intact copy."""
    for source in [each for each in sources if each.has(file)]:
        with suppress(BadFileError):
            check_digest(file, data := await source.files.get(file.name, 0, file.size))
            return data
    return None


def _next_manifest(
    view: ArchiveView, files: Sequence[DataFile], guarded: Container[StreamId]
) -> Manifest:
    """Return a manifest that assumes the most that compaction can have removed.

    Readers that may have missed a tombstone then load their tables again, and conditions on the
    `guarded` streams that may have missed one fail.
    """
    status, compactions = view.status, dict(view.manifest.compactions)
    for stream, state in view.states.items():
        # An earlier policy may have compacted it.
        has_changed = state.version > 1
        if state.policy.compacts or stream in compactions or (has_changed and stream in guarded):
            mark = status.trim_mark
            compactions[stream] = CompactionProgress(Offset(0), mark, 0, mark, status.number)
        elif has_changed:
            compactions[stream] = CompactionProgress(passed=status.trim_mark)
    # After a trim of everything, a lower end makes the next cut store the starts of partitions.
    end = status.archived
    if status.log_start >= end:
        end = max([file.end for file in files], default=Offset(0))
    return replace(
        view.manifest,
        number=status.number + 1,
        end=end,
        files=FileTree(files),
        compactions=compactions,
        partition_ends={},
    )


def _revived(
    view: ArchiveView, files: Sequence[DataFile], *, is_verified: bool, has_cutoffs: bool
) -> list[StreamId]:
    """Return the streams of which the files may have records that the lost manifest had deleted."""
    at_risk = [
        stream
        for stream, state in sorted(view.states.items())
        if (not is_verified and (state.policy.compacts or stream in view.manifest.compactions))
        or (has_cutoffs and state.owner is PolicyOwner.TOPIC)
        or (has_cutoffs and state.owner is PolicyOwner.UNADOPTED and state.policy.size_bytes)
    ]
    return [s for s in at_risk if any(f.outline and f.outline.has(s) for f in files)]
