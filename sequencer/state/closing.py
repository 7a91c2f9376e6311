"""Which offsets are closed: below closed_until on all chains, and beyond it on some. No I/O.

While a chain is unsealed, closed_until cannot pass its offsets. The other chains are then closed
separately (rule `live-chains-close`), so that their units can leave, return and be rebuilt as
usual. Trims, the archive and moves need all chains, and wait for closed_until.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from corfu.cluster.layout import Layout, overlap
from corfu.cluster.placement import Chain
from corfu.types import OFFSET_MAX, Offset, Range, UnitId

from .model import ClosedFor, ReplicaState


class OpenRange(NamedTuple):
    """The offsets in `[start, end)` of chain number `stripe` of `stripes`, which are not closed."""

    start: Offset
    end: Offset
    stripes: int
    stripe: int
    chain: Chain


def open_ranges(state: ReplicaState) -> Iterator[OpenRange]:
    """Yield the open range of each chain. An abandoned chain has none: its offsets are LOST."""
    for segment in state.active.segments:
        for number, chain in enumerate(segment.chains):
            start, end = overlap(segment, Range(state.closed_until_of(*chain), OFFSET_MAX))
            if chain and start < end:
                yield OpenRange(start, end, len(segment.chains), number, chain)


def unclosed_chains(state: ReplicaState, layout: Layout) -> list[Chain]:
    """Return the chains that can still change, in the active layout or its successor."""
    return [
        chain
        for segment in layout.segments
        for chain in segment.chains
        if segment.end is None or segment.end > state.closed_until_of(*chain)
    ]


def is_closed(state: ReplicaState, offsets: Range, chains: int, chain: int) -> bool:
    """Return True if a range is closed on the chain with the index `chain` among `chains`."""
    rest = Range(max(offsets.start, state.closed_until), offsets.end)
    for segment in state.active.segments if rest.start < rest.end else ():
        start, end = overlap(segment, rest)
        is_own = 0 <= chain < chains == len(segment.chains)
        if start < end and not (is_own and end <= state.closed_until_of(*segment.chains[chain])):
            return False
    return True


def with_closed(
    state: ReplicaState, until: Offset, by_unit: Mapping[UnitId, Offset] | None = None
) -> ReplicaState:
    """Return the state with all chains closed up to `until`, and those of some units further."""
    until = max(until, state.closed_until)
    marks = {each.unit: each.until for each in state.closed_for}
    for id_, own in (by_unit or {}).items():
        marks[id_] = max(own, marks.get(id_, own))
    closed_for = tuple(ClosedFor(id_, own) for id_, own in sorted(marks.items()) if own > until)
    return replace(state, closed_until=until, closed_for=closed_for)
