"""Finds the archive's current manifest without the sequencer, from the files that exist."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from xxhash import xxh3_64_intdigest

from corfu.archiver.files.data_file import decode_footer
from corfu.archiver.files.erasure_list import read_erasure_files
from corfu.archiver.files.manifest import (
    MANIFEST,
    DataFile,
    Manifest,
    check_digest,
    number_in,
    stored_file,
)
from corfu.archiver.files.manifest_loader import ManifestLoader
from corfu.archiver.stores.store import ArchiveStore, BadFileError
from corfu.messages import UNKNOWN_STREAM, Erasure, StoredFile
from corfu.types import ClusterId, StreamId

from .servers import RecoveryError


@dataclass(frozen=True)
class FoundArchive:
    """A manifest, and the stores with its files. `file` is None if nothing was archived yet.

    It `is_spread` if no single store has all the files that were found. `last_erasure` is the
    listed erasure with the highest tail.
    """

    stores: Sequence[ArchiveStore]
    file: StoredFile | None
    manifest: Manifest
    is_spread: bool = False
    last_erasure: Erasure | None = None

    @property
    def names(self) -> set[str]:
        """The names of the manifest, its pages and its data files."""
        own = () if self.file is None else (self.file.name,)
        return {
            *own,
            *(e.name for e in self.manifest.pages()),
            *(e.name for e in self.manifest.files),
        }

    async def streams_of(self, file: DataFile) -> set[StreamId]:
        """Return the streams that have records in a data file. Raises StoreError."""
        length, problems = file.stored.size - file.footer_at, []
        for store in self.stores:
            try:
                blocks = decode_footer(file, await store.get(file.name, file.footer_at, length))
                streams = {stream for block in blocks for stream in block.contents.streams}
                return streams - {UNKNOWN_STREAM}
            except BadFileError as error:
                problems.append(error)
        raise problems[0]


async def read_any_copy(stores: Sequence[ArchiveStore], file: StoredFile) -> bytes:
    """Return a file from the first store that has it intact. Raises StoreError."""
    problems = []
    for store in stores:
        try:
            check_digest(file, data := await store.get(file.name, 0, file.size))
        except BadFileError as error:
            problems.append(error)
        else:
            return data
    raise problems[0]


async def find_archive(
    stores: Sequence[ArchiveStore],
    cluster: ClusterId,
    suffices: Callable[[Manifest], bool] = lambda _: False,
    committed: int = 0,
) -> FoundArchive:
    """Return the archive in an object store, or in the folders of some archivers.

    The newest manifest may never have been committed. It is valid all the same, because it was
    made from the last committed one and from closed offsets. But it may lack its second copy (rule
    `stored-before-named`), so its predecessor is preferred if that has one, and `suffices`. Still
    older ones may have erased records, and are used only if each later one lacks a file.
    A manifest after number `committed` is also ignored if its commit may have been refused.

    Raises:
        RecoveryError: There are manifests, but none can be used.
        StoreError: A store has failed.
    """
    listings = [await store.sizes(cluster.hex()) for store in stores]
    names = {name for listing in listings for name in listing if number_in(name, cluster)}
    found, problems, loader = [], [], ManifestLoader()
    for name in sorted((name for name in names if name.endswith(MANIFEST)), reverse=True):
        for store, listing in zip(stores, listings, strict=True):
            try:
                if name in listing:
                    data = await store.get(name, 0, listing[name])
                    found.append(await _verified(stores, loader, name, data, cluster))
                    break
            except BadFileError as error:
                problems.append(error)
    if problems and not found:
        raise RecoveryError(f"{problems[0]}: give the folders of all archivers, with --archive")
    # A manifest is written only after the commit of its predecessor.
    number_min = found[0].manifest.number - 1 if found else 0
    found = [
        each
        for each in found
        if each.manifest.number <= committed
        or not any(_may_be_refused(each, previous, listings) for previous in found)
    ]
    empty = FoundArchive(stores, None, Manifest())
    copies = Counter(name for listing in listings for name in listing)
    copied = [
        each
        for each in (*found, empty)
        if each.manifest.number >= number_min
        and suffices(each.manifest)
        and all(copies[name] >= min(2, len(stores)) for name in each.names)
    ]
    complete = [each for each in found if names >= each.names]
    chosen = (copied or complete or found or [empty])[0]
    stored = chosen.names & names
    is_spread = bool(stored) and not any(each.keys() >= stored for each in listings)
    return replace(chosen, is_spread=is_spread, last_erasure=await _last_erasure(chosen))


async def _last_erasure(archive: FoundArchive) -> Erasure | None:
    """Return the erasure with the highest tail. The repair keeps going without a lost file."""
    last: list[Erasure] = []
    for file in archive.manifest.erasures:
        with suppress(BadFileError):
            async for rows in read_erasure_files([file], partial(read_any_copy, archive.stores)):
                last = [max([*last, *rows], key=lambda each: each.tail)]
    return next(iter(last), None)


def _may_be_refused(
    new: FoundArchive, previous: FoundArchive, listings: Sequence[Mapping[str, int]]
) -> bool:
    """Return True if `new` only rewrites `previous`, whose files no archiver has deleted since.

    It may then remove records by a policy that changed before its commit (rule `commit-compares`).
    Ignoring it loses nothing, because the worker repeats the step if the policies still allow it.
    """
    after, before = new.manifest, previous.manifest
    holders = [each for each in listings if new.file is not None and new.file.name in each]
    return (
        (after.number, after.end) == (before.number + 1, before.end)
        and (after.files, after.partition_cutoffs) != (before.files, before.partition_cutoffs)
        # Every archiver has the manifest, and deletes it before its share of the data files.
        and all(previous.file is not None and previous.file.name in each for each in holders)
        and all(any(name in listing for listing in listings) for name in previous.names)
    )


async def _verified(
    stores: Sequence[ArchiveStore],
    loader: ManifestLoader,
    name: str,
    data: bytes,
    cluster: ClusterId,
) -> FoundArchive:
    """Decode a manifest, whose name is the only record of its digest. Raises BadFileError."""
    file = StoredFile(name, len(data), xxh3_64_intdigest(data))

    async def read(each: StoredFile) -> bytes:
        if each == file:
            return data
        if number_in(each.name, cluster) is None:
            raise BadFileError(name, "is damaged: it names a file of no archive")
        return await read_any_copy(stores, each)

    manifest = await loader.load(file, read)
    # Earlier versions named a manifest by its digest alone.
    if file not in (
        manifest.stored(cluster)[0],
        stored_file(cluster, manifest.number, MANIFEST, data),
    ):
        raise BadFileError(name, "is damaged: it fails its digest")
    return FoundArchive(stores, file, manifest)


def unexplained_trim(trim_mark: int) -> RecoveryError:
    """Return the refusal to go on while dropped offsets may be in an archive that was not given."""
    return RecoveryError(
        f"the units have dropped the offsets below {trim_mark:,}: add --archive with the archive's "
        "URL or an archiver's folder. If there is no archive, add --trimmed"
    )
