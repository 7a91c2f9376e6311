"""Finds the newest series of a backup, if possible without listing the whole store.

Each series has an empty *marker* file, and the markers sort after all other files. A marker is only
a hint: older versions write none, so the listing of the indexes has to confirm it.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing
from typing import NamedTuple

from corfu.archiver.stores.store import ArchiveStore
from corfu.types import ClusterId

from .files import PREFIX, BackupFileError, Index, RestorePoint
from .index_reader import IndexReader
from .listing import Listing, index_names, list_indexes

MARKER_PREFIX = PREFIX + "series-"


class NewestSeries(NamedTuple):
    """The state from which a writer continues.

    Attributes:
        listing: The files that need not be written again.
        newest: The newest intact index, with its lists expanded.
        last: The newest restore point, which may belong to an earlier series.
        problems: The indexes and lists that could not be read.
    """

    listing: Listing
    newest: Index | None
    last: RestorePoint | None
    problems: Sequence[BackupFileError] = ()


async def read_newest_series(store: ArchiveStore, listing: Listing) -> NewestSeries:
    """Read the indexes in a listing back to the newest point. Damaged lists leave the listing."""
    reader = IndexReader(store, listing)
    newest: Index | None = None
    last = None
    async with aclosing(reader.newest_first()) as indexes:
        async for index in indexes:
            newest = newest or index
            if index.points:
                last = index.points[-1]
                break
    for file in reader.bad_lists:
        listing.discard(file.name, file.size)
    return NewestSeries(listing, newest, last, reader.problems)


def marker_name(series: int) -> str:
    """Return the name of a series' marker."""
    return f"{MARKER_PREFIX}{series:08}"


async def read_marked_series(store: ArchiveStore, cluster: ClusterId) -> NewestSeries | None:
    """Return the newest series, assuming that its files exist; None if it needs a full listing."""
    markers = await store.sizes(MARKER_PREFIX)
    digits = max(markers, default="").removeprefix(MARKER_PREFIX)
    if not digits.isdecimal():
        return None
    series = int(digits)
    sizes = await list_indexes(store, cluster, (series, series + 1))
    if [names[0].series for names in index_names(sizes)] != [series]:
        return None
    _, index, last, problems = await read_newest_series(store, Listing(sizes))
    if problems or index is None or last is None:
        return None
    return NewestSeries(Listing(markers | sizes, index.files()), index, last)
