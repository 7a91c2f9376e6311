"""Trimming: the leader closes what is to go, has the mark chosen, and brings it to every unit.

Async over ports only.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from corfu.layout import Layout, Segment, Unit, overlap
from corfu.messages import Fill, Filled, Trim, Trimmed, TrimReached, TrimTo
from corfu.sequencer.state.model import CloseUntil, RaiseTrimMark
from corfu.types import Offset, Range, UnitId

from .context import RetryBackoff, TermContext

# Closing: the leader settles every old offset with range fills, so that closed_until follows.
#
# What the old window left unused, half-written offsets, and holes whose writer is gone all become
# decided. CloseUntil is proposed only from the answers of the tail units of one activated epoch.

_STEP_OFFSETS = 1 << 18
"""Most offsets closed by one command, so that closed_until moves on long ranges too."""


class OffsetCloser:
    """Closes what is below T and, later, what was granted a while ago, in one epoch."""

    def __init__(self, context: TermContext, layout: Layout) -> None:
        self._context = context
        self._layout = layout
        self._tails: deque[tuple[float, Offset]] = deque()
        self._old_tail = layout.first_offset
        self._wanted = layout.first_offset
        self._wake = asyncio.Event()

    def close_now(self, until: Offset) -> None:
        """Close up to `until` now, and not only when it is old. At most up to the tail."""
        self._wanted = max(self._wanted, until)
        self._wake.set()

    async def run(self) -> None:
        """Close for ever; `watch` must run beside it."""
        while True:
            self._wake.clear()
            target = self._target()
            if target > self._context.state.closed_until:
                await self._close(target)
            else:
                await self._wake.wait()

    async def watch(self) -> None:
        """Look for ever whether something has become old; seldom, as each look stops appends.

        To close what was granted since the last look is work for all units, and chosen by Paxos.
        """
        context = self._context
        while True:
            await context.driver.doze(context.settings.hole_sweep_s)
            if self._target() > context.state.closed_until:
                self._wake.set()

    def _target(self) -> Offset:
        """Return up to where to close: T, what was granted long ago, what was asked for."""
        context = self._context
        tail = context.core.tail
        if tail is None:
            return self._layout.first_offset
        now = context.now()
        if not self._tails or self._tails[-1][1] < tail:
            self._tails.append((now, tail))
        while self._tails and now - self._tails[0][0] >= context.settings.hole_sweep_s:
            self._old_tail = max(self._old_tail, self._tails.popleft()[1])
        # Never above the tail: a fill there would make a hole of an offset not yet granted.
        return min(tail, max(self._old_tail, self._wanted))

    async def _close(self, target: Offset) -> None:
        context = self._context
        closed = context.state.closed_until
        until = min(target, Offset(closed + _STEP_OFFSETS))
        fills = [
            self._fill(segment, index, part)
            for segment in self._layout.segments
            for index, chain in enumerate(segment.chains)
            # An abandoned chain's offsets are LOST: decided.
            if chain and (part := overlap(segment, Range(closed, until))).start < part.end
        ]
        await asyncio.gather(*fills)
        outcome = await context.decide(CloseUntil(self._layout.epoch, until))
        if not outcome.accepted:
            context.log(f"closed_until stays at {context.state.closed_until}: {outcome.reason}")
            await RetryBackoff(context).wait()

    async def _fill(self, segment: Segment, index: int, part: Range) -> None:
        """Settle the chain's offsets in `part`; returns when its tail unit has answered for all."""
        context, layout = self._context, self._layout
        head = layout.unit(segment.chains[index][0])
        backoff = RetryBackoff(context)
        offset = _first_of_chain(part.start, index, len(segment.chains))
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
                offset = _first_of_chain(reply.end, index, len(segment.chains))
                backoff.reset()
            else:
                # A refusal settles nothing: not installed yet, busy, or an offset in doubt.
                await backoff.wait()


def _first_of_chain(start: Offset, index: int, chains: int) -> Offset:
    """Return the first offset at or above `start` that belongs to the chain `index`."""
    return Offset(start + (index - start) % chains)


def heads_of(layout: Layout) -> frozenset[UnitId]:
    """Return the units that are the head of some chain."""
    return frozenset(chain[0] for segment in layout.segments for chain in segment.chains if chain)


FREEING_S = 3.0
"""How long a trim that counts what it frees waits for units that have the mark and go on freeing.

They forget some 500 k offsets in 150 ms and free 4 journal files in 50 ms."""

_CLOSE_POLL_S = 0.01
_FREEING_POLL_S = 0.05


