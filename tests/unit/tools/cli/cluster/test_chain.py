"""`corfu chain`: reports on units that differ, lag, or are being rebuilt."""

from __future__ import annotations

import asyncio

import pytest
from msgspec import structs

from corfu.admin.chain_compare import ChainDifference, compare, differences
from corfu.cluster.layout import Segment
from corfu.messages import InspectedOffset, RebuildStatus
from corfu.tools.cli.cluster.chain import rebuild_text
from corfu.tools.cli.reports.unit_status import rebuilds_of
from corfu.types import JUNK_ID, Digest, EntryId, Offset, Range, State, UnitId
from tests.unit.corfu.admin.fake_units import Units, units_layout
from tests.unit.tools.statuses import HEALTHY

A, B, C = UnitId(1), UnitId(2), UnitId(3)


def data(digest: int, *, tentative: bool = False) -> InspectedOffset:
    id_ = EntryId(b"i" * 16)
    return InspectedOffset(Offset(4), State.DATA, id_, Digest(digest), 9, tentative=tentative)


def value(state: State) -> InspectedOffset:
    return InspectedOffset(Offset(4), state, JUNK_ID, Digest(0), 0)


@pytest.mark.parametrize(
    ("held", "differ"),
    [
        ((data(1), data(1), data(1)), False),
        ((data(1), data(1), value(State.TRIMMED)), False),
        ((value(State.JUNK), value(State.JUNK)), False),
        ((value(State.LOST), value(State.LOST)), False),
        ((data(1), data(2)), True),
        ((data(1), value(State.JUNK)), True),
        ((data(1), None), True),
        ((None, None), True),
        ((data(1), data(1, tentative=True)), True),
        ((value(State.DAMAGED), value(State.DAMAGED)), True),
    ],
)
def test_units_differ_where_one_holds_another_value_or_none(
    held: tuple[InspectedOffset | None, ...], differ: bool
) -> None:
    units = (A, B, C)[: len(held)]
    by_unit = {
        id_: {} if each is None else {Offset(4): each}
        for id_, each in zip(units, held, strict=True)
    }
    assert bool(differences(units, range(4, 5), by_unit)) is differ


def test_difference_names_what_each_unit_that_answers_holds() -> None:
    by_unit = {A: {Offset(4): data(255)}, C: {Offset(4): value(State.JUNK)}}
    assert differences((A, B, C), range(4, 5), by_unit, 2) == [
        ChainDifference(Offset(4), 2, {A: "69696969 00000000000000ff", C: "junk"})
    ]


def test_all_chains_are_compared_segment_by_segment_and_silent_units_named() -> None:
    layout = units_layout(
        Segment(Offset(0), Offset(6), ((A, B),)), Segment(Offset(6), None, ((A, B), (C, UnitId(4))))
    )
    same = dict.fromkeys(range(12), State.JUNK)
    units = Units({A: same, B: same | {4: State.LOST, 8: State.LOST}, C: same})

    def compared(number: int | None) -> tuple[list[int], set[UnitId]]:
        span = Range(Offset(0), Offset(12))
        found, silent = asyncio.run(compare(units, layout, span, number, lambda _: None))
        return [each.offset for each in found], silent

    assert compared(None) == ([4, 8], {UnitId(4)})
    assert compared(1) == ([], {UnitId(4)})


def test_rebuild_reports_the_remaining_time() -> None:
    def at(reached: int) -> RebuildStatus:
        return RebuildStatus(B, Offset(0), Offset(1000), Offset(reached))

    def left_s(before: int, after: int) -> float | None:
        best = HEALTHY[0]
        snapshots = [structs.replace(best, rebuilds=(at(reached),)) for reached in (before, after)]
        ((_, left),) = rebuilds_of(*snapshots, 2.0)
        return left

    assert left_s(100, 200) == 16.0
    assert left_s(100, 100) is None
    assert rebuild_text(at(200), 16.0) == (
        "unit 2 is being rebuilt: offsets 0 to 999, 20 %, about 16.0 s to go"
    )
    assert "no progress" in rebuild_text(at(200), None)
