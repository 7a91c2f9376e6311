"""Paging of the offset index: which blocks stay in memory, and where the others are on disk.

Three quarters of the limit hold the newest blocks, and the rest caches blocks that were read back.
Only blocks of closed offsets are paged out, so appends and seals never wait for a page.

Page files belong to one process, which keeps their digests in memory. They are never synced, and
the next start removes them. There is no I/O here; see `index_pager.py` and `RecordLoader`.
"""

from __future__ import annotations

import sys
from array import array
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence

from msgspec import Struct
from xxhash import xxh3_64_intdigest

from corfu.ports import WriteAt

from .index import INDEX_BLOCK_OFFSETS, OffsetIndex, PagedOutError
from .state import UnitState

PAGES_PREFIX = "offsets-"

UNLIMITED = sys.maxsize

_FILE_BLOCKS = 256
"""Number of consecutive blocks that share a page file, which has about 16 MiB."""

_WRITE_BLOCKS_MAX = 2
"""Most blocks paged out in one step: about 0.1 ms of work."""

_REPLY_BLOCKS_MAX = 16
"""Most paged blocks from which one reply to a filtered Read lists entries."""


def page_file_name(number: int) -> str:
    """Return the name of a page file. The recovery of every release removes files named so."""
    return f"{PAGES_PREFIX}{number:016x}.tmp"


class Page(Struct, frozen=True, gc=False):
    """The place and digest of the copy of a block's cells on disk."""

    number: int
    position: int
    length: int
    digest: int

    @property
    def extent(self) -> tuple[str, int, int]:
        """The file name, position and length."""
        return page_file_name(self.number // _FILE_BLOCKS), self.position, self.length


class IndexPages:
    """Keeps the cells of an `OffsetIndex` within `bytes_max`, apart from those in use.

    Attributes:
        tentative_offsets: Returns the offsets of the tentative entries, whose blocks stay resident.
        damage: Describes a page that could not be read. The index must then be recovered again.
        reads: Number of pages that were read back.
    """

    def __init__(
        self,
        index: OffsetIndex,
        unit_state: UnitState,
        tentative_offsets: Callable[[], Iterable[int]],
        bytes_max: int,
    ) -> None:
        self.index = index
        self.tentative_offsets = tentative_offsets
        self.damage: str | None = None
        self.reads = 0
        self._unit_state = unit_state
        self._bytes_max = bytes_max
        self._pages: dict[int, Page] = {}
        self._file_ends: dict[int, int] = {}
        self._cached: OrderedDict[int, Page] = OrderedDict()
        """The blocks that were read back, oldest first."""
        self._cached_bytes = 0
        self._pins: Counter[int] = Counter()

    # Reading.

    def require(self, offsets: Iterable[int]) -> None:
        """Raise `PagedOutError` for all paged-out blocks of these offsets, if there are any."""
        if self._pages:
            starts = {offset - offset % INDEX_BLOCK_OFFSETS for offset in offsets}
            if missing := sorted(filter(self.index.is_paged_out, starts)):
                raise PagedOutError(*missing)

    def count_for_reply(self, offsets: Sequence[int]) -> int:
        """Return how many of these ascending offsets one reply may list, at least one if any."""
        numbers: set[int] = set()
        for count, offset in enumerate(offsets if self._pages else ()):
            if (number := offset // INDEX_BLOCK_OFFSETS) in self._pages:
                numbers.add(number)
                if len(numbers) > _REPLY_BLOCKS_MAX:
                    return count
        return len(offsets)

    def pin(self, error: PagedOutError) -> list[Page]:
        """Return the pages that an operation needs. Once read, they stay resident until `unpin`."""
        pages = [self._pages[offset // INDEX_BLOCK_OFFSETS] for offset in error.args]
        self._pins.update(page.number for page in pages)
        return pages

    def unpin(self, pages: Iterable[Page]) -> None:
        """Allow pages from `pin` to be evicted again."""
        self._pins -= Counter(page.number for page in pages)

    def page_in(self, page: Page, data: bytes | None) -> bool:
        """Restore a pinned block from the bytes read. Return False if they are damaged.

        Rule `paged-out-is-unknown`: such a block stays paged out, so its offsets get no answer.
        """
        number = page.number
        assert number in self._pins
        if not self.index.is_paged_out(number * INDEX_BLOCK_OFFSETS):
            # Another request has read it meanwhile, or it was trimmed.
            return True
        if data is None or xxh3_64_intdigest(data) != page.digest:
            self.damage = f"{page.extent[0]} is missing or damaged at byte {page.position}"
            return False
        self.index.page_in(number, array("Q", data))
        self.reads += 1
        self._cached[number] = page
        self._cached_bytes += page.length
        self._shrink_cache()
        return True

    def _shrink_cache(self) -> None:
        while self._cached_bytes > self._bytes_max // 4:
            number = next((each for each in self._cached if each not in self._pins), None)
            if number is None:
                return
            page = self._cached.pop(number)
            self._cached_bytes -= page.length
            self._page_out_if_unchanged(page)

    # Writing.

    def next_writes(self) -> dict[Page, WriteAt]:
        """Return the writes of the next blocks to page out. Call `written` if they succeed."""
        if self._bytes_max == UNLIMITED:
            return {}
        self._shrink_cache()
        excess = self.index.resident_bytes() - self._cached_bytes - 3 * self._bytes_max // 4
        if excess <= 0:
            return {}
        tentative = {offset // INDEX_BLOCK_OFFSETS for offset in self.tentative_offsets()}
        first_open = self._unit_state.closed_until // INDEX_BLOCK_OFFSETS
        writes: dict[Page, WriteAt] = {}
        for number in self.index.resident_numbers():
            if excess <= 0 or number >= first_open or len(writes) == _WRITE_BLOCKS_MAX:
                break
            if not (number in self._cached or number in self._pins or number in tentative):
                data = self._cells(number)
                page = self._place(number, data)
                writes[page] = WriteAt(page.extent[0], page.position, data)
                excess -= page.length
        return writes

    def written(self, pages: Iterable[Page]) -> None:
        """Page out the blocks that were written, unless they have changed or are in use."""
        for page in pages:
            if page.number not in self._pins:
                self._page_out_if_unchanged(page)

    def take_trimmed_files(self) -> list[str]:
        """Return the page files to remove. The index must have dropped all trimmed blocks."""
        first = self._unit_state.trim_mark // INDEX_BLOCK_OFFSETS // _FILE_BLOCKS
        trimmed = [file for file in self._file_ends if file < first]
        for file in trimmed:
            del self._file_ends[file]
            for number in range(file * _FILE_BLOCKS, (file + 1) * _FILE_BLOCKS):
                self._pages.pop(number, None)
        return list(map(page_file_name, trimmed))

    def _cells(self, number: int) -> bytes:
        block = self.index.block(number)
        return b"" if block is None else block[1].tobytes()

    def _place(self, number: int, data: bytes) -> Page:
        """Assign a resident block its place on disk. It keeps that place unless it is widened."""
        before = self._pages.get(number)
        if before is not None and before.length == len(data):
            position = before.position
        else:
            position = self._file_ends.get(number // _FILE_BLOCKS, 0)
            self._file_ends[number // _FILE_BLOCKS] = position + len(data)
        page = self._pages[number] = Page(number, position, len(data), xxh3_64_intdigest(data))
        return page

    def _page_out_if_unchanged(self, page: Page) -> None:
        if xxh3_64_intdigest(self._cells(page.number)) == page.digest:
            self.index.page_out(page.number)
