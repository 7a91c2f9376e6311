"""Retention at the leader: sample the tail, measure the log, and trim it.

Asynchronous, using only the ports. Every age and size here is a lower bound, so no entry is deleted
too early.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Protocol

from msgspec.structs import replace

from corfu.cluster.layout import Layout, overlap
from corfu.messages import (
    MEASURE_OFFSETS,
    GetRetention,
    Measure,
    Measured,
    Message,
    Retention,
    RetentionIs,
    SetRetention,
)
from corfu.runtime.event_loop import wait_until_set
from corfu.sequencer.handlers.requests import RejectedError
from corfu.sequencer.state.directory import Kind
from corfu.sequencer.state.groups import consumer_groups
from corfu.sequencer.state.kept_streams import kept_streams_problem
from corfu.sequencer.state.model import RaiseTrimMark
from corfu.sequencer.state.retention import ChangeRetention, retention_of, retention_problem
from corfu.text.display import retention_text
from corfu.types import Offset, Range, RequestId, UnitId

from .context import TermContext
from .group_scanner import prepare_job_holds
from .trim_limit import current_holds, record_size_hold, request_limit

_BLOCKS_PER_TURN = 256
"""Blocks to sum before yielding to the event loop, so that token requests are served."""

_IDLE_SAMPLES = 100
"""How many times per retention period an idle log records the cluster clock.

