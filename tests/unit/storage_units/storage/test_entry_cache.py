"""Tests of eviction from the cache of recent entries."""

from __future__ import annotations

from types import ModuleType

from corfu.storage_units.storage.index import EntryName, StoredEntry
from corfu.types import Digest, EntryId, Offset

AT = Offset(7)


def stored(number: int, length: int = 600) -> StoredEntry:
    return StoredEntry(
        EntryName(EntryId(number.to_bytes(16, "big")), Digest(1), length), bytes(length)
    )


def test_replacement_entry_waits_for_its_own_commit(
    implementation: ModuleType,
) -> None:
    """Otherwise it could be read, or evicted, before it is on disk."""
    cache = implementation.EntryCache({}, cache_bytes_max=0, names_loaded_max=9)
    cache.put(AT, stored(1), 0, closed=True)
    cache.put(AT, stored(2), 1, closed=True)
    cache.committed(1)
    assert cache.pending(AT)
    assert cache.entry(AT) == stored(2)
    cache.committed(2)
    assert not cache.pending(AT)
    assert cache.entry(AT) is None
    assert cache.uncommitted_bytes == 0


def test_oldest_entries_are_evicted_once_committed(implementation: ModuleType) -> None:
    cache = implementation.EntryCache({}, cache_bytes_max=2000, names_loaded_max=9)
    for offset in range(3):
        cache.put(Offset(offset), stored(offset), offset, closed=False)
    assert [cache.length(offset) for offset in range(3)] == [600, 600, 600]
    cache.committed(1)
    assert [cache.length(offset) for offset in range(3)] == [None, 600, 600]
    assert cache.name(Offset(0)) == stored(0).name
