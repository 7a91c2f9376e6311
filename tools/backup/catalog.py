"""The contents of a whole backup, and the verification of its files."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from itertools import pairwise

from corfu.archiver.stores.store import ArchiveStore
from corfu.messages import StoredFile
from corfu.types import ClusterId

from .coverage import Coverage
from .files import PREFIX, BackupFileError, EntryFile, Index, is_listed_kind, read_checked
from .index_reader import IndexReader
from .listing import Listing, NameSet, index_names, list_backup, relist_newest_series
from .points import Points

Progress = Callable[[str], object]
"""Shows one line about the work in progress."""


class Catalog:
    """The contents of a backup.

    Attributes:
        listing: The listing of the store.
        problems: The indexes and lists that could not be read.
        missing: The names of the listed files that the store lacks, or has with another size.
    """

    def __init__(self, listing: Listing) -> None:
        self.listing = listing
        self.problems: list[BackupFileError] = []
        self.missing: set[str] = set()
        self._points = Points()
        self._coverage = Coverage(())

    @property
    def cluster(self) -> ClusterId:
        """The cluster that was backed up. There must be an index."""
        return index_names(self.listing.named)[-1][-1].cluster

    def points(self) -> Points:
        """Return the restore points, oldest first."""
        return self._points

    def coverage(self) -> Coverage:
        """Return the listed entries. Missing files stay, to be reported, unless replaced."""
        return self._coverage

    async def load(self, store: ArchiveStore, progress: Progress) -> None:
        """Read the indexes in the listing."""
        await relist_newest_series(store, self.listing)
        reader = IndexReader(store, self.listing)
        absent: dict[EntryFile, None] = {}
        async for index in reader.newest_first():
            progress(f"reading the backup: {len(self._points):,} restore points")
            if index.series >= reader.names[-1][0].series - 1:
                await self._add_new_files(store, index)
            self._points.prepend(index.points)
            self.missing.update(file.name for file in index.files() if not self.listing.has(file))
            for file in index.entries:
                if file.stored.name in self.missing:
                    absent[file] = None
                else:
                    self._coverage.add(file)
        for file in absent:
            self._coverage.add(file)
        self.problems = reader.problems

    async def _add_new_files(self, store: ArchiveStore, index: Index) -> None:
        """Add the files that a running backup has written after the listing passed their names."""
        for file in index.files():
            if not self.listing.has(file):
                # The caller reports the others as missing.
                with suppress(BackupFileError):
                    await read_checked(store, file)
                    self.listing.add(file.name, file.size)


async def read_catalog(store: ArchiveStore, progress: Progress = lambda _: None) -> Catalog:
    """Read all indexes of a backup."""
    while True:
        catalog = Catalog(await list_backup(store))
        await catalog.load(store, progress)
        if not await _were_deleted(store, {p.name for p in catalog.problems} - catalog.missing):
            return catalog


async def _were_deleted(store: ArchiveStore, names: set[str]) -> bool:
    """Return True if a running backup has deleted any of these files since their listing."""
    if not names:
        return False
    return len(await store.sizes(PREFIX, where=lambda name, _: name in names)) < len(names)


async def verify(
    store: ArchiveStore, catalog: Catalog, on_file: Callable[[StoredFile], object]
) -> list[BackupFileError]:
    """Read every file of a backup. Return a problem for each that is missing or damaged."""
    unreadable: dict[str, BackupFileError] = {}
    done = NameSet()
    async for file in _listed_files(store):
        if done.add(file.name):
            on_file(file)
            try:
                await read_checked(store, file)
            except BackupFileError as error:
                unreadable[file.name] = error
    problems = {each.name: each for each in (*catalog.problems, *_missing_indexes(catalog))}
    if unreadable:
        # A running backup may have deleted expired files meanwhile.
        async for file in _listed_files(store):
            if file.name in unreadable:
                problems[file.name] = unreadable[file.name]
    return list(problems.values())


async def _listed_files(store: ArchiveStore) -> AsyncGenerator[StoredFile, None]:
    """Yield each file that the current indexes list, at least once."""
    while True:
        listing = Listing(await store.sizes(PREFIX, where=lambda n, _: not is_listed_kind(n)))
        await relist_newest_series(store, listing)
        reader = IndexReader(store, listing)
        async for index in reader.newest_first():
            for file in index.files():
                yield file
        if not await _were_deleted(store, {p.name for p in reader.problems} & listing.named.keys()):
            return


def _missing_indexes(catalog: Catalog) -> list[BackupFileError]:
    return [
        BackupFileError(f"{PREFIX}{before.cluster.hex()}-{series:08}-*.index", "is missing")
        for (before, *_), (after, *_) in pairwise(index_names(catalog.listing.named))
        for series in range(before.series + 1, after.series)
    ]