Unrecorded time is lost if all replicas restart, and entries are then kept that much longer.
"""


_ARCHIVE_PERIOD_S = 3600
"""Stands for the retention period while the archive is on, where each stream may have its own."""

_POLICY_SAMPLE_S = 20.0
"""The longest interval between samples while streams have policies, which act that much later."""


class Activator(Protocol):
    """The part of `ArchiveActivator` that a change of the retention needs."""

    async def activate(self, reason: str, *, dry_run: bool = False) -> str | None:
        """Turn an idle archive on. Return why that is impossible, or None."""
        ...


class RetentionManager:
    """Enforces the retention policy and handles requests about it, for one leader term."""

    def __init__(self, context: TermContext, activator: Activator) -> None:
        self._context = context
        self._activator = activator
        self._sizes: dict[Range, int] = {}
        self._wake = asyncio.Event()
        self._deciding = asyncio.Lock()
        """Serialises policy changes and trims, so that no trim is proposed behind a change."""
        self._settled: tuple[Retention, Offset] | None = None
        """The policy and closed_until for which the size limit has already been enforced."""
        self._task: asyncio.Task[None] | None = None

    def start_if_ready(self) -> None:
        """Start the background task, once the directory is open."""
        if self._task is None and self._context.core.directory.is_open:
            self._task = self._context.spawn(self._run(), "retention")

    def wake(self) -> None:
        """Record a tail sample and enforce the policy now."""
        self._wake.set()

    def close(self) -> None:
        """Cancel the background task, at the end of the term."""
        if self._task is not None:
            self._task.cancel()

    @property
    def _retention(self) -> Retention:
        return retention_of(self._context.core.directory)

    @property
    def _enforced(self) -> Retention:
        """The policy, extended to what Kafka topics are configured to keep."""
        return current_holds(self._context).topics.extend(self._retention)

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            await self._record_tail()
            # With an archive, its worker enforces the policy.
            if not self._context.core.directory.has_archive:
                await self._trim()
            await self._update_holds()
            sample_s = self._context.settings.sample_s
            if self._context.core.directory.entries(Kind.POLICY):
                sample_s = min(sample_s, _POLICY_SAMPLE_S)
            await wait_until_set(self._wake, sample_s)

    async def _update_holds(self) -> None:
        """Forget the deletions that are no longer held, and find the groups that lag."""
        core = self._context.core
        core.group_handler.holds.refresh()
        for name in consumer_groups(core.directory) if core.directory.has_archive else ():
            core.group_handler.holds.check_lag(name)
            await self._context.driver.sleep(0)

    async def _record_tail(self) -> None:
        context = self._context
        state, time_s = context.state, self._retention.time_s
        ages = context.core.ages_at(context.now())
        # Sample closed_until, not the tail: a granted offset may be written much later.
        start = context.core.log_start
        if context.core.directory.has_archive:
            time_s = _ARCHIVE_PERIOD_S
        grown = state.closed_until > max(ages.recorded_tail, start)
        ageing = time_s and state.closed_until > start
        if grown or (ageing and ages.unrecorded_s * _IDLE_SAMPLES >= time_s):
            await context.decide(ages.sample_command(state.closed_until, start))

    async def _trim(self) -> None:
        context, retention = self._context, self._enforced
        by_size, checked = Offset(0), (retention, context.state.closed_until)
        if retention.size_bytes and checked != self._settled:
            measurement = SizeMeasurement(context, self._sizes)
            by_size = await measurement.start_of_newest(retention.size_bytes)
            self._settled = None if measurement.unmeasured else checked
        mark = self._mark(retention, by_size)
        await record_size_hold(context, is_held=mark < by_size)
        scanned = current_holds(context).allowed(mark)
        await prepare_job_holds(context, scanned)
        async with self._deciding:
            # A topic may have been configured to keep more in the meantime.
            allowed = current_holds(context).allowed(min(scanned, self._mark(retention, by_size)))
            allowed = context.core.group_handler.holds.allowed_mark(allowed)
            if retention == self._enforced and allowed > context.state.trim_mark:
                # All offsets below the mark are closed, and probes carry the mark to the units.
                await context.decide(RaiseTrimMark(allowed))
        if allowed < max(mark, by_size):
            self._settled = None
            await request_limit(context, mark)

    def _mark(self, retention: Retention, by_size: Offset) -> Offset:
        """Return the trim mark for a policy whose size limit alone would trim up to `by_size`."""
        context, ages = self._context, self._context.core.ages
        if longest_s := current_holds(context).topics.longest_s:
            by_size = min(by_size, ages.older_than(longest_s))
        by_time = ages.older_than(retention.time_s) if retention.time_s else Offset(0)
        return max(by_time, by_size, context.core.log_start)

    async def answer(self, request: GetRetention | SetRetention) -> Message:
        """Report, plan or change the retention. Raises RejectedError."""
        context = self._context
        if isinstance(request, GetRetention):
            if request.trial is not None:
                if refusal := await self._prepare(request.trial, dry_run=True):
                    raise RejectedError(refusal)
                return await self._plan(request.request, request.trial, measure=request.measure)
            retention = self._retention
            plan = await self._plan(request.request, self._enforced, measure=request.measure)
            return replace(plan, retention=retention)
        wanted = request.retention
        if (refusal := await self._change(wanted)) is not None:
            raise RejectedError(refusal)
        context.log(
            f"an operator sets the log to keep {retention_text(wanted.time_s, wanted.size_bytes)}"
        )
        self._wake.set()
        return await self._plan(request.request, wanted, measure=False)

    async def _change(self, wanted: Retention) -> str | None:
        """Set the policy, or return why it is refused."""
        async with self._deciding:
            if refusal := await self._prepare(wanted, dry_run=False):
                return refusal
            outcome = await self._context.decide(ChangeRetention(wanted))
        return None if outcome.accepted else outcome.reason

    async def _prepare(self, wanted: Retention, *, dry_run: bool) -> str | None:
        """Activate an idle archive if a policy needs that. Return why it is refused, or None."""
        context = self._context

        def refusal(remedy: str = "") -> str | None:
            directory, topics = context.core.directory, current_holds(context).topics
            # With the archive, topics hold the retention back until they have their own policies.
            if directory.has_archive:
                return None
            return (
                topics.refusal(wanted, remedy)
                or retention_problem(directory, wanted, remedy)
                or (kept_streams_problem(directory, remedy) if wanted.trims else None)
            )

        if (text := refusal()) is None or not context.core.directory.has_idle_archive:
            return text
        reason = "a retention beside tables or topics"
        problem = await self._activator.activate(reason, dry_run=dry_run)
        return problem and refusal(problem)

    async def _plan(
        self, request: RequestId, retention: Retention, *, measure: bool
    ) -> RetentionIs:
        """Return what a retention policy would trim now."""
        context = self._context
        state, mark = context.state, self._mark(retention, Offset(0))
        start = context.core.log_start
        oldest_s = int(context.core.ages.recorded_age_s(start))
        measurement, held, trimmable = SizeMeasurement(context, self._sizes), 0, 0
        if measure:
            if retention.size_bytes:
                by_size = await measurement.start_of_newest(retention.size_bytes)
                mark = self._mark(retention, by_size)
            held, trimmable = (
                await measurement.below(state.closed_until),
                await measurement.below(mark),
            )
        unmeasured = tuple(sorted(measurement.unmeasured))
        return RetentionIs(request, retention, start, mark, held, trimmable, oldest_s, unmeasured)


class SizeMeasurement:
    """One measurement of the closed part of the log, in bytes, collected block by block."""

    def __init__(self, context: TermContext, known: dict[Range, int]) -> None:
        """Start a measurement. `known` caches the sizes of whole blocks, which never change."""
        self._context = context
        self._start, self._end = context.state.trim_mark, context.state.closed_until
        self._known = known
        for trimmed in [block for block in known if block.start < self._start]:
            del known[trimmed]
        self._silent: set[UnitId] = set()
        self.unmeasured: set[UnitId] = set()
        """The units of chains that count as empty because none of their units replied."""

    async def below(self, end: Offset) -> int:
        """Return the number of bytes from the trim mark up to `end`."""
        return sum([await self._bytes_in(block) for block in self._blocks(end)])

    async def start_of_newest(self, wanted: int) -> Offset:
        """Return the highest offset that keeps at least `wanted` bytes; else the trim mark."""
        for block in self._blocks(self._end):
            found = await self._bytes_in(block)
            if found >= wanted:
                enough, too_few = block
                while too_few - enough > 1:
                    middle = Offset((enough + too_few) // 2)
                    if await self._bytes_in(Range(middle, block.end)) >= wanted:
                        enough = middle
                    else:
                        too_few = middle
                return enough
            wanted -= found
        return self._start

    def _blocks(self, end: Offset) -> Iterator[Range]:
        """Yield the blocks from `end` down to the trim mark."""
        for part in reversed(self._context.state.active.unskipped(self._start, end)):
            end = part.end
            while end > part.start:
                start = max(part.start, Offset((end - 1) // MEASURE_OFFSETS * MEASURE_OFFSETS))
                yield Range(start, end)
                end = start

    async def _bytes_in(self, offsets: Range) -> int:
        if offsets.start % (_BLOCKS_PER_TURN * MEASURE_OFFSETS) == 0:
            await self._context.driver.sleep(0)
        if offsets in self._known:
            return self._known[offsets]
        layout = self._context.state.active
        asks = [
            self._ask_chain(layout, chain, part, len(segment.chains), number)
            for segment in layout.segments
            if (part := overlap(segment, offsets)).start < part.end
            for number, chain in enumerate(segment.chains)
        ]
        found = sum(await asyncio.gather(*asks))
        if offsets.end - offsets.start == MEASURE_OFFSETS and not self.unmeasured:
            self._known[offsets] = found
        return found

    async def _ask_chain(
        self, layout: Layout, chain: tuple[UnitId, ...], part: Range, chains: int, number: int
    ) -> int:
        context = self._context
        for id_ in reversed(chain):
            if id_ not in self._silent:
                ask = Measure(context.driver.new_request(), part.start, part.end, chains, number)
                reply = await context.ask(
                    layout.unit(id_).address, ask, context.settings.probe_budget_s
                )
                if isinstance(reply, Measured):
                    return reply.size_bytes
                self._silent.add(id_)
        self.unmeasured.update(chain)
        return 0
