"""`SortedRows`: the rows of a loaded table, in which a prefix costs only its own rows. No I/O."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from itertools import islice
from operator import itemgetter

from corfu.stream_records import StreamRecord
from corfu.transactional.table_reader import Rows, apply_record

_PAGE_KEYS = 512
"""The keys are sorted in pages of up to twice this size, so that an insertion moves few others."""


class SortedRows(Rows):
    """Rows whose keys are sorted at the first read of a prefix. Then only `apply` may write."""

    def __init__(self) -> None:
        super().__init__()
        self._pages: list[list[bytes]] = []
        """All keys in order, or none before they are sorted. No page is empty."""

    def apply(self, record: StreamRecord) -> None:
        """Apply the table's next record."""
        count, key = len(self), record.key or b""
        apply_record(self, record)
        if not self._pages or len(self) == count:
            return
        page = self._pages[number := self._page_of(key)]
        if len(self) > count:
            insort(page, key)
            if len(page) > 2 * _PAGE_KEYS:
                self._pages[number : number + 1] = page[:_PAGE_KEYS], page[_PAGE_KEYS:]
        else:
            removed = page.pop(bisect_left(page, key))
            assert removed == key
            if not page:
                del self._pages[number]

    def keys_with(self, prefix: bytes) -> list[bytes]:
        """Return the keys that begin with a prefix, in order."""
        if not self._pages:
            keys = sorted(self)
            self._pages = [keys[at : at + _PAGE_KEYS] for at in range(0, len(keys), _PAGE_KEYS)]
        found: list[bytes] = []
        for page in islice(self._pages, self._page_of(prefix), None):
            end = bisect_right(page, prefix, key=itemgetter(slice(len(prefix))))
            found += page[bisect_left(page, prefix) : end]
            if end < len(page):
                break
        return found

    def _page_of(self, key: bytes) -> int:
        return max(0, bisect_right(self._pages, key, key=itemgetter(0)) - 1)


def with_prefix(rows: Rows, prefix: bytes) -> Rows:
    """Return a copy of the rows whose keys begin with a prefix."""
    if not prefix:
        return dict(rows)
    if isinstance(rows, SortedRows):
        return {key: rows[key] for key in rows.keys_with(prefix)}
    return {key: value for key, value in rows.items() if key.startswith(prefix)}
