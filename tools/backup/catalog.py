"""Reads the indexes of a backup, and verifies the files that they list."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import groupby, pairwise

from corfu.archiver.store import ArchiveStore
from corfu.display import size_text
from corfu.errors import UsageError
from corfu.messages import StoredFile
from corfu.types import ClusterId

from .coverage import Coverage
from .files import PREFIX, BackupFileError, Index, IndexName, RestorePoint, read_checked, read_index

Progress = Callable[[str], object]
"""Shows one line about the work in progress."""


@dataclass(frozen=True)
class Catalog:
    """The contents of a backup.

    Attributes:
        sizes: The listing of the store.
        indexes: The newest intact index of each series, oldest series first.
        problems: The indexes that could not be read.
    """

    sizes: Mapping[str, int]
    indexes: list[Index]
    problems: list[BackupFileError]

    @property
    def cluster(self) -> ClusterId:
        """The cluster that was backed up. There must be an index."""
        return self.indexes[-1].cluster

    def points(self) -> list[RestorePoint]:
        """Return the restore points, oldest first."""
        return [point for index in self.indexes for point in index.points]

    def files(self) -> dict[str, StoredFile]:
        """Return the files that the indexes list, by name."""
        return {file.name: file for index in self.indexes for file in index.files()}

    def has(self, file: StoredFile) -> bool:
        """Return True if the store lists a file with its size."""
        return self.sizes.get(file.name) == file.size

    def coverage(self) -> Coverage:
        """Return the listed entries. Missing files stay, to be reported, unless replaced."""
        files = {file for index in self.indexes for file in index.entries}
        present = Coverage(file for file in files if self.has(file.stored))
        return Coverage(
            file for file in files if self.has(file.stored) or present.reach(file.start) < file.end
        )


def index_names(sizes: Mapping[str, int]) -> list[list[IndexName]]:
    """Return the indexes in a listing by series, both in ascending order.

    Raises:
        UsageError: They belong to several clusters.
    """
    names = sorted(filter(None, map(IndexName.parse, sizes)))
    if len(clusters := sorted({name.cluster.hex() for name in names})) > 1:
        raise UsageError(
            f"the backups of the clusters {' and '.join(clusters)} are in one place: "
            "move each cluster's files to a folder or prefix of its own"
        )
    return [list(series) for _, series in groupby(names, lambda name: name.series)]


async def read_catalog(store: ArchiveStore, *, only_newest: bool = False) -> Catalog:
    """Read the indexes; with `only_newest`, just those since the newest restore point."""
    sizes = await store.sizes(PREFIX)
    while True:
        catalog = await read_indexes(store, sizes, only_newest=only_newest)
        if not catalog.problems:
            return catalog
        # A running backup may have replaced an index since the listing.
        sizes = await store.sizes(PREFIX)
        if all(problem.name in sizes for problem in catalog.problems):
            return catalog


async def read_indexes(
    store: ArchiveStore, sizes: Mapping[str, int], *, only_newest: bool
) -> Catalog:
    """Read the indexes in a listing; see `read_catalog`."""
    indexes: list[Index] = []
    problems = []
    for series in reversed(index_names(sizes)):
        intact: list[Index] = []
        for name in reversed(series):
            if intact and name.version < intact[0].version:
                break
            try:
                intact.append(await read_index(store, name, sizes[name.name]))
            except BackupFileError as error:
                problems.append(error)
        if intact:
            # A failed write may take effect after the next attempt has used the same version.
            indexes.insert(0, max(intact, key=_progress_of))
        if only_newest and indexes and indexes[0].points:
            break
    return Catalog(sizes, indexes, problems)


def _progress_of(index: Index) -> list[tuple[int, int, int]]:
    return [(point.end, point.cluster_ms or 0, point.time_ms) for point in index.points]


async def verify(
    store: ArchiveStore, catalog: Catalog, progress: Progress
) -> list[BackupFileError]:
    """Read every file of a backup. Return a problem for each that is missing or damaged."""
    files, problems, done = catalog.files().values(), [], 0
    total = size_text(sum(file.size for file in files))
    for file in files:
        progress(f"verifying: {size_text(done)} of {total}")
        try:
            await read_checked(store, file)
        except BackupFileError as error:
            problems.append(error)
        done += file.size
    if problems:
        # A running backup may have deleted expired files meanwhile.
        listed = (await read_catalog(store)).files()
        problems = [problem for problem in problems if problem.name in listed]
    return [*catalog.problems, *_missing_indexes(catalog), *problems]


def _missing_indexes(catalog: Catalog) -> list[BackupFileError]:
    return [
        BackupFileError(f"{PREFIX}{before.cluster.hex()}-{series:08}-*.index", "is missing")
        for (before, *_), (after, *_) in pairwise(index_names(catalog.sizes))
        for series in range(before.series + 1, after.series)
    ]
