"""`corfu holes`: which offsets below the tail are not whole yet, and what they wait for."""

from __future__ import annotations

import asyncio
import enum
import json
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

import click
from rich.console import Console
from rich.progress import Progress

from corfu.addresses import parse_addresses
from corfu.config import BLOCK_OFFSETS
from corfu.layout import Layout, Segment, Unit, overlap
from corfu.messages import GetHoles, HolesAre, Inspect, Inspected, InspectedOffset, TailSample
from corfu.types import JUNK_ID, Digest, Offset, Range, State, UnitId

from .connection import (
    STATUS_TIMEOUT_S,
    Asker,
    asking,
    cluster_option,
    output_option,
    run,
    timeout_option,
)
from .failure import CommandError, Status
from .records import OFFSET
from .tables import chain_text, lost_text, offsets_text, plain_table, table_console

# Finding the offsets that are not whole on their chain: what each unit says, put together.

INSPECT_S = 1.0
"""A unit that is silent for so long is not asked again in the same search."""


class HoleState(enum.Enum):
    """Why an offset is not whole."""

    HOLE = "hole"
    """EMPTY on all units: nobody has written it, or its writer is under way."""
    HALF_WRITTEN = "half-written"
    """The head has decided; a later unit has yet to hold it."""
    DAMAGED = "damaged"
    """A unit holds it damaged or in doubt, or lacks what a later one holds."""
    UNKNOWN = "unknown"
    """The head does not answer, and no unit says that it is damaged."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """What an offset is, and for which unit it waits; a hole waits for its writer, or a fill."""

    state: HoleState
    waits_for: UnitId | None


@dataclass(frozen=True, slots=True)
class Age:
    """How long ago an offset was granted; `at_least`: by an earlier leader, so longer ago."""

    ms: int
    at_least: bool


@dataclass(frozen=True, slots=True)
class HoleRun:
    """Offsets of one chain that follow each other in it and share a verdict.

    Attributes:
        start: The first of them.
        end: 1 + the last one.
        count: How many they are.
        chain: Number of their chain in its segment.
        units: The units of the chain, head first.
        verdict: What they are.
        age: Of the first one: the oldest.
    """

    start: Offset
    end: Offset
    count: int
    chain: int
    units: tuple[UnitId, ...]
    verdict: Verdict
    age: Age


def judge(chain: Sequence[UnitId], states: Sequence[State | None]) -> Verdict | None:
    """Return what an offset is by what its chain's units say of it; None if it is whole.

    A state of None: the unit does not answer.
    """
    for id_, state in zip(chain, states, strict=True):
        if state is State.DAMAGED:
            return Verdict(HoleState.DAMAGED, id_)
    lacking = [at for at, state in enumerate(states) if state is None or state is State.EMPTY]
    if not lacking:
        return None
    first = lacking[0]
    # What a unit holds, every unit before it holds: one that soundly lacks it has lost it.
    if states[first] is State.EMPTY and any(_held(state) for state in states[first:]):
        return Verdict(HoleState.DAMAGED, chain[first])
    if first > 0:
        return Verdict(HoleState.HALF_WRITTEN, chain[first])
    if states[0] is None:
        return Verdict(HoleState.UNKNOWN, chain[0])
    return Verdict(HoleState.HOLE, None)


def _held(state: State | None) -> bool:
    return state is not None and state is not State.EMPTY


def age_of(samples: Sequence[TailSample], offset: Offset) -> Age:
    """Return how long ago an offset was granted, by a leader's samples of its tail."""
    if not samples:
        return Age(0, at_least=True)
    if offset < samples[0].tail:
        return Age(samples[0].ago_ms, at_least=True)
    for sample in reversed(samples):
        if sample.tail <= offset:
            return Age(sample.ago_ms, at_least=False)
    raise AssertionError("the first sample lies at or below the offset")


