"""Decides to which offsets a backup can be restored, and from which of its files."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise, zip_longest
from typing import NamedTuple

from corfu.cluster.layout import join_ranges, without_ranges
from corfu.cluster.skips import skip_end
from corfu.errors import UsageError
from corfu.text.display import exact_time_text
from corfu.types import Offset, Range

from .catalog import Catalog
from .coverage import Coverage
from .files import NO_GATEWAYS, EntryFile, RestorePoint

_RATE_POINTS, _RATE_S_MIN = 2880, 3600
"""A cluster's rate is the average over this many points, a day of `--follow`, and at least 1 h."""


class RestorableRange(NamedTuple):
    """A restored log can end at each offset from `first` to `last`, both included.

    The times are those of the oldest and newest restore point in the range.
    """

    first: Offset
    last: Offset
    first_ms: int
    last_ms: int


def _joined(ranges: Iterable[RestorableRange]) -> list[RestorableRange]:
    """Join each range that begins within its predecessor."""
    joined: list[RestorableRange] = []
    for each in ranges:
        if joined and joined[-1].first <= each.first <= joined[-1].last:
            first, last, first_ms, last_ms = joined.pop()
            times = min(first_ms, each.first_ms), max(last_ms, each.last_ms)
            joined.append(RestorableRange(first, max(last, each.last), *times))
        else:
            joined.append(each)
    return joined


@dataclass(frozen=True)
class RestorePlan:
    """What a restore of the offsets below `end` is made from.

    Attributes:
        point: The restore point whose directory and archive are used.
        later: The next point, if the entries go beyond `point`.
        end: The first offset whose records are not restored.
        tail: The end of the restored entries. It is above `end` if a large append has parts there.
        entries: The files with the entries from the point's trim mark to `tail`.
        newest: The restore point whose erasures are repeated.
        evicted: The offsets that come from the archive of `later`, or else of `point`, if the plan
            cannot use that archive as a whole.
        is_rewound: Whether `point` is later than what is restored.
        requires_keys: Whether the cluster required keys at `point` or at the newest point; None if
            the backup does not record that.
    """

    point: RestorePoint
    later: RestorePoint | None
    end: Offset
    tail: Offset
    entries: list[EntryFile]
    newest: RestorePoint
    evicted: Range | None = None
    is_rewound: bool = False
    requires_keys: bool | None = None

    @property
    def rebuilds_archive(self) -> bool:
        """Whether `evicted` goes into the new archive. With gateways, it goes onto the units."""
        return self.evicted is not None and self.point.gateway_era == NO_GATEWAYS

    @property
    def trim_mark(self) -> Offset:
        """The first offset on the new cluster's units."""
        return self.evicted.end if self.evicted and self.rebuilds_archive else self.point.trim_mark

    @property
    def nearest_text(self) -> str:
        """The advice for a plan that cannot be carried out."""
        return nearest_text([self.point] if self.later is None else [self.point, self.later])

    def skipped(self, first_offset: Offset) -> tuple[Range, ...]:
        """Return the skipped ranges of a new log that continues at `first_offset`."""
        earlier = (*self.point.skipped, *(self.later.skipped if self.later else ()))
        kept = [each for each in earlier if each.start < self.tail]
        return join_ranges([*kept, Range(self.tail, first_offset)])

    def lost(self, start: Offset) -> tuple[Range, ...]:
        """Return the offsets from `start` to the tail that the entry files mark as LOST."""
        ranges = (each for file in self.entries for each in file.lost)
        clipped = (Range(max(each.start, start), min(each.end, self.tail)) for each in ranges)
        return join_ranges([each for each in clipped if each.start < each.end])


def nearest_text(points: Sequence[RestorePoint]) -> str:
    """Advise a restore to one of these points."""
    choices = (f"{point.time_text} (offset {point.end})" for point in points)
    return f"the nearest restore point is {' or '.join(choices)}"


def first_offset_after(points: Sequence[RestorePoint], now_s: float) -> Offset:
    """Return the offset at which a cluster continues that is restored now, to any of the points."""
    recent = points[-_RATE_POINTS:]
    parts = (without_ranges(Range(a.end, b.end), b.skipped) for a, b in pairwise(recent))
    offsets = sum(end - start for start, end in chain.from_iterable(parts))
    span_s = max(_RATE_S_MIN, (recent[-1].time_ms - recent[0].time_ms) / 1000)
    # A wrong clock may have dated points in the future.
    ages_s = (now_s - each.time_ms / 1000 for each in reversed(recent))
    return skip_end(recent[-1].end, next((e for e in ages_s if e >= 0), 0.0), offsets / span_s)


