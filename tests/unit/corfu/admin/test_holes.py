"""The hole search, against fake units that reply from tables."""

from __future__ import annotations

import asyncio

import pytest

from corfu.admin.hole_search import (
    Age,
    Diagnosis,
    HoleRun,
    HoleSearch,
    HoleState,
    age_of,
    diagnose,
)
from corfu.cluster.layout import Layout, Segment
from corfu.config import BLOCK_OFFSETS
from corfu.messages import HolesAre, TailSample
from corfu.tools.cli.cluster.holes import advice, wanted_span
from corfu.types import NO_INCARNATION, Epoch, Incarnation, Offset, Range, RequestId, State, UnitId
from tests.unit.corfu.admin.fake_units import UNITS, Units, units_layout

A, B, C = UnitId(1), UnitId(2), UnitId(3)
EMPTY, DATA, JUNK, TRIMMED, DAMAGED, LOST = (
    State.EMPTY,
    State.DATA,
    State.JUNK,
    State.TRIMMED,
    State.DAMAGED,
    State.LOST,
)


@pytest.mark.parametrize(
    ("states", "diagnosis"),
    [
        ((DATA, DATA, DATA), None),
        ((JUNK, JUNK, TRIMMED), None),
        ((LOST, LOST, LOST), None),
        ((EMPTY, EMPTY, EMPTY), Diagnosis(HoleState.HOLE, None)),
        ((EMPTY, None, EMPTY), Diagnosis(HoleState.HOLE, None)),
        ((DATA, EMPTY, EMPTY), Diagnosis(HoleState.HALF_WRITTEN, B)),
        ((DATA, DATA, EMPTY), Diagnosis(HoleState.HALF_WRITTEN, C)),
        ((DATA, None, EMPTY), Diagnosis(HoleState.HALF_WRITTEN, B)),
        ((DATA, DATA, None), Diagnosis(HoleState.HALF_WRITTEN, C)),
        ((None, EMPTY, EMPTY), Diagnosis(HoleState.UNKNOWN, A)),
        ((None, DATA, DATA), Diagnosis(HoleState.UNKNOWN, A)),
        ((DATA, DAMAGED, DATA), Diagnosis(HoleState.DAMAGED, B)),
        ((DAMAGED, None, EMPTY), Diagnosis(HoleState.DAMAGED, A)),
        ((EMPTY, DATA, DATA), Diagnosis(HoleState.DAMAGED, A)),
    ],
)
def test_diagnosis_names_the_unit_that_an_offset_waits_for(
    states: tuple[State | None, ...], diagnosis: Diagnosis | None
) -> None:
    assert diagnose((A, B, C), states) == diagnosis


def test_age_counts_from_the_last_sample_before_the_grant() -> None:
    samples = (TailSample(Offset(10), 900), TailSample(Offset(20), 300))
    assert age_of(samples, Offset(25)) == Age(300, at_least=False)
    assert age_of(samples, Offset(20)) == Age(300, at_least=False)
    assert age_of(samples, Offset(19)) == Age(900, at_least=False)
    assert age_of(samples, Offset(9)) == Age(900, at_least=True)
    assert age_of((), Offset(9)) == Age(0, at_least=True)


def test_age_is_formatted_in_seconds_or_minutes() -> None:
    assert str(Age(1500, at_least=False)) == "1.5 s"
    assert str(Age(7_200_000, at_least=True)) == "at least 120 min"


def test_span_is_what_is_asked_for_between_closed_until_and_tail() -> None:
    result = HolesAre(RequestId(NO_INCARNATION, 1), Epoch(1), Offset(100), Offset(200), ())
    assert wanted_span(result, None, None) == (100, 200)
    assert wanted_span(result, Offset(5), Offset(1000)) == (100, 200)
    assert wanted_span(result, Offset(150), Offset(160)) == (150, 160)
    assert wanted_span(result, Offset(500), None) == (500, 500)
    assert wanted_span(result, None, Offset(7)) == (100, 100)


ONE = units_layout(Segment(Offset(0), None, ((A, B),)))
TWO = units_layout(Segment(Offset(0), None, ((A, B), (C, UnitId(4)))))


def _search(
    units: Units,
    layout: Layout,
    start: int,
    end: int,
    samples: tuple[TailSample, ...] = (TailSample(Offset(0), 500),),
    older_than_ms: int = 0,
) -> tuple[tuple[HoleRun, ...], HoleSearch]:
    search = HoleSearch(units, layout, samples, older_than_ms)
    seen: list[int] = []
    found = asyncio.run(search.run(Range(Offset(start), Offset(end)), seen.append))
    assert sum(seen) == max(0, end - start)
    return found, search