async def inspect(asker: Asker, unit: Unit, span: Range) -> dict[Offset, InspectedOffset] | None:
    """Return what a unit knows of the offsets of a range; None if it does not answer.

    Nor is another one's answer its own that has taken its address.
    """
    known: dict[Offset, InspectedOffset] = {}
    at = span.start
    while at < span.end:
        message = Inspect(asker.new_request(), at, span.end)
        reply = await asker.ask(unit.address, message, INSPECT_S)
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


class HoleSearch:
    """Asks the units of a layout block by block, and joins what is not whole into runs."""

    def __init__(
        self,
        asker: Asker,
        layout: Layout,
        samples: Sequence[TailSample],
        older_than_ms: int,
        silent: Iterable[UnitId] = (),
    ) -> None:
        """Prepare a search.

        Args:
            asker: Reaches the units.
            layout: Says which chain an offset belongs to.
            samples: Say how old it is.
            older_than_ms: Younger offsets count as on their way.
            silent: Units that are known not to answer: they are not asked.
        """
        self._asker = asker
        self._layout = layout
        self._samples = samples
        self._older_than_ms = older_than_ms
        self._silent = set(silent)
        self._open: dict[tuple[Offset, int], HoleRun] = {}
        self._runs: list[HoleRun] = []

    @property
    def silent(self) -> frozenset[UnitId]:
        """Units that did not answer, or not as the incarnation that the layout names."""
        return frozenset(self._silent)

    async def run(self, span: Range, on_block: Callable[[int], None]) -> tuple[HoleRun, ...]:
        """Return what is not whole in `span`, ascending; `on_block` hears how much was seen."""
        start = span.start
        while start < span.end:
            end = Offset(min(span.end, (start // BLOCK_OFFSETS + 1) * BLOCK_OFFSETS))
            await self._block(Range(start, end))
            on_block(end - start)
            start = end
        found = [*self._runs, *self._open.values()]
        return tuple(sorted(found, key=lambda run: (run.start, run.chain)))

    async def _block(self, block: Range) -> None:
        pieces = [
            (segment, part)
            for segment in self._layout.segments
            if (part := overlap(segment, block)).start < part.end
        ]
        wanted = {id_ for segment, _ in pieces for chain in segment.chains for id_ in chain}
        units = [unit for unit in self._layout.units if unit.id in wanted - self._silent]
        answers = await asyncio.gather(*(self._inspect(unit, block) for unit in units))
        held = {
            unit.id: answer
            for unit, answer in zip(units, answers, strict=True)
            if answer is not None
        }
        self._silent.update(unit.id for unit in units if unit.id not in held)
        for segment, part in pieces:
            self._judge_part(segment, part, held)

    def _judge_part(
        self, segment: Segment, part: Range, held: dict[UnitId, dict[Offset, State]]
    ) -> None:
        for number in range(part.start, part.end) if segment.chains else ():
            offset = Offset(number)
            index = offset % len(segment.chains)
            chain = segment.chains[index]
            # An abandoned chain's offsets are LOST: decided.
            states = [held[id_].get(offset, State.EMPTY) if id_ in held else None for id_ in chain]
            verdict = judge(chain, states) if chain else None
            if verdict is not None:
                self._add(segment, index, offset, verdict)

    def _add(self, segment: Segment, index: int, offset: Offset, verdict: Verdict) -> None:
        age = age_of(self._samples, offset)
        if age.ms < self._older_than_ms:
            return
        place = (segment.start, index)
        run = self._open.get(place)
        step = len(segment.chains)
        if run is not None and run.end - 1 + step == offset and run.verdict == verdict:
            self._open[place] = replace(run, end=Offset(offset + 1), count=run.count + 1)
            return
        if run is not None:
            self._runs.append(run)
        self._open[place] = HoleRun(
            offset, Offset(offset + 1), 1, index, segment.chains[index], verdict, age
        )

    async def _inspect(self, unit: Unit, block: Range) -> dict[Offset, State] | None:
        """Return the state of each offset of a block that a unit knows anything of."""
        told = await inspect(self._asker, unit, block)
        if told is None:
            return None
        return {each.offset: each.state for each in told.values() if not each.tentative}


LOOKED_AT_MAX = 1 << 18
"""Most offsets that one command asks the units about: some seconds of work."""

_TRIES = 3
_TRY_AGAIN_S = 0.3


@dataclass(frozen=True, slots=True)
class Found:
    """What a search found; `rest` was not looked at."""

    closed_until: Offset
    tail: Offset
    span: Range
    rest: Range
    runs: tuple[HoleRun, ...]
    silent: tuple[UnitId, ...]


@click.command(
    epilog="""\
\b
Examples:
  corfu holes
  corfu holes --older-than 5             those that should be closed by now
  corfu holes --from 1000000 -n 20
  corfu holes -o json

States: hole (empty on all units), half-written (the head holds it, a later unit does not yet),
damaged (a unit holds it damaged or in doubt), unknown (the head does not answer). The age counts
from the grant; "at least": an earlier leader granted it. Everything below closed_until is decided,
so only what lies above it is looked at, at most 262,144 offsets a time. Entries that are being
written show for a moment, too. Readers and the leader close holes by themselves.
"""
)
@click.option(
    "--older-than",
    type=click.FloatRange(min=0),
    default=0.0,
    metavar="SECONDS",
    help="Only those granted at least so long ago.",
)
@click.option("--from", "start", type=OFFSET, metavar="OFFSET", help="[default: closed_until]")
@click.option("--to", "end", type=OFFSET, metavar="OFFSET", help="[default: the tail]")
@click.option("-n", "count", type=click.IntRange(1), metavar="N", help="Print at most N lines.")
@cluster_option
@timeout_option
@output_option
def holes(
    older_than: float,
    start: Offset | None,
    end: Offset | None,
    count: int | None,
    cluster: str,
    timeout: float,
    output: str,
) -> None:
    """List offsets below the tail that are not whole on their chain."""
    budget_s = min(timeout, STATUS_TIMEOUT_S)
    found = run(_search(cluster, budget_s, round(older_than * 1000), start, end))
    if output == "json":
        click.echo(json.dumps(as_json(found, count)))
    else:
        _print(found, count)


async def _search(
    cluster: str, budget_s: float, older_than_ms: int, start: Offset | None, end: Offset | None
) -> Found:
    async with asking(parse_addresses(cluster)) as asker:
        layout, told = await _ask_leader(asker, cluster, budget_s)
        wanted = wanted_span(told, start, end)
        span = Range(wanted.start, min(wanted.end, Offset(wanted.start + LOOKED_AT_MAX)))
        search = HoleSearch(asker, layout, told.samples, older_than_ms)
        # Only on a terminal: elsewhere it would be noise between the lines of others.
        with Progress(
            console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty()
        ) as progress:
            task = progress.add_task("asking the units", total=span.end - span.start)
            runs = await search.run(span, lambda seen: progress.advance(task, seen))
    rest = Range(span.end, wanted.end)
    silent = tuple(sorted(search.silent))
    return Found(told.closed_until, told.tail, span, rest, runs, silent)


async def _ask_leader(asker: Asker, cluster: str, budget_s: float) -> tuple[Layout, HolesAre]:
    """Return the active layout, and what the leader of just this epoch says."""
    for _ in range(_TRIES):
        health = await asker.health(cluster, budget_s)
        for replica in health.replicas:
            if replica.answer is None or replica.answer is not health.leader:
                continue
            reply = await asker.ask(replica.address, GetHoles(asker.new_request()), budget_s)
            # In another epoch offsets may belong to other units than that layout says.
            if isinstance(reply, HolesAre) and reply.epoch == health.best.layout.epoch:
                return health.best.layout, reply
        await asyncio.sleep(_TRY_AGAIN_S)
    raise CommandError("no replica leads, so nobody knows the tail", Status.UNAVAILABLE)


def wanted_span(told: HolesAre, start: Offset | None, end: Offset | None) -> Range:
    """Return what to look at: what the user asked for, within `[closed_until, tail)`."""
    first = told.closed_until if start is None else max(told.closed_until, start)
    last = told.tail if end is None else min(told.tail, end)
    return Range(first, max(first, last))


def as_json(found: Found, count: int | None) -> dict[str, object]:
    """Return what `-o json` prints."""
    shown = found.runs[:count]
    return {
        "closed_until": found.closed_until,
        "tail": found.tail,
        "looked_at": list(found.span),
        "not_looked_at": list(found.rest) if found.rest.start < found.rest.end else None,
        "silent_units": list(found.silent),
        "holes": [
            {
                "start": each.start,
                "end": each.end,
                "count": each.count,
                "chain": each.chain,
                "units": list(each.units),
                "state": each.verdict.state.value,
                "waits_for": each.verdict.waits_for,
                "age_ms": each.age.ms,
                "age_is_at_least": each.age.at_least,
            }
            for each in shown
        ],
        "more": len(found.runs) - len(shown),
    }


def _print(found: Found, count: int | None) -> None:
    console = table_console()
    if found.runs:
        table = plain_table("offsets", "count", "state", "age", "chain", "waits for")
        for each in found.runs[:count]:
            waits = each.verdict.waits_for
            table.add_row(
                f"{each.start:,}" if each.count == 1 else offsets_text(each.start, each.end),
                f"{each.count:,}",
                each.verdict.state.value,
                age_text(each.age),
                f"{each.chain} ({chain_text(each.units)})",
                "its writer, or a fill" if waits is None else f"unit {waits}",
            )
        console.print(table)
        if (more := len(found.runs[count:]) if count is not None else 0) > 0:
            console.print(f"and {more:,} lines more")
    else:
        console.print(f"no holes: closed below {found.closed_until:,}, the tail is {found.tail:,}")
    for line in advice(found.runs):
        console.print(line, soft_wrap=True)
    for id_ in found.silent:
        console.print(f"unit {id_} does not answer: corfu status says what to do", style="red")
    if found.rest.start < found.rest.end:
        console.print(
            f"not looked at: {offsets_text(found.rest.start, found.rest.end)} "
            f"(go on with --from {found.rest.start})",
            soft_wrap=True,
        )


LEFT_OPEN_MS = 10_000
"""A hole that is older waits for more than the leader's next round."""


def advice(runs: Sequence[HoleRun]) -> list[str]:
    """Return what is to be done about offsets that are not whole."""
    if not runs:
        return []
    old = [run.verdict.waits_for for run in runs if run.age.ms >= LEFT_OPEN_MS]
    names = ", ".join(map(str, sorted({id_ for id_ in old if id_ is not None})))
    lines = ["nothing to do: readers and the leader close them, mostly within seconds"]
    if old:
        lines = [f"open for long: corfu status says why{names and f', and look at unit {names}'}"]
    if any(run.verdict.state is HoleState.DAMAGED for run in runs):
        lines.append("damaged: units heal it from others of their chain, at once with corfu scrub")
    return lines


def age_text(age: Age) -> str:
    """Return an age as people say it."""
    seconds = age.ms / 1000
    text = f"{seconds:.1f} s" if seconds < 600 else f"{seconds / 60:,.0f} min"
    return f"at least {text}" if age.at_least else text


def hole_text(run: HoleRun) -> str:
    """Say in one line which offsets wait, and for what."""
    which = lost_text(run.start, run.end)
    if run.count > 1:
        which += f" of chain {run.chain}"
    waits = run.verdict.waits_for
    what = "its writer, or a fill" if waits is None else f"unit {waits}"
    return f"{which}: {run.verdict.state.value} for {age_text(run.age)}, waits for {what}"
