"""Ends the hold of Kafka transactions on the space of a full cluster (rule `full-cluster-aborts`).

The leader only names an offset. The gateways abort the open transactions that begin below it, and
copy committed ones from the archive. Asynchronous, using only the ports.
"""

from __future__ import annotations

from collections import defaultdict

from corfu.cluster.chain_span import spans_of
from corfu.cluster.features import ClusterFeature
from corfu.cluster.layout import overlap
from corfu.cluster.trim_holds import OVERDUE_CELL, LimitReason
from corfu.formats.labels import NO_STREAM
from corfu.formats.stream_totals import Total, decode_totals
from corfu.messages import PENDING_STREAM, Cell, GetTotals, Retention, TotalsAre
from corfu.sequencer.state.archive import config_of
from corfu.sequencer.state.gateways import ChangeCell, cell_of
from corfu.sequencer.state.marks import EVICT_UNTIL, mark_of
from corfu.sequencer.state.policies import state_of
from corfu.sequencer.state.retention import retention_of
from corfu.types import Offset, Range, StreamId

from .context import TermContext
from .retention import SizeMeasurement
from .space_monitor import SpaceMonitor
from .trim_limit import current_holds

_POLL_S, _IDLE_POLL_S = 0.5, 2.0
_ASK_S = 2.0

_GRACE_S = 3.0
"""Time for the units to free what lies below the limit, and for a transaction to end by itself."""

_TRIM_RETRY_S = 5.0
"""A client whose trim is held back repeats it within this time, unless it has given up."""

_ARCHIVE_ROOM_BYTES = 512 << 20
"""An archiver with this much free space does not share a disk with a full unit."""


class FullClusterMonitor:
    """Watches for a cluster that is full only because of a transaction, for one leader term."""

    def __init__(self, context: TermContext, space: SpaceMonitor) -> None:
        self._context = context
        self._space = space
        self._sizes: dict[Range, int] = {}

    async def run(self) -> None:
        """Check periodically, until cancelled."""
        context = self._context
        since, mark = context.now(), context.state.trim_mark
        while True:
            file_bytes = self._space.full_file_bytes()
            end = await self._overdue_until(file_bytes) if file_bytes and self._is_held() else None
            if end is None or mark != context.state.trim_mark:
                since, mark = context.now(), context.state.trim_mark
            elif context.now() - since >= _GRACE_S and self._is_held():
                context.log(
                    "WARNING: the cluster is full, so Kafka transactions lose their hold on the "
                    f"offsets below {end:,}"
                )
                await context.decide(ChangeCell(Cell(OVERDUE_CELL, end, b"")))
            await context.driver.sleep_coalesced(_POLL_S if file_bytes else _IDLE_POLL_S)

    def _is_held(self) -> bool:
        """Return True if the units have dropped everything below a transaction's oldest batch."""
        context, directory = self._context, self._context.core.directory
        limit, overdue = current_holds(context).limit, cell_of(directory, OVERDUE_CELL)
        return (
            # A gateway of release 0.6 would give up the copies of evicted batches.
            directory.is_enabled(ClusterFeature.RELEASE_0_7)
            and limit is not None
            and limit.reason is LimitReason.TRANSACTION
            and limit.offset <= context.state.trim_mark
            and (overdue is None or overdue.number <= limit.offset)
        )

    async def _overdue_until(self, file_bytes: int) -> int | None:
        """Return the offset below which each chain frees one file; None if that is not due."""
        state = self._context.state
        start, step_bytes = state.trim_mark, file_bytes * len(state.active.open_segment.chains)
        measurement = SizeMeasurement(self._context, self._sizes)
        due = await self._due_until(measurement, step_bytes)
        if due <= start or await measurement.below(due) < step_bytes:
            return None
        total = await measurement.below(state.closed_until)
        return max(start + 1, min(due, await measurement.start_of_newest(total - step_bytes)))

    async def _due_until(self, measurement: SizeMeasurement, step_bytes: int) -> Offset:
        """Return the offset below which space would be freed if there were no transaction."""
        context, core = self._context, self._context.core
        closed = context.state.closed_until
        trim_end, asked_at = core.capacity.held_trim
        end = min(closed, trim_end) if context.now() - asked_at < _TRIM_RETRY_S else Offset(0)
        retention = current_holds(context).topics.extend(retention_of(core.directory))
        if (config := config_of(core.directory)) is not None:
            if not (archivers := core.archive_handler.archivers(context.now())):
                return end
            has_room = config.store or all(e.free_bytes >= _ARCHIVE_ROOM_BYTES for e in archivers)
            # On a disk that the archive shares with a unit, only deleted records free any space.
            applied = None if config.is_paused else retention
            return closed if has_room or await self._due_bytes(applied) >= step_bytes else end
        if retention.time_s:
            end = max(end, core.ages_at(context.now()).older_than(retention.time_s))
        if retention.size_bytes:
            end = max(end, await measurement.start_of_newest(retention.size_bytes))
        # Without an archive, the oldest hold stops the deletion of all streams.
        return min((each.offset for each in core.group_handler.holds.of_log(end)), default=end)

    async def _due_bytes(self, retention: Retention | None) -> int:
        """Estimate the deleted and expired bytes on the units. With None, no policy applies."""
        context, directory = self._context, self._context.core.directory
        ages, due = context.core.ages_at(context.now()), 0
        for stream, totals in (await self._totals()).items():
            state = state_of(directory, stream)
            start, size = state.start, sum(each[3] for each in totals)
            if stream == directory.stream_id(PENDING_STREAM):
                # The units do not know the topics of transactional batches.
                start = mark_of(directory, EVICT_UNTIL)
            limits = retention and (retention if state.policy.inherits else state.policy)
            if limits and limits.time_s:
                start = max(start, ages.older_than(limits.time_s))
            deleted = sum(
                part * (min(start, last + 1) - first) // (last + 1 - first)
                for *_, part, first, last in totals
                if first < start
            )
            due += max(deleted, size - limits.size_bytes if limits and limits.size_bytes else 0)
        return due

    async def _totals(self) -> dict[StreamId, list[Total]]:
        """Return each stream's totals in the closed log, as far as the units have indexed it."""
        state, found = self._context.state, defaultdict[StreamId, list[Total]](list)
        for segment in state.active.segments:
            start, end = overlap(segment, Range(state.trim_mark, state.closed_until))
            for span in (each for each in spans_of(state.active, segment) if each.units):
                at, first_stream = span.first_from(start), NO_STREAM
                while at < end:
                    request = GetTotals(self._context.driver.new_request(), at, end, first_stream)
                    reply = await self._context.ask(span.tail_unit.address, request, _ASK_S)
                    if not isinstance(reply, TotalsAre) or reply.end <= at:
                        break
                    for total in decode_totals(reply.totals or b""):
                        found[total[0]].append(total)
                        first_stream = StreamId(total[0] + 1)
                    if not reply.more:
                        at, first_stream = span.first_from(reply.end), NO_STREAM
        return found
