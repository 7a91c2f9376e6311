"""The cache of recent entries: the Rust and Python implementations agree after any calls."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from corfu.storage_units.storage.entry_cache import EntryCache
from corfu.storage_units.storage.index import EntryName, StoredEntry
from corfu.types import Digest, EntryId, Offset

OFFSETS = st.integers(0, 30).map(Offset)


@st.composite
def entries(draw: st.DrawFn) -> StoredEntry:
    entry = bytes(draw(st.integers(0, 900)))
    entry_id = EntryId(draw(st.integers(1, 9)).to_bytes(16, "big"))
    return StoredEntry(
        EntryName(entry_id, Digest(draw(st.integers(0, 2**64 - 1))), len(entry)), entry
    )


NAMES = entries().map(lambda held: held.name)
CALLS = st.one_of(
    st.tuples(st.just("put"), st.tuples(OFFSETS, entries(), st.booleans())),
    st.tuples(st.just("committed"), st.just(())),
    st.tuples(st.just("resize"), st.tuples(st.sampled_from([0, 1500, 5000]))),
    st.tuples(st.just("remember"), st.tuples(OFFSETS, NAMES)),
    st.tuples(st.just("forget_name"), st.tuples(OFFSETS)),
    st.tuples(st.just("closed"), st.tuples(st.integers(0, 12).map(Offset))),
)


@given(
    names=st.dictionaries(OFFSETS, NAMES, max_size=5),
    calls=st.lists(CALLS, max_size=60),
    room=st.sampled_from([0, 1500, 5000]),
)
def test_recent_entries_are_the_same_in_both(
    fast_path: ModuleType,
    names: dict[Offset, EntryName],
    calls: list[tuple[str, tuple[Any, ...]]],
    room: int,
) -> None:
    one = EntryCache(dict(names), cache_bytes_max=room, names_loaded_max=3)
    other = fast_path.EntryCache(names, cache_bytes_max=room, names_loaded_max=3)
    commit = closed_until = 0
    for name, arguments in calls:
        for memory in (one, other):
            match name, arguments:
                case "put", (offset, held, closed):
                    memory.put(offset, held, commit, closed=closed)
                case "committed", _:
                    memory.committed(commit + 1)
                case "closed", (more,):
                    memory.closed(Offset(closed_until), Offset(closed_until + more))
                case _:
                    getattr(memory, name)(*arguments)
            if memory is other:
                commit += name == "committed"
                closed_until += arguments[0] if name == "closed" else 0
        assert found(one) == found(other)


def found(memory: Any) -> list[object]:
    """Return the cache's contents, after checking their classes."""
    held = [memory.entry(Offset(offset)) for offset in range(31)]
    names = [memory.name(Offset(offset)) for offset in range(31)]
    assert all(type(each) is StoredEntry for each in held if each)
    assert all(type(each) is EntryName for each in names if each)
    others = [
        (memory.length(Offset(offset)), memory.pending(Offset(offset))) for offset in range(31)
    ]
    return [memory.uncommitted_bytes, held, names, others]
