"""Which offsets a set of entry files has. Files may overlap, and leave gaps."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from operator import attrgetter

from corfu.sequencer.state.machine import join_ranges
from corfu.types import Offset, Range

from .files import EntryFile

_START = attrgetter("start")


class Coverage:
    """The offsets of some entry files."""

    def __init__(self, files: Iterable[EntryFile]) -> None:
        self._files = sorted(files, key=lambda file: (file.start, -file.end))
        self._ranges = join_ranges([Range(file.start, file.end) for file in self._files])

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
        found = []
        for file in self._files:
            if start < file.end and max(start, file.start) < end:
                found.append(file)
                start = file.end
        return found

    def parts_end(self, start: Offset, end: Offset) -> Offset:
        """Return the end of `[start, end)` and of the parts of the large appends in it."""
        large = (each for file in self.files(start, end) for each in file.large)
        return max([end, *(until for main, until in large if start <= main < end)])
