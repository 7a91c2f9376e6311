"""Comparison of the entries that the units of a chain store, for `corfu chain check`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from corfu.admin.admin_client import AdminClient
from corfu.admin.hole_search import blocks_of, inspect
from corfu.cluster.layout import Layout, overlap
from corfu.messages import InspectedOffset
from corfu.types import Offset, Range, State, UnitId


@dataclass(frozen=True, slots=True)
class ChainDifference:
    """An offset at which the units of a chain disagree, with the value at each unit."""

    offset: Offset
    chain: int
    by_unit: dict[UnitId, str]


def differences(
    chain: tuple[UnitId, ...],
    offsets: range,
    by_unit: Mapping[UnitId, Mapping[Offset, InspectedOffset]],
    number: int = 0,
) -> list[ChainDifference]:
    """Compare the values of units at closed offsets, which can no longer change.

    A unit that has trimmed an offset does not count as different.
    """
    found: list[ChainDifference] = []
    for place in offsets:
        offset = Offset(place)
        texts = {id_: _value_text(by_unit[id_].get(offset)) for id_ in chain if id_ in by_unit}
        values = {text for text in texts.values() if text != "trimmed"}
        if len(values) > 1 or values & {"damaged", "empty"}:
            found.append(ChainDifference(offset, number, texts))
    return found


def _value_text(inspected: InspectedOffset | None) -> str:
    if inspected is None or inspected.tentative:
        return "empty"
    if inspected.state is State.DATA:
        return f"{inspected.entry_id.hex()[:8]} {inspected.digest:016x}"
    return inspected.state.name.lower()


async def compare(
    client: AdminClient,
    layout: Layout,
    span: Range,
    number: int | None,
    on_block: Callable[[int], None],
) -> tuple[list[ChainDifference], set[UnitId]]:
    """Return the differences in a range below `closed_until`, and the unresponsive units."""
    found: list[ChainDifference] = []
    silent: set[UnitId] = set()
    for block in blocks_of(layout, span):
        for segment in layout.segments:
            part = overlap(segment, block)
            if part.start >= part.end:
                continue
            chains = {
                place: chain
                for place, chain in enumerate(segment.chains)
                if chain and number in (None, place)
            }
            wanted = sorted({id_ for chain in chains.values() for id_ in chain} - silent)
            answers = await asyncio.gather(
                *(inspect(client, layout.unit(id_), part) for id_ in wanted)
            )
            by_unit = {
                id_: answer
                for id_, answer in zip(wanted, answers, strict=True)
                if answer is not None
            }
            silent |= set(wanted) - by_unit.keys()
            for place, chain in chains.items():
                first = part.start + (place - part.start) % len(segment.chains)
                offsets = range(first, part.end, len(segment.chains))
                found += differences(chain, offsets, by_unit, place)
        on_block(block.end - block.start)
    return sorted(found, key=lambda each: each.offset), silent
