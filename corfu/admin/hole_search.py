"""Search for offsets that are not fully replicated on their chain."""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from corfu.admin.admin_client import AdminClient
from corfu.cluster.layout import Layout, Segment, Unit, overlap
from corfu.config import BLOCK_OFFSETS
from corfu.messages import Inspect, Inspected, InspectedOffset, TailSample
from corfu.types import JUNK_ID, Digest, Offset, Range, State, UnitId

INSPECT_S = 1.0
"""Timeout of an Inspect request. A unit that exceeds it is skipped for the rest of a search."""


class HoleState(enum.Enum):
    """The reason why an offset is not fully replicated."""

    HOLE = "hole"
    """EMPTY on all units: the offset is unwritten, or its write is in flight."""
    HALF_WRITTEN = "half-written"
    """The head has a value, but a later unit does not have it yet."""
    DAMAGED = "damaged"
    """A unit's copy is damaged or in doubt, or the unit lacks a value that a later one has."""
    UNKNOWN = "unknown"
    """The head does not respond, and no unit reports damage."""


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """State of an incomplete offset, and the unit it waits for (None: its writer or a fill)."""

    state: HoleState
    waits_for: UnitId | None


@dataclass(frozen=True, slots=True)
class Age:
    """Time since an offset was granted. `at_least` marks a lower bound (an earlier leader)."""

    ms: int
    at_least: bool

    def __str__(self) -> str:
        """Format the age for display."""
        seconds = self.ms / 1000
        text = f"{seconds:.1f} s" if seconds < 600 else f"{seconds / 60:,.0f} min"
        return f"at least {text}" if self.at_least else text


@dataclass(frozen=True, slots=True)
class HoleRun:
    """Consecutive offsets of one chain that have the same diagnosis.

    Attributes:
        start: The first offset.
        end: The last offset plus one.
        count: Number of offsets in the run.
        chain: Number of the chain within its segment.
        units: The units of the chain, head first.
        diagnosis: State of the offsets, and the unit they wait for.
        age: Age of the first offset, which is the oldest.
    """

    start: Offset
    end: Offset
    count: int
    chain: int
    units: tuple[UnitId, ...]
    diagnosis: Diagnosis
    age: Age

    def __str__(self) -> str:
        """Describe in one line which offsets are incomplete and what they wait for."""
        which = f"offset {self.start:,}"
        if self.count > 1:
            which = f"offsets {self.start:,} to {self.end - 1:,} of chain {self.chain}"
        waits = self.diagnosis.waits_for
        what = "its writer, or a fill" if waits is None else f"unit {waits}"
        return f"{which}: {self.diagnosis.state.value} for {self.age}, waits for {what}"


def diagnose(chain: Sequence[UnitId], states: Sequence[State | None]) -> Diagnosis | None:
    """Diagnose an offset from its state at each unit of its chain; None if fully replicated.

    A state of None means that the unit did not respond.
    """
    for id_, state in zip(chain, states, strict=True):
        if state is State.DAMAGED:
            return Diagnosis(HoleState.DAMAGED, id_)
    lacking = [at for at, state in enumerate(states) if state is None or state is State.EMPTY]
    if not lacking:
        return None
    first = lacking[0]
    # Every unit has what the later units have, so an EMPTY unit before a value has lost it.
    if states[first] is State.EMPTY and any(_is_written(state) for state in states[first:]):
        return Diagnosis(HoleState.DAMAGED, chain[first])
    if first > 0:
        return Diagnosis(HoleState.HALF_WRITTEN, chain[first])
    if states[0] is None:
        return Diagnosis(HoleState.UNKNOWN, chain[0])
    return Diagnosis(HoleState.HOLE, None)


def _is_written(state: State | None) -> bool:
    return state is not None and state is not State.EMPTY


def age_of(samples: Sequence[TailSample], offset: Offset) -> Age:
    """Return how long ago an offset was granted, from the leader's samples of its tail."""
    if not samples:
        return Age(0, at_least=True)
    if offset < samples[0].tail:
        return Age(samples[0].ago_ms, at_least=True)
    for sample in reversed(samples):
        if sample.tail <= offset:
            return Age(sample.ago_ms, at_least=False)
    raise AssertionError("the first sample lies at or below the offset")


