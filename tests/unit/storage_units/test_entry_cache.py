"""Tests of eviction from the cache of recent entries."""

from __future__ import annotations

from types import ModuleType

from corfu.storage_units.index import EntryName, StoredEntry
from corfu.types import Digest, EntryId, Offset

AT = Offset(7)


def held(number: int, length: int = 600) -> StoredEntry:
    return StoredEntry(
        EntryName(EntryId(number.to_bytes(16, "big")), Digest(1), length), bytes(length)
    )


def test_entry_that_takes_the_place_of_another_waits_for_its_own_commit(
    implementation: ModuleType,
) -> None:
    """Otherwise it could be read, or evicted, before it is on disk."""
    memory = implementation.Memory({}, cache_bytes_max=0, names_loaded_max=9)
    memory.put(AT, held(1), 0, closed=True)
    memory.put(AT, held(2), 1, closed=True)
    memory.committed(1)
    assert memory.pending(AT)
    assert memory.entry(AT) == held(2)
    memory.committed(2)
    assert not memory.pending(AT)
    assert memory.entry(AT) is None
    assert memory.uncommitted_bytes == 0


def test_oldest_entries_give_way_once_they_are_committed(implementation: ModuleType) -> None:
    memory = implementation.Memory({}, cache_bytes_max=2000, names_loaded_max=9)
    for offset in range(3):
        memory.put(Offset(offset), held(offset), offset, closed=False)
    assert [memory.length(offset) for offset in range(3)] == [600, 600, 600]
    memory.committed(1)
    assert [memory.length(offset) for offset in range(3)] == [None, 600, 600]
    assert memory.name(Offset(0)) == held(0).name
