"""Deletes the files of a backup that are no longer needed, and merges small entry files."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain

from corfu.archiver.store import ArchiveStore
from corfu.types import ClusterId

from .catalog import index_names, read_catalog
from .clock import ages_ms
from .files import PREFIX, BackupFileError, EntryFile, encode_entries, is_listed_kind, read_entries
from .listing import MARKER_PREFIX


def replaced_files(sizes: Mapping[str, int]) -> list[str]:
    """Return the replaced markers and indexes. One earlier version stays, in case of damage."""
    markers = sorted(name for name in sizes if name.startswith(MARKER_PREFIX))
    return markers[:-1] + [
        name.name
        for series in index_names(sizes)
        for name in series
        if name.version < series[-1].version - 1
    ]


async def delete_expired(store: ArchiveStore, keep_s: int | None) -> None:
    """Delete the series that no restore within `keep_s` can need, and unlisted files."""
    catalog = await read_catalog(store)
    series = [index.series for index in catalog.indexes for _ in index.points]
    ages = zip(series, ages_ms(catalog.points()), strict=True)
    old = [each for each, age_ms in ages if keep_s is not None and age_ms >= 1000 * keep_s]
    first = max(old, default=0)
    # The indexes go first, so that none ever lists a deleted file.
    for name in chain.from_iterable(index_names(catalog.sizes)):
        if name.series < first:
            await store.delete(name.name)
    if catalog.problems:
        # Nobody knows which files a damaged index lists.
        return
    kept = [index for index in catalog.indexes if index.series >= first]
    listed = {file.name for index in kept for file in index.files()}
    own = PREFIX + catalog.cluster.hex()
    for unlisted in sorted(catalog.sizes.keys() - listed):
        if unlisted.startswith(own) and is_listed_kind(unlisted):
            await store.delete(unlisted)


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
