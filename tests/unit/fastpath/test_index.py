"""The offset index: the Rust and Python implementations agree after any calls."""

from __future__ import annotations

import random
from array import array
from types import ModuleType
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from corfu.journal.format import Location
from corfu.storage_units.storage.index import INDEX_BLOCK_OFFSETS, OffsetIndex, pack_cell
from corfu.types import Offset, State

OFFSETS = st.integers(0, 3 * INDEX_BLOCK_OFFSETS)
STEPS = st.integers(1, 5)
CELLS = st.builds(
    lambda state, serial, position: pack_cell(state, Location(serial, 8 * position, 64)),
    st.sampled_from([State.DATA, State.JUNK]),
    st.integers(1, 4),
    st.integers(64, 99),
)
RANGES = st.builds(range, OFFSETS, OFFSETS, STEPS)


LOADS = st.tuples(st.integers(1, 4), RANGES, st.sets(st.integers(0, 8), max_size=2))
"""A journal file, its offsets, and the indices of those to omit."""

CALLS = st.one_of(
    st.tuples(st.just("set"), st.tuples(OFFSETS, CELLS | st.just(0))),
    st.tuples(st.just("load"), LOADS),
    st.tuples(st.just("get"), st.tuples(OFFSETS)),
    st.tuples(st.just("expect_step"), st.tuples(STEPS)),
    st.tuples(st.just("take_emptied"), st.just(())),
    st.tuples(st.just("drop_below"), st.tuples(OFFSETS, st.integers(1, 3))),
    st.tuples(st.just("without_cell"), st.tuples(RANGES)),
)


@given(calls=st.lists(CALLS, max_size=30), start=OFFSETS)
def test_index_is_the_same_in_both(
    fast_path: ModuleType, calls: list[tuple[str, tuple[Any, ...]]], start: int
) -> None:
    one, other = OffsetIndex(), fast_path.OffsetIndex()
    for name, arguments in calls:
        assert answer(one, name, arguments) == answer(other, name, arguments)
    assert held(one) == held(other)
    assert list(one.items(Offset(start))) == list(other.items(start))


def test_search_for_the_first_gap_is_exact_after_any_change(fast_path):
    data, damaged = (pack_cell(each, Location(1, 512, 64)) for each in (State.DATA, State.DAMAGED))
    for index in (OffsetIndex(), fast_path.OffsetIndex()):
        rng = random.Random(0)
        for _ in range(60):
            answer(index, "load", (1, range(300), ()))
            step, at = rng.randint(1, 2), rng.randrange(300)
            index.stored_until(0, 201, step)
            match rng.randrange(3):
                case 0:
                    index.set(at, rng.choice((0, damaged)))
                case 1:
                    index.load(1, array("Q", [at]), array("Q", [damaged]))
                case _:
                    index.drop_below(at, 1)
            for _ in range(5):
                asked = rng.randrange(150), rng.randrange(150, 350), rng.randint(1, 2)
                gaps = (offset for offset in range(*asked) if index.get(offset) != data)
                assert index.stored_until(*asked) == next(gaps, asked[1])


def test_second_follower_does_not_examine_the_same_offsets_again():
    index, examined = OffsetIndex(), []
    answer(index, "load", (1, range(300), ()))
    assert index.stored_until(0, 999, 1) == 300
    index.get = lambda offset: examined.append(offset) or 0
    assert (index.stored_until(7, 999, 1), examined) == (300, [300])


def answer(index: Any, name: str, arguments: tuple[Any, ...]) -> object:
    if name == "load":
        serial, offsets, gaps = arguments
        held = array("Q", [each for at, each in enumerate(offsets) if at not in gaps])
        cell = pack_cell(State.DATA, Location(serial, 512, 64))
        return index.load(serial, held, array("Q", [cell] * len(held)))
    found = getattr(index, name)(*arguments)
    return list(found) if name == "without_cell" else found


def held(index: Any) -> object:
    numbers = index.numbers()
    live = [index.live_in(serial) for serial in range(6)]
    return index.end, numbers, list(map(index.block, numbers)), live, index.take_emptied()
