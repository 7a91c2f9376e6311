"""Scans by the leader that tell a consumer group's records from those of other streams.

A cursor is a position in the whole log, so it falls behind when only other streams are written.
The leader sends filtered Reads to find each group's first pending record. It uses the result to
report lag, and to keep a trim from failing a group that has missed nothing (rule
`scan-before-trim`). A trim waits for its scan. The other scans have time limits, and offsets that
they have not covered count as pending. Asynchronous, using only the ports.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from corfu.cluster.chain_span import ChainSpan, spans_of
from corfu.config import PART_BYTES_MAX
from corfu.formats.filters import ALL_SLOTS, Filter, streams_in
from corfu.formats.stop_entry import stop_mark
from corfu.messages import FILTER_STREAMS_MAX, QUEUE_GROUP_SUFFIX, Entries, HoldKind, ReadFiltered
from corfu.sequencer.handlers.group_gaps import SLOT_BITS, each_bit
from corfu.sequencer.handlers.group_sessions import GroupSessions
from corfu.sequencer.handlers.groups import REPORT_WAIT_S
from corfu.sequencer.state.directory import Kind
from corfu.sequencer.state.groups import consumer_groups
from corfu.types import Offset, Range, State, StreamId

from .context import RetryBackoff, TermContext

_EVERY_S = 5.0
"""Interval of the scans for groups without members. Units find recent entries in memory."""

_TURN_S = 1.0
"""Limit on one periodic scan, so that a group that is far behind does not hold up the others."""

_READ_WAIT_MS = 100
"""How long a unit waits for an entry that is still being written."""

_GROUPS_PER_SCAN_MAX = 128

_ADVANCE_ROUNDS_MAX = 16
"""Bounded, because a directory at its limit of ranges may drop the same update each time."""

_RECENT_S, _RECENT_OFFSETS = 60.0, 1 << 18
"""How far back the reader of a member that keeps up can be."""

_WINDOW_OFFSETS_MIN, _WINDOW_OFFSETS_MAX = 16, 4096

_ANYTHING = Filter(frozenset())


class _Found(NamedTuple):
    """All entries below `end` that match a filter, each with its streams and slots."""

    matches: list[tuple[Offset, Filter]]
    end: Offset


class GroupScanner:
    """Runs the periodic scans and those for lag reports, for one leader term."""

    def __init__(self, context: TermContext) -> None:
        self._context = context
        self._periodic: asyncio.Task[None] | None = None
        self._for_reports: dict[asyncio.Task[None], None] = {}

    def start_if_needed(self) -> None:
        """Start the periodic scans, once there is a group."""
        if self._periodic is None and self._context.core.directory.entries(Kind.GROUP):
            self._periodic = self._context.spawn(self._run(), "scan for groups")

    def close(self) -> None:
        """Cancel all tasks, at the end of the term."""
        for task in filter(None, (self._periodic, *self._for_reports)):
            task.cancel()

    def scan_for_report(self, groups: Sequence[str], tail: Offset) -> None:
        """Scan in the background, for as long as the report waits."""

        async def scan() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(REPORT_WAIT_S):
                    for batch in _batches(self._context, groups):
                        await _scan_forward(self._context, batch, tail)

        task = self._context.spawn(scan(), "scan for a report")
        self._for_reports[task] = None
        task.add_done_callback(self._for_reports.pop)

    async def _run(self) -> None:
        context = self._context
        while True:
            await context.driver.sleep_coalesced(_EVERY_S)
            end = context.state.closed_until
            for batch in _batches(context, consumer_groups(context.core.directory)):
                empty = [group for group in batch if not group.has_owners]
                with suppress(TimeoutError):
                    async with asyncio.timeout(_TURN_S):
                        await _scan_forward(context, empty, end)
                await _advance_cursors(context, empty)
                await context.driver.sleep(0)


async def prepare_trim(context: TermContext, mark: Offset) -> None:
    """Find the groups that a trim up to `mark`, at most closed_until, would take nothing from.

    This has no time limit. After the trim, nobody could tell whether a group had missed a record.
    """
    backoff = RetryBackoff(context)
    while mark > context.state.trim_mark and not await _scan_for_trim(context, mark):
        await backoff.wait()


async def prepare_job_holds(context: TermContext, mark: Offset) -> None:
    """Like `prepare_trim`, for a deletion that the list of holds then limits."""
    if mark > context.state.trim_mark:
        context.core.group_handler.holds.skip_trimmed()
    await prepare_trim(context, mark)


async def scan_for_jobs(context: TermContext, stream: StreamId, end: Offset) -> None:
    """Find the first unfinished job below `end` of each queue that holds a stream."""
    holds, backoff = context.core.group_handler.holds, RetryBackoff(context)
    queues = holds.of_streams({stream: end}, [HoldKind.QUEUE])
    for batch in _batches(context, [each.holder + QUEUE_GROUP_SUFFIX for each in queues]):
        while not await _scan_forward(context, batch, end):
            await backoff.wait()


async def _scan_for_trim(context: TermContext, mark: Offset) -> bool:
    """Scan for all groups, and replicate the result. Return False if a Read has failed."""
    groups: list[GroupSessions] = []
    for batch in _batches(context, consumer_groups(context.core.directory)):
        groups += batch
        if not await _scan_forward(context, batch, mark):
            return False
        await context.driver.sleep(0)
    if context.core.ages.age_s(Offset(mark - 1)) < _RECENT_S:
        for group in groups:
            is_behind = group.has_owners and group.frontier.offset < mark
            if is_behind and not await _scan_backward(context, group, mark):
                return False
    await _advance_cursors(context, groups)
    return True


def _batches(context: TermContext, names: Iterable[str]) -> Iterator[list[GroupSessions]]:
    """Yield lists of existing groups whose streams fit in one filter."""
    batch: list[GroupSessions] = []
    streams: frozenset[StreamId] = frozenset()
    for name in names:
        if (group := context.core.group_handler.sessions(name)) is None:
            continue
        if len(streams | group.streams) > FILTER_STREAMS_MAX or len(batch) == _GROUPS_PER_SCAN_MAX:
            yield batch
            batch, streams = [], frozenset()
        batch.append(group)
        streams |= group.streams
    if batch:
        yield batch


async def _advance_cursors(context: TermContext, groups: Sequence[GroupSessions]) -> None:
    """Replicate the result of the scans, so that it survives a failover.

    A command does not apply to slots whose owner has changed meanwhile, so they need another.
    """
    for _ in range(_ADVANCE_ROUNDS_MAX):
        is_complete = True
        for command in context.core.group_handler.cursor_advances(groups):
            is_complete = False
            await context.decide(command)
        if is_complete:
            return


async def _scan_forward(context: TermContext, groups: Sequence[GroupSessions], end: Offset) -> bool:
    """Scan until each group's first pending record is known, or known to be at `end` or above.

    Returns False if a Read has failed.
    """
    # A busy stream matches at once, and then one entry is enough.
    bytes_max = 1
    while True:
        todo = [(group, group.frontier) for group in groups]
        todo = [each for each in todo if each[1].needs_scan(context.state.trim_mark, end)]
        if not todo:
            return True
        # Groups at the same offset share the Reads. Those with the least left to scan go first.
        start = max(frontier.offset for _, frontier in todo)
        todo = [(group, frontier) for group, frontier in todo if frontier.offset == start]
        streams, bits = frozenset[StreamId](), 0
        for group, frontier in todo:
            streams, bits = streams | group.streams, bits | frontier.bits
        found = await _read(context, Range(start, end), Filter(streams, bits), bytes_max)
        if found is None:
            return False
        for group, frontier in todo:
            own = Filter(group.streams, frontier.bits)
            matches = ((at, entry.slots) for at, entry in found.matches if own.overlaps(entry))
            group.gaps.add_scanned(frontier, *next(matches, (found.end, 0)))
        bytes_max = PART_BYTES_MAX


async def _scan_backward(context: TermContext, group: GroupSessions, mark: Offset) -> bool:
    """Find the last entries below `mark` that a group's members need; False if a Read has failed.

    A member reads ahead of its cursor, so it has missed nothing if it has read those entries.
    """
    floor = Offset(max(context.state.trim_mark, group.frontier.offset, mark - _RECENT_OFFSETS))
    starts, end, width, bits = [mark] * SLOT_BITS, mark, _WINDOW_OFFSETS_MIN, ALL_SLOTS
    uses_stored_slots = group.uses_stored_slots
    while bits and end > floor:
        start = at = Offset(max(floor, end - width))
        window, unmatched = dict.fromkeys(each_bit(bits), start), bits
        while at < end:
            only = Filter(group.streams, bits)
            if (found := await _read(context, Range(at, end), only, PART_BYTES_MAX)) is None:
                return False
            for offset, entry in found.matches:
                matched = bits & entry.slots if uses_stored_slots else bits
                window |= dict.fromkeys(each_bit(matched), Offset(offset + 1))
                unmatched &= ~matched
            at = found.end
        starts = [window.get(bit, known) for bit, known in enumerate(starts)]
        end, width, bits = start, min(2 * width, _WINDOW_OFFSETS_MAX), unmatched
    group.gaps.add_trimmed(starts, mark)
    return True


async def _read(context: TermContext, wanted: Range, only: Filter, bytes_max: int) -> _Found | None:
    """Send one Read to each chain. Return None if that covers no offset."""
    layout = context.state.active
    segment = layout.segment_of(wanted.start)
    wanted = Range(wanted.start, min(wanted.end, segment.end or wanted.end))
    spans = [span for span in spans_of(layout, segment) if span.offsets(*wanted)]
    if not (spans or segment.is_skipped):
        return None
    results = await asyncio.gather(
        *(_read_chain(context, span, wanted, only, bytes_max) for span in spans if span.units)
    )
    end = min([wanted.end, *(each.end for each in results)])
    matches = [match for each in results for match in each.matches if match[0] < end]
    # Members must hear of the loss of an abandoned chain. The ends of its range suffice for that.
    lost = [span.offsets(wanted.start, end) for span in spans if not span.units]
    matches += [(Offset(at), _ANYTHING) for each in lost for at in (*each[:1], *each[-1:])]
    return _Found(sorted(matches, key=lambda match: match[0]), end) if end > wanted.start else None


async def _read_chain(
    context: TermContext, span: ChainSpan, wanted: Range, only: Filter, bytes_max: int
) -> _Found:
    """Read from one chain. The result ends at the first offset that the unit has not covered."""
    first, epoch = span.first_from(wanted.start), span.layout.epoch
    message = ReadFiltered(
        context.driver.new_request(), epoch, first, wanted.end, bytes_max, _READ_WAIT_MS, 0,
        only.slots, tuple(sorted(only.streams)),
    )  # fmt: skip
    budget_s = _READ_WAIT_MS / 1000 + context.settings.probe_budget_s
    reply = await context.ask(span.tail_unit.address, message, budget_s)
    if not isinstance(reply, Entries) or reply.epoch != epoch:
        return _Found([], first)
    if (stop_mark(reply) or reply.trim_mark) > first:
        return _Found([], first)
    # A damaged or lost entry may be of any stream.
    listed = [
        (each.offset, streams_in(each.entry) if each.state is State.DATA else _ANYTHING)
        for each in reply.entries
        if each.state is not State.JUNK
    ]
    return _Found([each for each in listed if only.overlaps(each[1])], span.first_from(reply.end))
