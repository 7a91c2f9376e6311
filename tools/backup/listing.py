"""The listing of a backup's store, in about 10 bytes of memory for each file."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby

from xxhash import xxh3_128_digest

from corfu.archiver.stores.store import ArchiveStore
from corfu.errors import UsageError
from corfu.messages import StoredFile
from corfu.types import ClusterId

from .files import PREFIX, IndexName, is_listed_kind

_KEY_BYTES = 8
_BUCKETS = 1 << 14


class NameSet:
    """A set of strings that stores only 78 bits of a hash of each."""

    def __init__(self) -> None:
        self._buckets: dict[int, bytes] = {}

    @staticmethod
    def _hash(name: str) -> tuple[int, bytes]:
        digest = xxh3_128_digest(name.encode(errors="surrogateescape"))
        return int.from_bytes(digest[_KEY_BYTES:]) % _BUCKETS, digest[:_KEY_BYTES]

    def __contains__(self, name: str) -> bool:
        number, key = self._hash(name)
        return key in self._buckets.get(number, b"")

    def add(self, name: str) -> bool:
        """Add a name. Return False if the set had it already."""
        number, key = self._hash(name)
        if key in (bucket := self._buckets.get(number, b"")):
            return False
        self._buckets[number] = bucket + key
        return True

    def discard(self, name: str) -> bool:
        """Remove a name. Return False if the set did not have it."""
        number, key = self._hash(name)
        if key not in (bucket := self._buckets.get(number, b"")):
            return False
        self._buckets[number] = bucket.replace(key, b"")
        return True


class Listing:
    """Files that a store is known to have.

    Attributes:
        named: The size of each file that no index could list, such as indexes and markers.
        count: The number of all files.
        size: Their total size.
    """

    def __init__(self, sizes: Mapping[str, int], files: Iterable[StoredFile] = ()) -> None:
        self.named: dict[str, int] = {}
        self.count = 0
        self.size = 0
        self._files = NameSet()
        for name, size in sizes.items():
            self.add(name, size)
        for file in files:
            self.add(file.name, file.size)

    def has(self, file: StoredFile) -> bool:
        """Return True if the store has a file with this name and size."""
        return self.has_name(file.name, file.size)

    def has_name(self, name: str, size: int) -> bool:
        """Like `has`, for a file whose digest is unknown."""
        return f"{name} {size}" in self._files

    def add(self, name: str, size: int) -> None:
        """Record that the store has a file."""
        if self._files.add(f"{name} {size}"):
            self.count += 1
            self.size += size
            if not is_listed_kind(name):
                self.named[name] = size

    def discard(self, name: str, size: int) -> None:
        """Record that a file is deleted, or must be written again."""
        if self._files.discard(f"{name} {size}"):
            self.count -= 1
            self.size -= size
            self.named.pop(name, None)


async def list_backup(store: ArchiveStore) -> Listing:
    """List all files of the backup in a store."""
    listing = Listing({})

    def record(name: str, size: int) -> bool:
        listing.add(name, size)
        return False

    await store.sizes(PREFIX, where=record)
    return listing


async def list_indexes(
    store: ArchiveStore, cluster: ClusterId, series: Iterable[int]
) -> dict[str, int]:
    """Return the sizes of the indexes of some series."""
    sizes: dict[str, int] = {}
    for number in series:
        sizes |= await store.sizes(f"{PREFIX}{cluster.hex()}-{number:08}-")
    return sizes


async def relist_newest_series(store: ArchiveStore, listing: Listing) -> None:
    """Update the newest series' indexes, which a running backup replaces during a long listing."""
    for names in index_names(listing.named)[-1:]:
        current = await list_indexes(store, names[0].cluster, [names[0].series])
        for each in names:
            listing.discard(each.name, listing.named[each.name])
        for name, size in current.items():
            listing.add(name, size)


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
