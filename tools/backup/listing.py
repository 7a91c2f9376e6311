"""Finds the newest series of a backup without listing the whole store.

Each series has an empty *marker* file, and the markers sort after all other files. A marker is only
a hint: older versions write none, so the listing of the indexes has to confirm it.
"""

from __future__ import annotations

from collections.abc import Iterable

from corfu.archiver.store import ArchiveStore
from corfu.types import ClusterId

from .catalog import Catalog, index_names, read_indexes
from .files import PREFIX

MARKER_PREFIX = PREFIX + "series-"


def marker_name(series: int) -> str:
    """Return the name of a series' marker."""
    return f"{MARKER_PREFIX}{series:08}"


async def list_indexes(
    store: ArchiveStore, cluster: ClusterId, series: Iterable[int]
) -> dict[str, int]:
    """Return the sizes of the indexes of some series."""
    sizes: dict[str, int] = {}
    for number in series:
        sizes |= await store.sizes(f"{PREFIX}{cluster.hex()}-{number:08}-")
    return sizes


async def read_marked_series(store: ArchiveStore, cluster: ClusterId) -> Catalog | None:
    """Return the newest series, assuming that its files exist; None if it needs a full listing."""
    markers = await store.sizes(MARKER_PREFIX)
    digits = max(markers, default="").removeprefix(MARKER_PREFIX)
    if not digits.isdecimal():
        return None
    series = int(digits)
    sizes = await list_indexes(store, cluster, (series, series + 1))
    if [names[0].series for names in index_names(sizes)] != [series]:
        return None
    catalog = await read_indexes(store, sizes, only_newest=True)
    if catalog.problems or not catalog.points():
        return None
    listed = {name: file.size for name, file in catalog.files().items()}
    return Catalog(markers | sizes | listed, catalog.indexes, [])
