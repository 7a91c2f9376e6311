"""Ends the hold of Kafka transactions on the space of a full cluster (rule `full-cluster-aborts`).

The leader only names an offset. The gateways abort the open transactions that begin below it, and
copy committed ones from the archive. Asynchronous, using only the ports.
"""

from __future__ import annotations

from corfu.cluster.features import ClusterFeature
from corfu.cluster.trim_holds import OVERDUE_CELL, LimitReason
from corfu.messages import Cell
from corfu.sequencer.state.archive import config_of
from corfu.sequencer.state.gateways import ChangeCell, cell_of
from corfu.sequencer.state.marks import EVICT_UNTIL, mark_of
from corfu.sequencer.state.retention import retention_of
from corfu.types import Offset, Range

from .archive_activation import StoredPolicies
from .context import TermContext
from .retention import SizeMeasurement
from .space_monitor import SpaceMonitor
from .trim_limit import current_holds

_POLL_S, _IDLE_POLL_S = 0.5, 2.0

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
        self._policies = StoredPolicies()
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
        due = await self._due_until(measurement)
        if due <= start or await measurement.below(due) < step_bytes:
            return None
        total = await measurement.below(state.closed_until)
        return max(start + 1, min(due, await measurement.start_of_newest(total - step_bytes)))

    async def _due_until(self, measurement: SizeMeasurement) -> Offset:
        """Return the offset below which space would be freed if there were no transaction."""
        context, core = self._context, self._context.core
        directory, closed = core.directory, context.state.closed_until
        trim_end, asked_at = core.capacity.held_trim
        due = [trim_end] if context.now() - asked_at < _TRIM_RETRY_S else []
        retention = current_holds(context).topics.extend(retention_of(directory))
        limits = [(retention.time_s, retention.size_bytes)]
        if (config := config_of(directory)) is not None:
            archivers = core.archive_handler.archivers(context.now())
            has_room = config.store or all(e.free_bytes >= _ARCHIVE_ROOM_BYTES for e in archivers)
            if archivers and has_room:
                return closed
            # On a shared disk, only deleted records free any space.
            due += [mark_of(directory, EVICT_UNTIL)] if archivers else []
            self._policies.update(directory)
            limits.append((self._policies.time_s, self._policies.size_bytes))
            limits = limits if archivers and not config.is_paused else []
        for time_s, size_bytes in limits:
            if time_s:
                due.append(core.ages_at(context.now()).older_than(time_s))
            if size_bytes:
                due.append(await measurement.start_of_newest(size_bytes))
        end = min(closed, max(due, default=Offset(0)))
        if config is not None:
            return end
        # Without an archive, the oldest hold stops the deletion of all streams.
        return min((each.offset for each in core.group_handler.holds.of_log(end)), default=end)