class Planner:
    """Plans restores from the indexes of one backup. Methods raise UsageError if they cannot.

    Whether a plan with evicted offsets is usable depends on the files; `Selector` checks that.
    """

    def __init__(self, catalog: Catalog) -> None:
        self._points = catalog.points()
        self._coverage: Coverage = catalog.coverage()

    def _reach(self, point: RestorePoint, later: RestorePoint | None) -> Offset:
        """Return how far the entries after a point can be restored with it."""
        # A rebuild of the gateways' state may skip Kafka offsets, which a replay would not repeat.
        if later is None or later.gateway_era != point.gateway_era:
            return point.end
        return max(point.end, self._coverage.whole_reach(point.end, later.end))

    def reach(self, number: int) -> Offset:
        """Return how far the point with this number can be continued with entry files alone."""
        return self._reach(self._points[number], next(self._points.starting_at(number + 1), None))

    def ranges(self) -> list[RestorableRange]:
        """Return the ranges that need no evicted offsets, in ascending order."""
        own = (
            RestorableRange(point.earliest, self._reach(point, later), point.time_ms, point.time_ms)
            for point, later in zip_longest(self._points, self._points.starting_at(1))
        )
        # Most neighbours overlap, so few ranges are left to sort.
        return _joined(sorted(_joined(own)))

    def evicted_ranges(self) -> tuple[Range, ...]:
        """Return the offsets between those of `ranges` at which a plan can end in the archive."""
        found = []
        for number, point in enumerate(self._points):
            start = max(point.log_start, self.reach(number - 1) if number else Offset(0))
            if start >= point.earliest:
                continue
            if self._can_rewind_archive(point) or (number and self._can_bridge(number - 1)):
                found.append(Range(start, point.earliest))
        return join_ranges(found)

    def to_end(self) -> RestorePlan:
        """Plan a restore of the newest point."""
        return self._plan(len(self._points) - 1, self._points[-1].end)

    def to_offset(self, end: Offset) -> list[RestorePlan]:
        """Return the plans for the offsets below `end`, the preferred one first."""
        after = sum(point.end <= end for point in self._points)
        forward = self.forward(after - 1, end) if after else None
        if forward is not None and forward.evicted is None:
            return [forward]
        rewound = self.rewound(after, end) if after < len(self._points) else None
        if plans := [plan for plan in (forward, rewound) if plan is not None]:
            return plans
        nearest = min(
            (bound for each in self.ranges() for bound in (each.first, each.last)),
            key=lambda bound: abs(bound - end),
        )
        raise UsageError(
            f"the backup cannot be restored to offset {end}: the nearest possible offset is "
            f"{nearest} (see corfu backup show)"
        )

    def forward(self, number: int, end: Offset) -> RestorePlan | None:
        """Return the plan that continues a point to `end`; None if there is none."""
        if end <= (reach := self.reach(number)):
            return self._plan(number, end)
        if not self._can_bridge(number) or end > (later := self._points[number + 1]).end:
            return None
        return self._plan(number, end, Range(reach, min(end, self._archive_end(later))))

    def _archive_end(self, point: RestorePoint) -> Offset:
        """Return the offset below which a plan takes a point's archive instead of its entries."""
        start, end = point.trim_mark, point.archived
        lost = (each for file in self._coverage.files(start, end) for each in file.lost)
        # Only the archive has Kafka offsets, and the records that the units have lost since.
        has_lost = any(max(start, each.start) < min(end, each.end) for each in lost)
        return end if has_lost or point.gateway_era != NO_GATEWAYS else start

    def _can_bridge(self, number: int) -> bool:
        """Return True if the next point's archive has the offsets that follow a point's entries."""
        if number + 1 == len(self._points):
            return False
        point, later = self._points[number : number + 2]
        is_archived = later.log_start <= self.reach(number) < later.trim_mark
        return is_archived and later.gateway_era == point.gateway_era

    def rewound(self, number: int, end: Offset) -> RestorePlan | None:
        """Return the plan that takes a point back to `end`; None if there is none."""
        point, evicted = self._points[number], None
        if end < point.earliest:
            if end < point.log_start or not self._can_rewind_archive(point):
                return None
            evicted = Range(point.log_start, min(end, self._archive_end(point)))
        return self._plan(number, end, evicted, is_rewound=True)

    @staticmethod
    def _can_rewind_archive(point: RestorePoint) -> bool:
        return point.manifest is not None and point.gateway_era == NO_GATEWAYS

    def point_at(self, time_ms: int) -> RestorePoint:
        """Return the restore point with this time."""
        if (found := next((e for e in self._points if e.time_ms == time_ms), None)) is None:
            raise _expired(time_ms)
        return found

    def repeat(self, time_ms: int, end: Offset) -> RestorePlan:
        """Return an earlier plan again, given the time of its point and its end."""
        for number, point in enumerate(self._points):
            make = self.rewound if end < point.end else self.forward
            if point.time_ms == time_ms and (plan := make(number, end)) is not None:
                return plan
        raise _expired(time_ms)

    def _plan(
        self, number: int, end: Offset, evicted: Range | None = None, *, is_rewound: bool = False
    ) -> RestorePlan:
        point, coverage = self._points[number], self._coverage
        later = self._points[number + 1] if end > point.end else None
        first = Range(point.trim_mark, end if evicted is None else evicted.start)
        tail = end
        for start, until in [first] if evicted is None else [first, Range(evicted.end, end)]:
            parts_end = coverage.parts_end(start, until)
            tail = max(tail, parts_end)
            if (gap := coverage.first_gap(start, parts_end)) is not None:
                raise UsageError(
                    f"the backup cannot be restored to offset {end}: it lacks the entries from "
                    f"{gap.start} to {gap.end - 1}; choose another offset (see corfu backup show)"
                )
        # The check of Kafka offsets reads on to the next point.
        files = coverage.files(point.trim_mark, max(tail, later.end) if later and evicted else tail)
        requires_keys = _first_requires_keys(self._points.starting_at(number))
        if requires_keys is False:
            requires_keys = _first_requires_keys(reversed(self._points))
        return RestorePlan(
            point, later, end, tail, files, self._points[-1], evicted, is_rewound, requires_keys
        )


def _expired(time_ms: int) -> UsageError:
    return UsageError(
        f"the backup no longer has the restore point of {exact_time_text(time_ms / 1000)}: "
        "run corfu deploy init again"
    )


def _first_requires_keys(points: Iterable[RestorePoint]) -> bool | None:
    return next((each.requires_keys for each in points if each.requires_keys is not None), None)
