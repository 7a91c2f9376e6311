"""Selects the plan for a restore to an offset or a time, and names what it lacks."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, pairwise
from typing import NamedTuple

from corfu.archiver.stores.store import ArchiveStore
from corfu.errors import UsageError
from corfu.messages import DONE_PREFIX
from corfu.sequencer.state.dropped_tables import dropped_tables
from corfu.sequencer.state.guarded_rows import all_tables
from corfu.sequencer.state.policies import state_of
from corfu.text.display import exact_time_text
from corfu.types import Offset, Range, StreamId

from .archive_reader import ArchiveReader
from .catalog import Catalog, Progress
from .files import RestorePoint, StreamGap, read_image
from .gaps import gaps_text, names_text, range_text, stream_gaps, stream_names
from .kafka_replay import replay_problem
from .plan import Planner, RestorePlan, nearest_text
from .times import TimedOffset, TimeSearch

_SKEW_US = 5_000_000
"""Clocks that differ by more than this contradict each other."""


class Selection(NamedTuple):
    """A plan that can be carried out.

    Attributes:
        plan: The plan.
        gaps: The offsets at which each stream may lack records.
        warnings: What the restored cluster lacks, including the gaps, and any doubt about clocks.
    """

    plan: RestorePlan
    gaps: Sequence[StreamGap]
    warnings: Sequence[str]


class Selector:
    """Selects plans. Methods raise UsageError if there is none, and StoreError."""

    def __init__(self, store: ArchiveStore, catalog: Catalog, progress: Progress) -> None:
        self._store, self._progress = store, progress
        self._points = catalog.points()
        self._planner = Planner(catalog)
        self._search = TimeSearch(store, catalog.coverage())

    def to_end(self) -> Selection:
        """Select the newest point."""
        return _selection(self._planner.to_end())

    async def to_offset(self, end: Offset) -> Selection:
        """Select a restore of the offsets below `end`."""
        found = await self._first_usable(self._planner.to_offset(end), f"offset {end}")
        if end == found.plan.point.end and (deleted := await self._deleted_at(found.plan)):
            # A deletion takes no offset, so the offset does not tell on which side of it to stop.
            text = f"the records of {deleted} stay deleted: to undo that, give an earlier time"
            return found._replace(warnings=[*found.warnings, text])
        return found

    async def to_time(self, time_us: int) -> Selection:
        """Select the point with this time, or else stop at the first entry that is later.

        The writers' clocks decide. The times of the points only tell where to search.
        """
        points, target = self._points, exact_time_text(time_us / 1e6)
        for point in reversed(points):
            if 1000 * point.time_ms == time_us:
                return _selection(self._planner.repeat(point.time_ms, point.end))
        wrong: list[RestorePoint] = []
        number, stop = await self._interval(time_us, wrong)
        if number == len(points):
            found = self.to_end()
            notes = [f"the backup ends at {points[-1].time_text}, and has no later record"]
        else:
            end = points[number].end if stop is None else stop.offset
            found, notes = await self._before_point(number, end, target), []
            if stop is None and await self._is_dated_too_late(number):
                found = await self._with_next_gaps(found, number)
            if await self._search.has_earlier(points[number], end, time_us - _SKEW_US):
                notes.append(
                    f"entries with earlier times follow offset {end}, and are not restored: "
                    "the writers' clocks disagree, so consider --to OFFSET"
                )
        if wrong:
            notes.append(
                f"the restore point of {wrong[0].time_text} contradicts the times of its entries: "
                "a clock was wrong, and the writers' times were used"
            )
        return found._replace(warnings=[*found.warnings, *notes])

    async def may_skip_inputs(self, plan: RestorePlan) -> bool:
        """Return True if a group that uses `process` gets cursors that are later than the entries.

        It may have finished a restored record in a commit that is not restored.
        """
        if not plan.is_rewound or plan.end >= plan.point.end:
            return False
        tables = all_tables(await read_image(self._store, plan.point.image))
        return any(each.name.startswith(DONE_PREFIX) for each in tables)

    async def _interval(
        self, time_us: int, wrong: list[RestorePoint]
    ) -> tuple[int, TimedOffset | None]:
        """Return the number of the first point after a time, and its first later entry.

        Points whose times turn out to be wrong are added to `wrong`.
        """
        points, first = self._points, 0
        for number in reversed(range(len(points))):
            point = points[number]
            if (own_us := 1000 * point.time_ms) <= time_us:
                if await self._search.last_time_us(point) <= max(time_us, own_us + _SKEW_US):
                    first = number + 1
                    break
                wrong.append(point)
        for number, point in enumerate(points.starting_at(first), first):
            self._progress(f"searching the entries below offset {point.end:,}")
            start = points[number - 1].end if number else point.log_start
            stop = await self._search.first_after(point, start, time_us)
            if stop is not None:
                return number, stop
            if 0 < 1000 * point.time_ms - time_us <= 1000 * point.tail_wait_ms:
                # The directory was read before that time, and the tail may have been, too.
                continue
            next_us = await self._next_time_us(number)
            if next_us is None or next_us > min(time_us, 1000 * point.time_ms - _SKEW_US):
                return number, None
            wrong.append(point)
        return len(points), None

    async def _next_time_us(self, number: int) -> int | None:
        """Return the time of the first entry after a point; None if the backup has none."""
        start = self._points[number].end
        for point in self._points.starting_at(number + 1):
            if (found := await self._search.first_after(point, start)) is not None:
                return found.time_us
            start = point.end
        return None

    async def _is_dated_too_late(self, number: int) -> bool:
        """Return True if the next entry, or a later point, has an earlier time than a point."""
        later_us = (1000 * each.time_ms for each in self._points.starting_at(number + 1))
        limit_us = 1000 * self._points[number].time_ms - _SKEW_US
        return any(
            each and each < limit_us for each in chain(later_us, [await self._next_time_us(number)])
        )

    async def _with_next_gaps(self, found: Selection, number: int) -> Selection:
        """Add the records between a point and the backup's next entry. They may be early enough."""
        for last, point in pairwise(self._points.starting_at(number)):
            first = await self._search.first_after(point, last.end)
            rest = Range(last.end, point.end if first is None else first.offset)
            if rest.start < rest.end:
                compacted = await self._compacted(point, rest)
                more = await self._with_gaps(found.plan, point, rest, compacted)
                warnings = dict.fromkeys([*found.warnings, *more.warnings])
                found = Selection(found.plan, [*found.gaps, *more.gaps], [*warnings])
            if first is not None:
                break
        return found

    async def _before_point(self, number: int, end: Offset, target: str) -> Selection:
        """Select a restore to `end`, for a time between a point and its predecessor."""
        point, planner = self._points[number], self._planner
        start = planner.reach(number - 1) if number else point.log_start
        first = await self._search.first_after(point, start)
        is_empty = first is None or first.offset >= end
        if not number and is_empty:
            raise UsageError(
                f"the backup cannot be restored to {target}: it has no earlier record, and its "
                f"oldest restore point is of {point.time_text}"
            )
        if is_empty and start < end:
            # The earlier point's entries are all that is left from before that time.
            plan, rest = planner.forward(number - 1, start), Range(start, end)
            assert plan is not None
            return await self._with_gaps(plan, point, rest, await self._compacted(point, rest))
        forward = planner.forward(number - 1, end) if number else None
        rewound = planner.rewound(number, end)
        if forward and rewound and forward.evicted and await self._deleted_at(rewound):
            # The deletion may be what the restore is meant to undo.
            rewound = None
        if plans := [plan for plan in (forward, rewound) if plan is not None]:
            return await self._first_usable(plans, target)
        raise UsageError(
            f"the backup cannot be restored to {target}: it lacks the state of the Kafka gateways "
            f"at that time; {nearest_text(self._points[max(0, number - 1) : number + 1])}"
        )

    async def _deleted_at(self, plan: RestorePlan) -> str:
        """Name the streams that the plan's point has deleted up to the plan's end."""
        directory = await read_image(self._store, plan.point.image)
        names, end = stream_names(directory).items(), max(1, plan.end)
        return names_text([n for id_, n in names if n and state_of(directory, id_).start >= end])

    async def _first_usable(self, plans: Sequence[RestorePlan], target: str) -> Selection:
        problems = []
        for plan in plans:
            if isinstance(found := await self._examine(plan), Selection):
                return found
            problems.append(f"{found}; {plan.nearest_text}")
        raise UsageError(f"the backup cannot be restored to {target}: {problems[0]}")

    async def _examine(self, plan: RestorePlan) -> Selection | str:
        """Return a plan with what it lacks, or the reason why it cannot be used."""
        if plan.evicted is None and not plan.is_rewound:
            return _selection(plan)
        source, offsets = plan.point, Range(Offset(0), plan.end)
        if plan.later is not None and plan.evicted is not None:
            source, offsets = plan.later, plan.evicted
        compacted = await self._compacted(source, offsets)
        directory = await read_image(self._store, source.image)
        if source is not plan.point:
            dropped = dropped_tables(directory)
            if names := [t.name for t, marker in dropped if t.start < plan.end <= marker]:
                return f"tables of that time were dropped, with their records ({names_text(names)})"
        tables = all_tables(directory)
        if names := [table.name for table in tables if table.id in compacted]:
            # Rule `whole-or-error`: the rows would be a mixture of several times.
            return f"compaction may have removed rows that tables had then ({names_text(names)})"
        if plan.evicted is None or plan.rebuilds_archive:
            return await self._with_gaps(plan, source, offsets, compacted)
        if problem := await replay_problem(self._store, plan, self._progress):
            return problem
        found = await self._with_gaps(plan, source, offsets, compacted)
        text = f"Kafka's topics, configs and committed offsets are those of {plan.point.time_text}"
        return found._replace(warnings=[*found.warnings, text])

    async def _compacted(self, source: RestorePoint, offsets: Range) -> set[StreamId]:
        """Return the streams whose latest records below the end of `offsets` may be gone."""
        archive, (start, end) = await ArchiveReader.open(self._store, source), offsets
        compactions = archive.manifest.compactions
        # Without a dropped tombstone, a key from before `start` would return.
        found = {s for s, each in compactions.items() if each.dropped_until > (start or end)}
        passed = {s: each.passed for s, each in compactions.items() if each.passed > end}
        for file in archive.files(end, max(passed.values(), default=end)):
            for block in await archive.blocks(file):
                ranges = block.contents.streams.items()
                found |= {s for s, r in ranges if r.last >= end and r.first < passed.get(s, 0)}
        return found

    async def _with_gaps(
        self, plan: RestorePlan, source: RestorePoint, offsets: Range, compacted: set[StreamId]
    ) -> Selection:
        """Describe what a plan lacks because it has `offsets` only as they were at `source`."""
        directory, (start, end) = await read_image(self._store, source.image), offsets
        names, since = stream_names(directory), f"before the backup of {source.time_text}"
        own = stream_names(await read_image(self._store, plan.point.image))
        manifest = (await ArchiveReader.open(self._store, source)).manifest
        deleted = stream_gaps(directory, Range(max(start, source.log_start), end), manifest)
        deleted += [StreamGap(own[id_], start, end) for id_ in own if id_ not in names]
        thinned = [StreamGap(names[id_], start, end) for id_ in sorted(compacted) if id_ in names]
        gaps, warnings = [*deleted, *thinned], []
        if start < (until := min(end, source.log_start)):
            gaps += [StreamGap(name, start, until) for name in names.values()]
            warnings.append(f"not restored, because of a trim {since}: {range_text(start, until)}")
        if deleted:
            text = gaps_text(deleted)
            warnings.append(f"not restored, because of a deletion {since}: any records of {text}")
        if thinned:
            warnings.append(
                f"keys may be missing or outdated, because of a compaction {since}: "
                f"{gaps_text(thinned)}"
            )
        if warnings and plan.is_rewound and (number := self._points.index(source)):
            earlier = self._points[number - 1].time_text
            warnings.append(f"the restore point of {earlier} has the records that existed then")
        return _selection(plan, gaps, warnings)


def _selection(
    plan: RestorePlan, gaps: Sequence[StreamGap] = (), warnings: Sequence[str] = ()
) -> Selection:
    lost = [range_text(*each) for each in plan.lost(plan.point.trim_mark)]
    notes = [f"the cluster had lost {names_text(lost)}, which stay LOST"] if lost else []
    return Selection(plan, gaps, [*warnings, *notes])