async def inspect(
    client: AdminClient, unit: Unit, span: Range
) -> dict[Offset, InspectedOffset] | None:
    """Return a unit's state of the offsets in a range; None if it does not respond.

    A reply from another unit or incarnation at the same address counts as no response.
    """
    known: dict[Offset, InspectedOffset] = {}
    at = span.start
    while at < span.end:
        message = Inspect(client.new_request(), at, span.end)
        reply = await client.ask(unit.address, message, INSPECT_S)
        if not isinstance(reply, Inspected) or reply.start != at or reply.end <= at:
            return None
        if (reply.unit, reply.incarnation) != (unit.id, unit.incarnation):
            return None
        for number in range(at, min(reply.end, max(at, reply.trim_mark))):
            offset = Offset(number)
            known[offset] = InspectedOffset(offset, State.TRIMMED, JUNK_ID, Digest(0), 0)
        known |= {each.offset: each for each in reply.offsets}
        at = reply.end
    return known


def blocks_of(layout: Layout, span: Range) -> Iterator[Range]:
    """Divide the unskipped offsets of a range into blocks for `inspect`."""
    for start, end in layout.unskipped(*span):
        for first in range(start - start % BLOCK_OFFSETS, end, BLOCK_OFFSETS):
            yield Range(Offset(max(start, first)), Offset(min(end, first + BLOCK_OFFSETS)))


class HoleSearch:
    """Inspects the units of a layout block by block, and merges incomplete offsets into runs."""

    def __init__(
        self,
        client: AdminClient,
        layout: Layout,
        samples: Sequence[TailSample],
        older_than_ms: int,
        silent: Iterable[UnitId] = (),
    ) -> None:
        """Prepare a search.

        Args:
            client: Sends the requests to the units.
            layout: Maps offsets to chains.
            samples: The leader's tail samples, which give the age of an offset.
            older_than_ms: Younger offsets are assumed to be in flight, and are skipped.
            silent: Units that are known to be unresponsive, and are not queried.
        """
        self._client = client
        self._layout = layout
        self._samples = samples
        self._older_than_ms = older_than_ms
        self._silent = set(silent)
        self._open: dict[tuple[Offset, int], HoleRun] = {}
        self._runs: list[HoleRun] = []

    @property
    def silent(self) -> frozenset[UnitId]:
        """Units that did not respond, or responded with a different incarnation."""
        return frozenset(self._silent)

    async def run(self, span: Range, on_block: Callable[[int], None]) -> tuple[HoleRun, ...]:
        """Return the holes in `span` in ascending order. `on_block` receives each block's size."""
        for block in blocks_of(self._layout, span):
            await self._block(block)
            on_block(block.end - block.start)
        found = [*self._runs, *self._open.values()]
        return tuple(sorted(found, key=lambda run: (run.start, run.chain)))

    async def _block(self, block: Range) -> None:
        parts = [
            (segment, part)
            for segment in self._layout.segments
            if (part := overlap(segment, block)).start < part.end
        ]
        wanted = {id_ for segment, _ in parts for chain in segment.chains for id_ in chain}
        units = [unit for unit in self._layout.units if unit.id in wanted - self._silent]
        answers = await asyncio.gather(*(self._inspect(unit, block) for unit in units))
        states_by_unit = {
            unit.id: answer
            for unit, answer in zip(units, answers, strict=True)
            if answer is not None
        }
        self._silent.update(unit.id for unit in units if unit.id not in states_by_unit)
        for segment, part in parts:
            self._diagnose_part(segment, part, states_by_unit)

    def _diagnose_part(
        self, segment: Segment, part: Range, states_by_unit: dict[UnitId, dict[Offset, State]]
    ) -> None:
        for number in range(part.start, part.end) if segment.chains else ():
            offset = Offset(number)
            index = offset % len(segment.chains)
            chain = segment.chains[index]
            # The offsets of an abandoned chain are LOST, which is final.
            states = [
                states_by_unit[id_].get(offset, State.EMPTY) if id_ in states_by_unit else None
                for id_ in chain
            ]
            diagnosis = diagnose(chain, states) if chain else None
            if diagnosis is not None:
                self._add(segment, index, offset, diagnosis)

    def _add(self, segment: Segment, index: int, offset: Offset, diagnosis: Diagnosis) -> None:
        age = age_of(self._samples, offset)
        if age.ms < self._older_than_ms:
            return
        place = (segment.start, index)
        run = self._open.get(place)
        step = len(segment.chains)
        if run is not None and run.end - 1 + step == offset and run.diagnosis == diagnosis:
            self._open[place] = replace(run, end=Offset(offset + 1), count=run.count + 1)
            return
        if run is not None:
            self._runs.append(run)
        self._open[place] = HoleRun(
            offset, Offset(offset + 1), 1, index, segment.chains[index], diagnosis, age
        )

    async def _inspect(self, unit: Unit, block: Range) -> dict[Offset, State] | None:
        """Return the state of each offset that a unit has in a block, except tentative ones."""
        inspected = await inspect(self._client, unit, block)
        if inspected is None:
            return None
        return {each.offset: each.state for each in inspected.values() if not each.tentative}
