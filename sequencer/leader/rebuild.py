"""Rebuilds: a unit copies the old entries of its chain while appends and reads continue.

The leader lists the chain's entries and sends the list, in batches, to the new unit, which copies
what it lacks, verifies all of it and acknowledges. Progress is recorded in the replicated state, so
a rebuild resumes after an election or a restart. Only closed offsets are copied: at others the
chain can still change, and the copy could miss a value.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from functools import partial

from corfu.cluster.layout import Layout
from corfu.config import BLOCK_OFFSETS
from corfu.messages import Reason, Rebuild, RebuildDone, Refused
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.model import RecordRebuilt, ReplicaState
from corfu.sequencer.units.planner import RebuildTask, rebuilds
from corfu.types import Offset, UnitId

from .chain_listing import ChainLister, RebuildBatch
from .context import RetryBackoff, TermContext
from .space_monitor import SpaceMonitor

_RECORD_OFFSETS = 16 * BLOCK_OFFSETS
_RECORD_BYTES = 64 << 20
_RECORD_S = 10.0
"""A rebuild's progress is recorded after this many offsets, bytes or seconds."""

_WINDOW_MAX = 4
"""Most batches in flight."""

_BATCH_S_MAX = 0.25
"""The window halves if a batch takes longer. Appends and probes wait for the same disks."""

_BUSY_S = 0.01
"""The first pause before a batch is sent again to a busy unit. It doubles with each refusal."""

_REST_S_MAX = 0.05
"""Maximum pause after a batch, on top of the time that the rate limit allots to its bytes."""


def rest_s(settings: SequencerSettings, worked_s: float, copied_bytes: int) -> float:
    """Return how long a rebuild pauses after copying `copied_bytes` in `worked_s`.

    The pause leaves most of each disk's capacity to appends.
    """
    if not settings.rebuild_bytes_s:
        return 0.0
    bytes_s = copied_bytes / settings.rebuild_bytes_s
    # If few bytes take long, the CPUs are busy, not the disks. An equally long pause would only
    # delay restoring redundancy, by minutes when there are many small entries.
    share_s = min(worked_s / settings.rebuild_share - worked_s, _REST_S_MAX + bytes_s)
    return max(share_s, bytes_s - worked_s, 0.0)


def _missing_until(state: ReplicaState, task: RebuildTask, start: Offset, end: Offset) -> Offset:
    """Return the first offset of a range from which the unit retains entries, or else its end."""
    place = (task.unit.id, task.chains, task.chain)
    starts = (done.start for done in state.rebuilt if (done.unit, done.chains, done.chain) == place)
    return min((at for at in starts if start < at < end), default=end)


class _Pipeline:
    """The batches of a rebuild that are in flight. All offsets below `reached` are acknowledged."""

    def __init__(self, context: TermContext, start: Offset) -> None:
        self.reached = start
        self.has_failed = False
        self._context = context
        self._in_flight: deque[tuple[Offset, asyncio.Task[int | None]]] = deque()
        self._rested_at = context.now()
        self._copied_bytes = 0
        """The bytes that were copied since `_rested_at`."""

    def add(self, end: Offset, copy: asyncio.Task[int | None]) -> None:
        """Add the next batch. Its task returns the bytes copied, or None if it has failed."""
        self._in_flight.append((end, copy))

    async def wait(self, in_flight_max: int) -> None:
        """Wait until at most this many batches are in flight, and the rate limit allows more."""
        if len(self._in_flight) <= in_flight_max:
            return
        while len(self._in_flight) > in_flight_max or (self._in_flight and self._rest_s()):
            end, copy = self._in_flight.popleft()
            copied = await copy
            self._copied_bytes += copied or 0
            # Rule `rebuilt-in-order`: the batches after a failed one do not count.
            self.has_failed |= copied is None
            if not self.has_failed:
                self.reached = end
        await self._context.driver.sleep(self._rest_s())
        self._rested_at = self._context.now()
        self._copied_bytes = 0

    def cancel(self) -> None:
        """Stop waiting for the batches in flight."""
        for _, copy in self._in_flight:
            copy.cancel()

    def _rest_s(self) -> float:
        context = self._context
        return rest_s(context.settings, context.now() - self._rested_at, self._copied_bytes)


