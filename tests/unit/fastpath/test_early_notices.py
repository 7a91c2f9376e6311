"""Notices before their entries: both twins tell the same."""

from __future__ import annotations

from types import ModuleType

from hypothesis import given
from hypothesis import strategies as st

from corfu.storage_units.memory import EarlyNotices
from corfu.types import EntryId, Offset

NOTICES = st.tuples(
    st.sampled_from(["put", "put", "take", "clear"]),
    st.integers(0, 3).map(Offset),
    st.sampled_from([EntryId(bytes(16)), EntryId(b"another-entry-id")]),
)


@given(calls=st.lists(NOTICES, max_size=40), many=st.booleans())
def test_announced_is_the_same_in_both(
    fast_path: ModuleType, calls: list[tuple[str, Offset, EntryId]], *, many: bool
) -> None:
    books = EarlyNotices(), fast_path.EarlyNotices()
    for offset in range(4, 4100 if many else 4):
        for book in books:
            book.put(Offset(offset), EntryId(bytes(16)))
    for name, offset, entry_id in calls:
        if name == "clear":
            for book in books:
                book.clear()
        else:
            one, other = (getattr(book, name)(offset, entry_id) for book in books)
            assert one == other
    for offset in range(5):
        one, other = (book.take(Offset(offset), EntryId(bytes(16))) for book in books)
        assert one == other
