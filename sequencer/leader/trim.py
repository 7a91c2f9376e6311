"""Closing and trimming of old offsets, by the leader.

A trim closes the offsets to be deleted, has Paxos choose the new trim mark, and sends the mark to
every unit. Asynchronous, using only the ports.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from corfu.cluster.generations import generation_of
from corfu.cluster.holds import PERMANENT_KINDS
from corfu.cluster.layout import Layout, Unit
from corfu.cluster.maintenance import attached_units
from corfu.messages import (
    Fill,
    Filled,
    GenerationTrimTo,
    Rejected,
    Rejection,
    Trim,
    Trimmed,
    TrimReached,
    TrimTo,
)
from corfu.sequencer.state.archive import RaiseLogStart
from corfu.sequencer.state.closing import OpenRange, open_ranges
from corfu.sequencer.state.model import CloseLiveChains, CloseUntil, RaiseTrimMark
from corfu.types import OFFSET_MAX, Offset, UnitId

from .archive_activation import ArchiveActivator
from .context import RetryBackoff, TermContext
from .group_scanner import prepare_job_holds, prepare_trim
from .holds import archive_problem, completed_mark, hold_rejection, trim_streams, wait_for_eviction
from .trim_limit import current_holds, limit_rejection, wait_for_limit

# Closing: the leader settles all old offsets with range fills, and then raises closed_until.
#
# This decides the unused part of the previous window, half-written offsets, and holes whose writer
# is gone. CloseUntil is proposed only on the replies of the tail units of one activated epoch.

_STEP_OFFSETS = 1 << 18
"""Maximum offsets closed per command, so that closed_until advances during long ranges too."""

_HOLE_AGE_S_MAX = 8.0
"""Limit on the extra time that slow writers get, so that no report can stop the closing."""


class OffsetCloser:
    """Advances closed_until in one epoch: first up to T, then over offsets granted a while ago."""

    def __init__(self, context: TermContext, layout: Layout, unsealed: frozenset[UnitId]) -> None:
        """With `unsealed` units, it closes only the other chains (rule `live-chains-close`)."""
        self._context = context
        self._layout = layout
        self._unsealed = unsealed
        self._tails: deque[tuple[float, Offset]] = deque()
        """Samples of the tail, each with the time from which the offsets below it are closed."""
        self._old_tail = layout.first_offset
        self._wanted = layout.first_offset
        self._wake = asyncio.Event()

    @property
    def _reached(self) -> Offset:
        if self._unsealed:
            return min((each.start for each in self._live_ranges()), default=OFFSET_MAX)
        return self._context.state.closed_until

    def _live_ranges(self) -> list[OpenRange]:
        ranges = open_ranges(self._context.state)
        return [each for each in ranges if self._unsealed.isdisjoint(each.chain)]

    def close_now(self, until: Offset) -> None:
        """Close the offsets below `until` (at most the tail) without waiting for them to age."""
        self._wanted = max(self._wanted, until)
        self._wake.set()

    async def run(self) -> None:
        """Close offsets until cancelled. `watch` must run concurrently."""
        while True:
            self._wake.clear()
            target = self._target()
            if target > self._reached:
                await self._close(target)
            else:
                await self._wake.wait()

    async def watch(self) -> None:
        """Wake `run` periodically if granted offsets have become old enough to close.

        The period is long because each close delays appends: it is work for all units, and needs a
        Paxos round.
        """
        context = self._context
        while True:
            await context.driver.sleep_coalesced(context.settings.hole_sweep_s)
            if self._target() > self._reached:
                self._wake.set()

    def _target(self) -> Offset:
        """Return the offset to close up to: the highest of T, the aged tail and any request."""
        context = self._context
        tail = context.core.recent_tail
        if tail is None:
            return self._layout.first_offset
        now = context.now()
        if not self._tails or self._tails[-1][1] < tail:
            # A large append holds its token while it writes its parts. If that takes longer than
            # the usual wait, every attempt would otherwise lose its offset to this fill.
            slowest_s = min(2 * context.core.write_p99_s(now), _HOLE_AGE_S_MAX)
            self._tails.append((now + max(context.settings.hole_sweep_s, slowest_s), tail))
        while self._tails and now >= self._tails[0][0]:
            self._old_tail = max(self._old_tail, self._tails.popleft()[1])
        # Never above the tail: a fill there would put junk at an offset not yet granted.
        return min(tail, max(self._old_tail, self._wanted))

    async def _close(self, target: Offset) -> None:
        context = self._context
        closed = self._reached
        # Skipped offsets have no chain to fill, and so do not count towards the step.
        first = min((each.start for each in self._live_ranges()), default=closed)
        until = min(target, Offset(first + _STEP_OFFSETS))
        parts = (
            each._replace(start=max(each.start, closed), end=min(each.end, until))
            for each in self._live_ranges()
        )
        await asyncio.gather(*(self._fill(part) for part in parts if part.start < part.end))
        # Rule `unsealed-stays-open`.
        command = CloseLiveChains if self._unsealed else CloseUntil
        outcome = await context.decide(command(self._layout.epoch, until))
        if not outcome.accepted:
            context.log(f"closed_until stays at {context.state.closed_until}: {outcome.reason}")
            await RetryBackoff(context).wait()

    async def _fill(self, part: OpenRange) -> None:
        """Settle a chain's offsets; return once its tail unit has confirmed all."""
        context, layout = self._context, self._layout
        head = layout.unit(part.chain[0])
        backoff = RetryBackoff(context)
        index, chains = part.stripe, part.stripes
        offset = _first_of_chain(part.start, index, chains)
        while offset < part.end:
            fill = Fill(
                context.driver.new_request(), layout.epoch, offset, part.end, only_if_written=False
            )
            reply = await context.ask(head.address, fill, context.settings.seal_s)
            if (
                isinstance(reply, Filled)
                and (reply.epoch, reply.offset) == (layout.epoch, offset)
                and offset < reply.end <= part.end
            ):
                context.core.slow_clients.record_junk(reply.junk, index, chains, context.now())
                offset = _first_of_chain(reply.end, index, chains)
                backoff.reset()
            else:
                # A refusal settles nothing. The layout is not installed yet, the unit is busy, or
                # an offset is in doubt.
                await backoff.wait()


