"""Decides to which offsets a backup can be restored, and from which of its files."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from itertools import zip_longest
from typing import NamedTuple

from corfu.archiver.store import ArchiveStore
from corfu.display import timestamp_text
from corfu.errors import UsageError
from corfu.types import Offset

from .catalog import Catalog
from .coverage import Coverage
from .files import EntryFile, EntryRow, RestorePoint, read_entries
from .rows import time_us_of_row


class RestorableRange(NamedTuple):
    """A restored log can end at each offset from `first` to `last`, both included.

    The times are those of the oldest and newest restore point in the range.
    """

    first: Offset
    last: Offset
    first_ms: int
    last_ms: int


@dataclass(frozen=True)
class RestorePlan:
    """What a restore of the offsets below `end` is made from.

    Attributes:
        point: The restore point whose directory and archive are used.
        later: The next point, if the entries go beyond `point`.
        end: The first offset whose records are not restored.
        tail: The new log's tail. It is above `end` if a large append has parts there.
        entries: The files with the entries from the point's trim mark to `tail`.
    """

    point: RestorePoint
    later: RestorePoint | None
    end: Offset
    tail: Offset
    entries: list[EntryFile]


async def rows_in(
    store: ArchiveStore, files: Sequence[EntryFile], start: Offset, end: Offset
) -> AsyncGenerator[EntryRow, None]:
    """Yield each row of `[start, end)` once, in log order. The files may overlap."""
    for file in files:
        for row in await read_entries(store, file):
            if start <= row.offset < end:
                yield row
        start = max(start, file.end)


class Planner:
    """Plans restores from one backup. Methods raise UsageError if it cannot be done."""

    def __init__(self, catalog: Catalog) -> None:
        self._points = catalog.points()
        self._coverage: Coverage = catalog.coverage()
        self._reaches = [
            self._reach(point, later)
            for point, later in zip_longest(self._points, self._points[1:])
        ]

    def _reach(self, point: RestorePoint, later: RestorePoint | None) -> Offset:
        """Return how far the entries after a point can be restored with it."""
        # A rebuild of the gateways' state may skip Kafka offsets, which a replay would not repeat.
        if later is None or later.gateway_era != point.gateway_era:
            return point.end
        return max(point.end, min(later.end, self._coverage.reach(point.end)))

    def ranges(self) -> list[RestorableRange]:
        """Return the restorable ranges, in ascending order."""
        own = [
            RestorableRange(point.earliest, reach, point.time_ms, point.time_ms)
            for point, reach in zip(self._points, self._reaches, strict=True)
        ]
        joined: list[RestorableRange] = []
        for each in sorted(own):
            if joined and each.first <= joined[-1].last:
                first, last, first_ms, last_ms = joined.pop()
                times = min(first_ms, each.first_ms), max(last_ms, each.last_ms)
                joined.append(RestorableRange(first, max(last, each.last), *times))
            else:
                joined.append(each)
        return joined

    def to_end(self) -> RestorePlan:
        """Plan a restore of the newest point."""
        return self._plan(len(self._points) - 1, self._points[-1].end)

    def to_offset(self, end: Offset) -> RestorePlan:
        """Plan a restore of the offsets below `end`, from the last point before it if possible."""
        points = list(enumerate(self._points))
        before = [n for n, point in points if point.end <= end <= self._reaches[n]]
        after = [n for n, point in points if point.earliest <= end < point.end]
        if not before and not after:
            nearest = min(
                (bound for each in self.ranges() for bound in (each.first, each.last)),
                key=lambda bound: abs(bound - end),
            )
            raise UsageError(
                f"the backup cannot be restored to offset {end}: the nearest possible offset is "
                f"{nearest} (see corfu backup show)"
            )
        return self._plan(before[-1] if before else after[0], end)

    async def to_time(self, store: ArchiveStore, time_ms: int) -> RestorePlan:
        """Plan a restore that stops at the first entry after a time, by its writer's clock."""
        later = sum(point.time_ms <= time_ms for point in self._points)
        if later == len(self._points):
            return self.to_end()
        point, start = self._points[later], self._points[later].earliest
        found = None
        if later:
            first, reach = self._points[later - 1].end, self._reaches[later - 1]
            end, is_stopped = await self._last_before(store, first, reach, time_ms)
            found, start = (later - 1, end), point.end if is_stopped else max(start, reach)
        # After a gap, the next point may still reach back to the time.
        if (end := (await self._last_before(store, start, point.end, time_ms))[0]) > start:
            found = later, end
        if found is None:
            raise UsageError(
                f"the backup cannot be restored to {timestamp_text(time_ms / 1000)}: its oldest "
                f"restore point is of {timestamp_text(point.time_ms / 1000)}"
            )
        return self._plan(*found)

    async def _last_before(
        self, store: ArchiveStore, start: Offset, end: Offset, time_ms: int
    ) -> tuple[Offset, bool]:
        """Return the end of the entries from `start` up to a time, and whether a later follows."""
        reached = start
        async with aclosing(rows_in(store, self._coverage.files(start, end), start, end)) as rows:
            async for row in rows:
                if (time_us_of_row(row) or 0) // 1000 > time_ms:
                    return reached, True
                reached = Offset(row.offset + 1)
        return reached, False

    def repeat(self, time_ms: int, end: Offset) -> RestorePlan:
        """Return an earlier plan again, given the time of its point and its end."""
        for number, point in enumerate(self._points):
            if point.time_ms == time_ms and point.earliest <= end <= self._reaches[number]:
                return self._plan(number, end)
        raise UsageError(
            f"the backup no longer has the restore point of {timestamp_text(time_ms / 1000)}: "
            "run corfu deploy init again"
        )

    def _plan(self, number: int, end: Offset) -> RestorePlan:
        point, coverage = self._points[number], self._coverage
        tail = coverage.parts_end(point.trim_mark, end)
        if (gap := coverage.first_gap(point.trim_mark, tail)) is not None:
            raise UsageError(
                f"the backup cannot be restored to offset {end}: it lacks the entries from "
                f"{gap.start} to {gap.end - 1}; choose another offset (see corfu backup show)"
            )
        later = self._points[number + 1] if end > point.end else None
        return RestorePlan(point, later, end, tail, coverage.files(point.trim_mark, tail))