def _brief(runs: tuple[HoleRun, ...]) -> list[tuple[int, int, int, int, HoleState, int | None]]:
    return [
        (r.start, r.end, r.count, r.chain, r.diagnosis.state, r.diagnosis.waits_for) for r in runs
    ]


def test_search_finds_nothing_in_a_fully_replicated_range() -> None:
    held = dict.fromkeys(range(40), DATA)
    units = Units({A: held, B: held})
    assert _search(units, ONE, 0, 40)[0] == ()
    assert _search(units, ONE, 40, 40)[0] == ()


def test_search_joins_neighbours_of_a_chain_that_wait_for_the_same() -> None:
    head = {0: DATA, 1: DATA, 2: DATA, 5: JUNK}
    units = Units({A: head, B: {0: DATA}})
    assert _brief(_search(units, ONE, 0, 8)[0]) == [
        (1, 3, 2, 0, HoleState.HALF_WRITTEN, B),
        (3, 5, 2, 0, HoleState.HOLE, None),
        (5, 6, 1, 0, HoleState.HALF_WRITTEN, B),
        (6, 8, 2, 0, HoleState.HOLE, None),
    ]


def test_search_of_two_chains_gives_a_run_for_each() -> None:
    units = Units({A: {}, B: {}, C: {101: DATA}, UnitId(4): {101: DATA}})
    assert _brief(_search(units, TWO, 100, 300)[0]) == [
        (100, 299, 100, 0, HoleState.HOLE, None),
        (103, 300, 99, 1, HoleState.HOLE, None),
    ]


def test_search_over_blocks_and_short_answers_joins_its_runs() -> None:
    units = Units({A: {}, B: {}})
    units.answer_max = 100
    found, _ = _search(units, ONE, 5, 3 * BLOCK_OFFSETS + 7)
    assert _brief(found) == [
        (5, 3 * BLOCK_OFFSETS + 7, 3 * BLOCK_OFFSETS + 2, 0, HoleState.HOLE, None)
    ]


def test_search_asks_a_silent_unit_only_once_and_names_it() -> None:
    held = dict.fromkeys(range(3 * BLOCK_OFFSETS), DATA)
    units = Units({A: held})
    found, search = _search(units, ONE, 0, 3 * BLOCK_OFFSETS)
    assert _brief(found) == [
        (0, 3 * BLOCK_OFFSETS, 3 * BLOCK_OFFSETS, 0, HoleState.HALF_WRITTEN, B)
    ]
    assert search.silent == {B}
    assert units.asked.count(UNITS[1].address) == 1


def test_search_ignores_replies_from_another_incarnation() -> None:
    units = Units({A: {}, B: {}})
    units.incarnation = Incarnation(bytes(15) + b"\x01")
    found, search = _search(units, ONE, 0, 1)
    assert [run.diagnosis.state for run in found] == [HoleState.UNKNOWN]
    assert search.silent == {A, B}


def test_search_uses_each_segments_chains_and_leaves_out_what_is_lost_or_trimmed() -> None:
    layout = units_layout(
        Segment(Offset(0), Offset(10), ((A, B), ())),
        Segment(Offset(10), None, ((C,),)),
    )
    units = Units({A: {}, B: {}, C: {}}, trim_mark=4)
    assert _brief(_search(units, layout, 0, 12)[0]) == [
        (4, 9, 3, 0, HoleState.HOLE, None),
        (10, 12, 2, 0, HoleState.HOLE, None),
    ]


def test_search_leaves_out_what_is_too_young() -> None:
    samples = (TailSample(Offset(3), 5000), TailSample(Offset(6), 200))
    found, _ = _search(Units({A: {}, B: {}}), ONE, 0, 9, samples, older_than_ms=1000)
    assert [(run.start, run.end, run.age) for run in found] == [(0, 6, Age(5000, at_least=True))]


def test_advice_is_to_wait_or_names_the_blocking_unit() -> None:
    def run(state: HoleState, waits_for: UnitId | None, ms: int) -> HoleRun:
        age = Age(ms, at_least=False)
        return HoleRun(Offset(5), Offset(6), 1, 0, (A, B, C), Diagnosis(state, waits_for), age)

    assert advice(()) == []
    (young,) = advice([run(HoleState.HALF_WRITTEN, B, 500), run(HoleState.HOLE, None, 900)])
    assert young.startswith("nothing to do")
    (old,) = advice([run(HoleState.HALF_WRITTEN, B, 90_000), run(HoleState.HOLE, None, 500)])
    assert old == "open for too long: see corfu status, and check unit 2"
    assert advice([run(HoleState.HOLE, None, 90_000)]) == ["open for too long: see corfu status"]
    assert "corfu scrub" in advice([run(HoleState.DAMAGED, A, 500)])[-1]