def _first_of_chain(start: Offset, index: int, chains: int) -> Offset:
    """Return the first offset at or above `start` that belongs to chain `index`."""
    return Offset(start + (index - start) % chains)


def heads_of(layout: Layout) -> frozenset[UnitId]:
    """Return the units that are the head of some chain."""
    return frozenset(chain[0] for segment in layout.segments for chain in segment.chains if chain)


FREEING_S = 3.0
"""How long a trim that reports freed space waits for the units to finish freeing.

A unit forgets about 500,000 offsets in 150 ms, and frees 4 journal files in 50 ms.
"""

_CLOSE_POLL_S = 0.01
_FREEING_POLL_S = 0.05


class TrimOperation:
    """One client's trim, from the request to the reply."""

    def __init__(
        self,
        context: TermContext,
        closer: Callable[[], OffsetCloser | None],
        activator: ArchiveActivator,
    ) -> None:
        """Prepare a trim.

        Args:
            context: The context of the leader's term.
            closer: Returns the `OffsetCloser` of the current epoch; None if none is served yet.
            activator: Activates an idle archive, if it must keep held records.
        """
        self._context = context
        self._closer = closer
        self._activator = activator
        self._holds = context.core.group_handler.holds
        self._before: dict[Unit, Trimmed] = {}
        self._after: dict[Unit, Trimmed] = {}
        self._streams_start = Offset(0)
        """The start that this trim has given to the streams without holds."""
        self._problem: str | None = None
        """Why the archive cannot keep the held records, if this trim has stopped at one."""

    async def run(self, request: Trim) -> TrimReached | Rejected:
        """Trim, and return the reply once every unit of the active layout has stored the mark.

        A trim beyond the trim limit is rejected, but still deletes everything below the limit. On a
        full disk, the gateways may need that space to raise it. Unless it is forced, a trim that
        needs the archive and cannot use it is rejected too: at once for a table or a policy, and
        for any other hold after it has deleted everything below that.
        """
        context = self._context
        mark_before, tail = completed_mark(context), context.core.tail
        target = request.mark if tail is None else min(request.mark, tail)
        if refusal := await self._refusal(request, target):
            return refusal
        if request.count_freed:
            # Take the baseline before the mark is chosen, because probes also carry the mark to the
            # units, and the space freed then must count.
            await self._ask_each(attached_units(context.state.active), mark_before, self._before)
        await wait_for_limit(context, target)
        allowed = current_holds(context).allowed(target)
        is_due = allowed == target or allowed > context.core.log_start
        if is_due and (refusal := await self._choose(request, allowed)):
            return refusal
        mark = context.core.log_start
        if mark < target:
            if self._streams_start < target:
                if self._problem and (holds := self._holds.of_log(target)):
                    span = mark, target
                    return hold_rejection(context, request.request, holds, span, self._problem)
                return limit_rejection(context, request.request, target)
            if not await wait_for_eviction(context, target):
                # This is no refusal. `AwaitDeletion` names the obstacle.
                delay = "it is stored, and takes effect once the held records are archived"
                return Rejected(request.request, context.state.active.epoch, Rejection.BUSY, delay)
        # Once every unit of the active layout has the mark durably, none returns a trimmed value
        # again. With an archive their mark may be higher, and the deletion of a stream needs that.
        # A detached unit gets the mark with its next seal.
        units_mark = max(mark, context.state.trim_mark)
        while lacking := [u for u in attached_units(context.state.active) if u not in self._after]:
            await asyncio.gather(*(self._push(unit, units_mark) for unit in lacking))
        if request.count_freed:
            await self._wait_for_freeing(mark)
        return self._reached(request, mark_before, mark)

    async def _refusal(self, request: Trim, mark: Offset) -> Rejected | None:
        context = self._context
        if request.is_forced:
            return None
        if not (holds := self._holds.of_log(mark, PERMANENT_KINDS)):
            return None
        if (problem := await archive_problem(context, self._activator, mark)) is None:
            return None
        self._holds.record_trim(mark)
        span = context.core.log_start, mark
        return hold_rejection(context, request.request, holds, span, problem)

    async def _choose(self, request: Trim, target: Offset) -> Rejected | None:
        """Close the offsets below `target`, and have Paxos choose the new trim mark."""
        context = self._context
        prepare = prepare_trim if request.is_forced else prepare_job_holds
        if context.state.closed_until < target:
            # Trim the closed part first, through the probes. A unit with a full disk may need that
            # space before it can store the junk that closes the rest.
            closed = context.state.closed_until
            await prepare(context, closed)
            if refusal := await self._delete_below(request, closed):
                return refusal
        # Trimmed offsets must be decided. Otherwise one slow writer could be told that its entry is
        # in the log after it was trimmed, and another that it is not.
        while context.state.closed_until < target:
            closer = self._closer()
            if closer is not None:
                closer.close_now(target)
            await context.driver.sleep(_CLOSE_POLL_S)
        await prepare(context, target)
        # A gateway that started in the meantime may have set a limit.
        return await self._delete_below(request, current_holds(context).allowed(target))

    async def _delete_below(self, request: Trim, mark: Offset) -> Rejected | None:
        # A table may have been created while the offsets were being closed.
        if refusal := await self._refusal(request, mark):
            return refusal
        context = self._context
        if request.is_forced:
            await self._raise_log_start(mark)
            return None
        if self._problem is None and self._holds.of_log(mark):
            self._holds.record_trim(mark)
            self._problem = await archive_problem(context, self._activator, mark)
        # Nothing waits between this list and the proposal, so a new hold is applied after it.
        log_start = min((each.offset for each in self._holds.of_log(mark)), default=mark)
        await self._raise_log_start(log_start)
        if log_start < mark and self._problem is None:
            self._streams_start = await trim_streams(context, mark)
        return None

    async def _raise_log_start(self, mark: Offset) -> None:
        if self._context.core.directory.has_archive:
            await self._context.decide(RaiseLogStart(mark))
        await self._context.decide(RaiseTrimMark(mark))

    async def _push(self, unit: Unit, mark: Offset) -> None:
        """Send the trim mark to a unit, retrying for as long as the unit is in the layout."""
        backoff = RetryBackoff(self._context)
        while unit in attached_units(self._context.state.active):
            reply = await self._ask(unit, mark, self._context.settings.seal_s)
            if reply is not None and reply.mark >= mark:
                self._after[unit] = reply
                return
            await backoff.wait()

    async def _wait_for_freeing(self, mark: Offset) -> None:
        """Wait, for at most `FREEING_S`, until the units have freed what they can."""
        context = self._context
        give_up = context.now() + FREEING_S
        while context.now() < give_up:
            # A unit that has left the layout is not waited for.
            listed = attached_units(context.state.active)
            freeing = [u for u, reply in self._after.items() if reply.freeing and u in listed]
            if not freeing:
                return
            await context.driver.sleep(_FREEING_POLL_S)
            await self._ask_each(tuple(freeing), mark, self._after)

    async def _ask_each(
        self, units: tuple[Unit, ...], mark: Offset, answers: dict[Unit, Trimmed]
    ) -> None:
        """Send `mark` once to each unit, and store the replies in `answers`."""
        budget_s = self._context.settings.probe_budget_s
        replies = await asyncio.gather(*(self._ask(unit, mark, budget_s) for unit in units))
        heard = zip(units, replies, strict=True)
        answers.update({unit: reply for unit, reply in heard if reply is not None})

    async def _ask(self, unit: Unit, mark: Offset, budget_s: float) -> Trimmed | None:
        context = self._context
        fields = (
            context.driver.new_request(), unit.id, unit.incarnation,
            mark, context.state.closed_until_of(unit.id),
        )  # fmt: skip
        generation = generation_of(context.state.last_epoch)
        message = GenerationTrimTo(*fields, generation) if generation else TrimTo(*fields)
        reply = await context.ask(unit.address, message, budget_s)
        if not isinstance(reply, Trimmed):
            return None
        if (reply.unit, reply.incarnation) != (unit.id, unit.incarnation):
            return None
        return reply

    def _reached(self, request: Trim, mark_before: Offset, mark: Offset) -> TrimReached:
        files = freed = 0
        at_least = not request.count_freed
        units = attached_units(self._context.state.active)
        for unit in units:
            before, after = self._before.get(unit), self._after.get(unit)
            if after is None or after.freeing:
                at_least = True
            if after is None or before is None:
                # The unit did not reply when the trim began, so its baseline is unknown.
                at_least = True
                continue
            # A unit that has restarted in the meantime counts from 0 again.
            restarted = after.freed_files < before.freed_files
            at_least = at_least or restarted
            files += after.freed_files - (0 if restarted else before.freed_files)
            freed += after.freed_bytes - (0 if restarted else before.freed_bytes)
        return TrimReached(
            request.request, self._context.state.active.epoch, mark, mark_before,
            files, freed, len(units), at_least,
        )  # fmt: skip