class TrimOperation:
    """One trim, from request to answer."""

    def __init__(self, context: TermContext, closer: Callable[[], OffsetCloser | None]) -> None:
        """Prepare a trim.

        Args:
            context: What the procedures of a term share.
            closer: Returns what closes offsets in the epoch of the moment, if one is served.
        """
        self._context = context
        self._closer = closer
        self._before: dict[Unit, Trimmed] = {}
        self._after: dict[Unit, Trimmed] = {}

    async def run(self, request: Trim) -> TrimReached:
        """Trim; returns the answer once every unit of the active layout has the mark durably."""
        context = self._context
        mark_before = context.state.trim_mark
        if request.count_freed:
            # Before the mark is chosen: it reaches units by their probes, too, and what they free
            # for it counts.
            await self._ask_each(context.state.active.units, mark_before, self._before)
        await self._choose(request.mark)
        mark = context.state.trim_mark
        # It returns when every unit of the active layout has it durably: no unit then gives the
        # value again.
        while lacking := [u for u in context.state.active.units if u not in self._after]:
            await asyncio.gather(*(self._push(unit, mark) for unit in lacking))
        if request.count_freed:
            await self._wait_for_freeing(mark)
        return self._reached(request, mark_before, mark)

    async def _choose(self, wanted: Offset) -> None:
        """Close what is to go, and have the mark chosen by Paxos."""
        context = self._context
        tail = context.core.tail
        target = min(wanted, tail if tail is not None else wanted)
        if context.state.closed_until < target:
            # What is decided already goes at once, by way of the probes: a unit with a full disk
            # may need that room before it can take the junk that decides the rest.
            await context.decide(RaiseTrimMark(target))
        # What is trimmed must be decided: else a slow writer could be told that its entry is in
        # the log after it was trimmed away, and another that it is not.
        while context.state.closed_until < target:
            closer = self._closer()
            if closer is not None:
                closer.close_now(target)
            await context.driver.sleep(_CLOSE_POLL_S)
        await context.decide(RaiseTrimMark(target))

    async def _push(self, unit: Unit, mark: Offset) -> None:
        """Bring the trim mark to a unit, for as long as the layout has it."""
        backoff = RetryBackoff(self._context)
        while unit in self._context.state.active.units:
            reply = await self._ask(unit, mark, self._context.settings.seal_s)
            if reply is not None and reply.mark >= mark:
                self._after[unit] = reply
                return
            await backoff.wait()

    async def _wait_for_freeing(self, mark: Offset) -> None:
        """Wait, not for ever, until the units have freed what they can."""
        context = self._context
        give_up = context.now() + FREEING_S
        while context.now() < give_up:
            # One that left, or is silent now, is not waited for.
            listed = context.state.active.units
            freeing = [u for u, reply in self._after.items() if reply.freeing and u in listed]
            if not freeing:
                return
            await context.driver.sleep(_FREEING_POLL_S)
            await self._ask_each(tuple(freeing), mark, self._after)

    async def _ask_each(
        self, units: tuple[Unit, ...], mark: Offset, answers: dict[Unit, Trimmed]
    ) -> None:
        """Ask units once each, and note their answers."""
        budget_s = self._context.settings.probe_budget_s
        replies = await asyncio.gather(*(self._ask(unit, mark, budget_s) for unit in units))
        heard = zip(units, replies, strict=True)
        answers.update({unit: reply for unit, reply in heard if reply is not None})

    async def _ask(self, unit: Unit, mark: Offset, budget_s: float) -> Trimmed | None:
        context = self._context
        message = TrimTo(
            context.driver.new_request(), unit.id, unit.incarnation,
            mark, context.state.closed_until,
        )  # fmt: skip
        reply = await context.ask(unit.address, message, budget_s)
        if not isinstance(reply, Trimmed):
            return None
        if (reply.unit, reply.incarnation) != (unit.id, unit.incarnation):
            return None
        return reply

    def _reached(self, request: Trim, mark_before: Offset, mark: Offset) -> TrimReached:
        files = freed = 0
        at_least = not request.count_freed
        units = self._context.state.active.units
        for unit in units:
            before, after = self._before.get(unit), self._after.get(unit)
            if after is None or after.freeing:
                at_least = True
            if after is None or before is None:
                # It did not answer when the trim began: what it had freed by then is not known.
                at_least = True
                continue
            # A unit that restarted meanwhile counts from 0 again.
            restarted = after.freed_files < before.freed_files
            at_least = at_least or restarted
            files += after.freed_files - (0 if restarted else before.freed_files)
            freed += after.freed_bytes - (0 if restarted else before.freed_bytes)
        return TrimReached(
            request.request, self._context.state.active.epoch, mark, mark_before,
            files, freed, len(units), at_least,
        )  # fmt: skip