class Rebuilder:
    """Runs the rebuilds of one epoch, one at a time and rate-limited."""

    def __init__(
        self,
        context: TermContext,
        layout: Layout,
        space: SpaceMonitor,
        is_paused: Callable[[RebuildTask], bool] = lambda _: False,
    ) -> None:
        """`is_paused` is True while a rebuild may turn out to be unnecessary."""
        self._is_paused = is_paused
        self._context = context
        self._layout = layout
        self._space = space
        self._logged: set[tuple[UnitId, Offset]] = set()
        self._refused: Reason | None = None
        self._lister = ChainLister(context, layout)
        self._window = 1
        """The number of batches that may be in flight."""

    async def run(self) -> None:
        """Rebuild until nothing is left to copy. Cancelled when the epoch ends."""
        context = self._context
        backoff = RetryBackoff(context)
        # The set of rebuilds changes only with the layout or its targets, which restart this.
        while todo := [each for each in self._tasks() if each.reached < each.end]:
            moved, before = False, context.state
            for task in todo:
                while not self._is_paused(task) and (at := self._reached(task)) < task.end:
                    copied = await self._copy(task, at)
                    if copied is None:
                        return
                    moved |= copied
                    if not copied:
                        # The source may be down for long, which must not block the other rebuilds.
                        break
            if moved:
                backoff.reset()
            else:
                paused = list(filter(self._is_paused, todo))
                await backoff.wait(until=partial(self._may_continue, before, paused))

    def _tasks(self) -> tuple[RebuildTask, ...]:
        state = self._context.state
        return rebuilds(state, self._context.core.capacity.targets(state))

    def _may_continue(self, before: ReplicaState, paused: list[RebuildTask]) -> bool:
        now = self._context.state
        has_closed = (now.closed_until, now.closed_for) != (before.closed_until, before.closed_for)
        return has_closed or not all(map(self._is_paused, paused))

    def _reached(self, task: RebuildTask) -> Offset:
        place = (task.unit, task.start, task.chains, task.chain)
        for now in self._tasks():
            if (now.unit, now.start, now.chains, now.chain) == place:
                return now.reached
        return task.end

    async def _copy(self, task: RebuildTask, start: Offset) -> bool | None:
        """Copy the next range of a rebuild, and record the progress.

        Returns True after progress, False if the copy must wait, and None if the epoch has ended.
        """
        context = self._context
        mark = context.state.trim_mark
        # Rule `trimmed-costs-nothing`: all trimmed offsets are one empty batch.
        end = min(task.end, mark if start < mark else Offset(start + _RECORD_OFFSETS))
        end = _missing_until(context.state, task, start, end)
        # A move reads all chains of its segment, and without units the result applies to all.
        read_from = () if task.moved_from else task.sources
        if context.state.closed_until_of(*read_from) < end:
            return False
        if (task.unit.id, task.start) not in self._logged:
            self._logged.add((task.unit.id, task.start))
            first = max(start, min(mark, task.end))
            chain = "-".join(str(id_) for id_ in task.sources)
            origin = "for a retired chain" if task.moved_from else f"chain {chain}"
            context.log(f"unit {task.unit.id} is rebuilt from {first} to {task.end}, {origin}")
        reached = await self._copy_range(task, start, end)
        if reached == start:
            return False
        outcome = await context.decide(
            RecordRebuilt(
                self._layout.epoch, task.unit.id, task.unit.incarnation, start, reached,
                task.chains, task.chain,
            )
        )  # fmt: skip
        if not outcome.accepted:
            context.log(f"a rebuild could not be recorded: {outcome.reason}")
        return True if outcome.accepted else None

    async def _copy_range(self, task: RebuildTask, start: Offset, end: Offset) -> Offset:
        """Copy a range until a limit or the first failure; return the offset reached."""
        pipeline = _Pipeline(self._context, start)
        listed: deque[RebuildBatch] = deque()
        at = start
        size = 0
        record_at = self._context.now() + _RECORD_S
        budget = self._space.move_budget(task.unit) if task.moved_from else math.inf
        try:
            while at < end and size < min(budget, _RECORD_BYTES) and not self._is_paused(task):
                if not listed:
                    listed += await self._lister.list_batches(task, at, end, budget)
                await pipeline.wait(self._window - 1)
                is_record_due = at > start and self._context.now() >= record_at
                if not listed or pipeline.has_failed or is_record_due:
                    break
                batch = listed.popleft()
                pipeline.add(batch.end, asyncio.ensure_future(self._copy_batch(task, batch)))
                at = batch.end
                size += batch.size
            await pipeline.wait(0)
        finally:
            pipeline.cancel()
            if task.moved_from and size:
                self._space.record_moved(task.unit, size)
        return pipeline.reached

    async def _copy_batch(self, task: RebuildTask, batch: RebuildBatch) -> int | None:
        """Have the unit copy and verify one batch; return the bytes copied, or None to retry."""
        context, unit = self._context, task.unit
        began = context.now()
        pause_s = _BUSY_S
        while True:
            message = Rebuild(
                context.driver.new_request(), self._layout.epoch, unit.id, unit.incarnation,
                context.state.trim_mark, context.state.closed_until_of(unit.id), batch.items,
            )  # fmt: skip
            reply = await context.ask(unit.address, message, 5 * context.settings.seal_s)
            is_busy = isinstance(reply, Refused) and reply.reason is Reason.BUSY
            if not is_busy or pause_s > context.settings.seal_s:
                break
            await context.driver.sleep(pause_s)
            pause_s *= 2
        is_fast = pause_s == _BUSY_S and context.now() - began <= _BATCH_S_MAX
        self._window = min(self._window + 1, _WINDOW_MAX) if is_fast else max(1, self._window // 2)
        if isinstance(reply, Refused) and reply.reason is not self._refused:
            self._refused = reply.reason
            remedy = ": add disk space" if reply.reason is Reason.NO_SPACE else ""
            context.log(f"unit {unit.id} refuses to be rebuilt: {reply.reason.name}{remedy}")
        if not isinstance(reply, RebuildDone) or (reply.unit, reply.incarnation) != (
            unit.id,
            unit.incarnation,
        ):
            if not isinstance(reply, Refused) or reply.reason is Reason.DAMAGED:
                self._lister.avoid_sources(batch)
            return None
        context.core.rebuild_copied_bytes += reply.copied_bytes
        return reply.copied_bytes
