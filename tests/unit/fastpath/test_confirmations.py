"""Pending confirmations: the Rust and Python implementations agree."""

from __future__ import annotations

from types import ModuleType

from hypothesis import given
from hypothesis import strategies as st

from corfu.storage_units.storage.confirmations import Confirmation, Confirmations
from corfu.types import Address, EntryId, Epoch, Incarnation, Offset, RequestId

IDS = st.binary(min_size=16, max_size=16)
CONFIRMATIONS = st.builds(
    Confirmation,
    st.builds(Address, st.sampled_from(["10.0.0.1", "2001:db8::5"]), st.integers(0, 65535)),
    st.integers(0, 9).map(Epoch),
    st.integers(0, 2**63 - 1).map(Offset),
    IDS.map(EntryId),
    st.none() | st.builds(RequestId, IDS.map(Incarnation), st.integers(0, 2**64 - 1)),
)


@given(calls=st.lists(st.tuples(st.integers(-1, 6), st.none() | CONFIRMATIONS), max_size=40))
def test_pending_confirmations_are_the_same_in_both(
    fast_path: ModuleType, calls: list[tuple[int, Confirmation | None]]
) -> None:
    one, other = Confirmations(), fast_path.Confirmations()
    for commit, confirmation in [*calls, (9, None)]:
        if confirmation is not None:
            one.put(commit, confirmation)
            other.put(commit, confirmation)
            continue
        taken = other.take(commit)
        assert taken == one.take(commit)
        assert all(type(each) is Confirmation for each in taken)
