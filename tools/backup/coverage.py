"""Which offsets a set of entry files has. Files may overlap, and leave gaps."""

from __future__ import annotations

import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain
from operator import attrgetter

from msgspec import msgpack

from corfu.types import Offset, Range

from .files import EntryFile

_START = attrgetter("start")
_END = attrgetter("end")
_PAGE_FILES = 1024


@lru_cache(maxsize=4)
def _unpack(page: bytes) -> tuple[EntryFile, ...]:
    return msgpack.decode(zlib.decompress(page), type=tuple[EntryFile, ...])


def _span_of(parts: Sequence[EntryFile | Range]) -> Range:
    return Range(min(map(_START, parts)), max(map(_END, parts)))


class Coverage:
    """The offsets of some entry files. There can be millions, so they are kept compressed."""

    def __init__(self, files: Iterable[EntryFile]) -> None:
        self._ranges: list[Range] = []
        self._pages: list[tuple[Range, bytes]] = []
        self._recent: list[EntryFile] = []
        for file in files:
            self.add(file)

    def add(self, file: EntryFile) -> None:
        """Add a file, unless others have all its offsets."""
        if self.reach(file.start) >= file.end:
            return
        ranges = self._ranges
        touched = slice(
            bisect_left(ranges, file.start, key=_END), bisect_right(ranges, file.end, key=_START)
        )
        ranges[touched] = [_span_of([Range(file.start, file.end), *ranges[touched]])]
        self._recent.append(file)
        if len(self._recent) == _PAGE_FILES:
            page = zlib.compress(msgpack.encode(self._recent))
            self._pages.append((_span_of(self._recent), page))
            self._recent = []

    def reach(self, start: Offset) -> Offset:
        """Return the first offset from `start` on that no file has."""
        at = bisect_right(self._ranges, start, key=_START)
        return max(start, self._ranges[at - 1].end) if at else start

    def whole_reach(self, start: Offset, end: Offset) -> Offset:
        """Like `reach`, but stop at `end`, and before a large append that lacks some parts."""
        reach = self.reach(start)
        if reach >= end:
            # A restore point at `end` has copied the parts of the entries below it.
            return end
        large = (each for file in self.files(start, reach) for each in file.large)
        return min([reach, *(main for main, until in large if main >= start and until > reach)])

    def first_gap(self, start: Offset, end: Offset) -> Range | None:
        """Return the first range in `[start, end)` that no file has; None if there is none."""
        if (start := self.reach(start)) >= end:
            return None
        at = bisect_right(self._ranges, start, key=_START)
        return Range(start, min(end, self._ranges[at].start) if at < len(self._ranges) else end)

    def files(self, start: Offset, end: Offset) -> list[EntryFile]:
        """Return files in log order that together have what there is of `[start, end)`."""
        pages = (
            _unpack(page) for span, page in self._pages if span.start < end and start < span.end
        )
        files = (file for page in chain(pages, [self._recent]) for file in page)
        inside = (file for file in files if file.start < end and start < file.end)
        found = []
        for file in sorted(inside, key=lambda file: (file.start, -file.end)):
            if start < file.end and max(start, file.start) < end:
                found.append(file)
                start = file.end
        return found

    def files_backwards(self, start: Offset, end: Offset) -> Iterator[EntryFile]:
        """Like `files`, but from the end, and at a cost that follows the files that are taken."""
        while at := bisect_left(self._ranges, end, key=_START):
            end = min(end, self._ranges[at - 1].end)
            if end <= start:
                return
            (file,) = self.files(Offset(end - 1), end)
            yield file
            end = file.start

    def parts_end(self, start: Offset, end: Offset) -> Offset:
        """Return the end of `[start, end)` and of the parts of the large appends in it."""
        large = (each for file in self.files(start, end) for each in file.large)
        return max([end, *(until for main, until in large if start <= main < end)])
