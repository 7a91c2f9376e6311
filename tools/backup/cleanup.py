"""Deletes the files of a backup that are no longer needed, and merges small entry files."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import aclosing
from itertools import chain

from corfu.archiver.stores.store import ArchiveStore
from corfu.types import ClusterId

from .clock import elapsed_ms
from .files import (
    PREFIX,
    BackupFileError,
    EntryFile,
    RestorePoint,
    encode_entries,
    is_listed_kind,
    read_entries,
)
from .index_reader import IndexReader
from .listing import Listing, NameSet, index_names
from .newest_series import MARKER_PREFIX

_READS_PER_SERIES = 200
"""On average, pruning reads at most this many indexes for each new series."""
_DELETIONS_MAX = 200_000
"""The number of unlisted files that one listing collects."""


def replaced_files(sizes: Mapping[str, int]) -> list[str]:
    """Return the replaced markers and indexes. One earlier version stays, in case of damage."""
    markers = sorted(name for name in sizes if name.startswith(MARKER_PREFIX))
    return markers[:-1] + [
        name.name
        for series in index_names(sizes)
        for name in series
        if name.version < series[-1].version - 1
    ]


def pruning_interval(series_count: int) -> int:
    """Return after how many new series a backup of this size is pruned. That reads every index."""
    return 1 << (series_count // _READS_PER_SERIES).bit_length()


async def is_pruning_due(
    store: ArchiveStore, listing: Listing, keep_s: int | None, now_ms: int
) -> bool:
    """Return True once in each interval, or if more has expired, as after `keep_s` was lowered."""
    reader = IndexReader(store, listing)
    interval = pruning_interval(len(reader.names))
    if reader.names[-1][0].series % interval == 0:
        return True
    if keep_s is None:
        return False
    index, _ = await reader.read_series(reader.names[interval])
    return index is None or all(now_ms - p.time_ms >= 1000 * keep_s for p in index.points)


async def delete_expired(store: ArchiveStore, listing: Listing, keep_s: int | None) -> None:
    """Delete the series that no restore within `keep_s` can need, and unlisted files."""
    reader = IndexReader(store, listing)
    first, needed = await _needed_files(reader, keep_s)
    # The indexes go first, so that none ever lists a deleted file.
    for name in chain.from_iterable(reader.names):
        if name.series < first:
            await store.delete(name.name)
    if reader.problems:
        # Nobody knows which files a damaged index lists.
        return
    own = PREFIX + reader.names[-1][0].cluster.hex()
    unlisted: set[str] = set()

    def collect(name: str, size: int) -> bool:
        # A file that is newer than the listing may belong to an index that is newer, too.
        is_unlisted = name not in needed and is_listed_kind(name) and listing.has_name(name, size)
        if is_unlisted and len(unlisted) < _DELETIONS_MAX:
            unlisted.add(name)
        return False

    while True:
        await store.sizes(own, where=collect)
        for each in sorted(unlisted):
            await store.delete(each)
        if len(unlisted) < _DELETIONS_MAX:
            return
        unlisted.clear()


async def _needed_files(reader: IndexReader, keep_s: int | None) -> tuple[int, NameSet]:
    """Return the first series to keep, and the files that it and the later ones list."""
    needed = NameSet()
    age_ms = 0
    later: RestorePoint | None = None
    async with aclosing(reader.newest_first()) as indexes:
        async for index in indexes:
            for file in index.files():
                needed.add(file.name)
            for point in reversed(index.points):
                age_ms += elapsed_ms(point, later or point)
                later = point
                if keep_s is not None and age_ms >= 1000 * keep_s:
                    return index.series, needed
    return 0, needed


async def merge_small(
    store: ArchiveStore,
    cluster: ClusterId,
    files: Sequence[EntryFile],
    limits: tuple[int, int],
    warn: Callable[[str], None],
) -> list[EntryFile]:
    """Return files with the same entries, after merging small neighbours if there are too many.

    `limits` are the size of a full file, and the number of small files that is tolerated.
    """
    file_bytes, count_max = limits
    small = sorted((f for f in files if 4 * f.stored.size < file_bytes), key=lambda f: f.start)
    if len(small) <= count_max:
        return list(files)
    merged = [file for file in files if 4 * file.stored.size >= file_bytes]
    for run in _adjacent_runs(small, file_bytes):
        if len(run) == 1:
            merged += run
            continue
        try:
            rows = [await read_entries(store, file) for file in run]
        except BackupFileError as error:
            warn(f"{error}: run corfu backup verify")
            merged += run
            continue
        stored, data = encode_entries(cluster, run[0].start, chain.from_iterable(rows))
        await store.put(stored.name, data)
        large = tuple(each for file in run for each in file.large)
        lost = tuple(each for file in run for each in file.lost)
        merged.append(EntryFile(stored, run[0].start, run[-1].end, large, lost))
    return merged


def _adjacent_runs(files: Sequence[EntryFile], bytes_max: int) -> Iterator[list[EntryFile]]:
    run: list[EntryFile] = []
    size = 0
    for file in files:
        if run and (run[-1].end != file.start or size + file.stored.size > bytes_max):
            yield run
            run, size = [], 0
        run.append(file)
        size += file.stored.size
    yield run
