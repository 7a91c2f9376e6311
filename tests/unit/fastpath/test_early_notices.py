"""Notices that precede their entries: the Rust and Python implementations agree."""

from __future__ import annotations

from types import ModuleType

from hypothesis import given
from hypothesis import strategies as st

from corfu.storage_units.storage.confirmations import EarlyNotices
from corfu.types import EntryId, Offset

NOTICES = st.tuples(
    st.sampled_from(["put", "put", "take", "clear"]),
    st.integers(0, 3).map(Offset),
    st.sampled_from([EntryId(bytes(16)), EntryId(b"another-entry-id")]),
)


@given(calls=st.lists(NOTICES, max_size=40), many=st.booleans())
def test_early_notices_are_the_same_in_both(
    fast_path: ModuleType, calls: list[tuple[str, Offset, EntryId]], *, many: bool
) -> None:
    tables = EarlyNotices(), fast_path.EarlyNotices()
    for offset in range(4, 4100 if many else 4):
        for table in tables:
            table.put(Offset(offset), EntryId(bytes(16)))
    for name, offset, entry_id in calls:
        if name == "clear":
            for table in tables:
                table.clear()
        else:
            one, other = (getattr(table, name)(offset, entry_id) for table in tables)
            assert one == other
    for offset in range(5):
        one, other = (table.take(Offset(offset), EntryId(bytes(16))) for table in tables)
        assert one == other
