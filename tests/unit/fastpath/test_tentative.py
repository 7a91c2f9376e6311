"""Tentative entries: the Rust and Python implementations agree after any calls."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from corfu.storage_units.storage.index import EntryName
from corfu.storage_units.storage.tentative import ConfirmTo, TentativeEntries, TentativeEntry
from corfu.types import Address, Digest, EntryId, Epoch, Incarnation, Offset, RequestId

OFFSETS = st.integers(0, 30).map(Offset)
SERIALS = st.integers(1, 4)
ADDRESSES = st.builds(
    Address, st.sampled_from(["10.0.0.1", "10.0.0.2", "2001:db8::5"]), st.integers(0, 65535)
)
IDS = st.binary(min_size=16, max_size=16)
WAITERS = st.builds(
    ConfirmTo,
    st.builds(RequestId, IDS.map(Incarnation), st.integers(0, 2**64 - 1)),
    ADDRESSES,
    st.none() | ADDRESSES,
)
ENTRIES = st.builds(
    TentativeEntry,
    st.builds(
        EntryName, IDS.map(EntryId), st.integers(0, 2**64 - 1).map(Digest), st.integers(0, 9)
    ),
    st.integers(0, 9).map(Epoch),
    SERIALS,
    st.integers(-1, 9),
    st.none() | WAITERS,
    st.booleans(),
)
CALLS = st.one_of(
    st.tuples(st.just("add"), st.tuples(OFFSETS, ENTRIES)),
    st.tuples(st.just("wait"), st.tuples(OFFSETS, WAITERS)),
    st.tuples(st.sampled_from(["drop", "confirm", "get"]), st.tuples(OFFSETS)),
    st.tuples(st.just("in_range"), st.tuples(OFFSETS, OFFSETS)),
    st.tuples(st.just("take_confirmed"), st.tuples(st.integers(1, 3))),
    st.tuples(st.just("end_waiting"), st.just(())),
)


@given(recovered=st.dictionaries(OFFSETS, ENTRIES, max_size=9), calls=st.lists(CALLS, max_size=40))
def test_tentative_entries_are_the_same_in_both(
    fast_path: ModuleType,
    recovered: dict[Offset, TentativeEntry],
    calls: list[tuple[str, tuple[Any, ...]]],
) -> None:
    other = fast_path.TentativeEntries(recovered)
    one = TentativeEntries(recovered)
    for name, arguments in calls:
        # `wait` and `confirm` need an existing entry, and `add` needs an empty offset.
        if name in ("wait", "confirm", "add") and (arguments[0] in one) is (name == "add"):
            continue
        # Call Rust first, because Python keeps and mutates the object that it is given.
        answer = getattr(other, name)(*arguments)
        assert answer == getattr(one, name)(*arguments)
        assert contents(one) == contents(other)


def contents(table: Any) -> object:
    offsets = table.offsets()
    files = [table.has_entries_in(serial) for serial in range(6)]
    return offsets, list(map(table.get, offsets)), files, table.unjournalled
