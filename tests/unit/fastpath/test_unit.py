"""A chain with the fast path sends, writes and stores the same as one without it."""

from __future__ import annotations

import random
from types import ModuleType

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from corfu.messages import (
    READ_HEADS,
    READ_OPEN,
    READ_PUSH,
    Entries,
    Message,
    ReadFiltered,
    TokenRange,
    TokenStreamsAre,
)
from corfu.storage_units.handlers.reads import FilteredReadHandler
from corfu.types import OFFSET_MAX, Address
from tests.filtering import entry_of
from tests.size import some
from tests.unit.fastpath.unit_pair import (
    ADDRESSES,
    DISTANCES,
    KINDS,
    NUMBERS,
    OFFSETS,
    SIZES,
    Pair,
    Step,
    run_pair,
)
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    SETTINGS,
    Bench,
    fill,
    layout,
    read,
    request,
    write,
)

LARGE = replace(SETTINGS, journal_file_bytes=1 << 20)


STEPS = st.tuples(*map(st.sampled_from, (KINDS, ADDRESSES, NUMBERS, SIZES)))


@given(
    steps=st.lists(STEPS, min_size=20, max_size=100),
    parallel=st.booleans(),
    chains=st.integers(1, 2),
    distances=st.tuples(*[st.sampled_from(DISTANCES)] * len(OFFSETS)),
)
def test_chain_with_the_fast_path_is_like_one_without(
    fast_path: ModuleType, steps: list[Step], *, parallel: bool, chains: int, distances
) -> None:
    Pair(fast_path, parallel=parallel, chains=chains, distances=distances).run(steps)


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(some(20)))
def test_long_run_of_both_chains_is_alike(fast_path: ModuleType, seed: int) -> None:
    run_pair(fast_path, seed)


@pytest.mark.parametrize("distance", [0, 1])
@pytest.mark.parametrize("parallel", [False, True])
def test_common_case_never_reaches_python(fast_path, parallel, distance):
    distances = [min(offset, distance) for offset in OFFSETS]
    pair = Pair(fast_path, parallel=parallel, chains=1, distances=distances)
    before = _taken(pair)
    for offset in OFFSETS:
        pair.step("write", offset)
    _settle(pair)
    # Each entry is forwarded. If that preceded the commits, one notice follows.
    counts = [8, 8 + parallel, 8 + parallel]
    assert _taken(pair) == [
        (taken + more, left) for (taken, left), more in zip(before, counts, strict=True)
    ]
    pair.step("epoch", 14)
    before = _taken(pair)
    # This includes offsets below T, where a new leader starts.
    pair.step("fill", 0, len(OFFSETS))
    _settle(pair)
    assert _taken(pair) == [(taken + 1, left) for taken, left in before]


def test_only_waiting_and_awaited_entries_reach_python(fast_path):
    pair = Pair(fast_path, parallel=True, chains=1, distances=(0, 1, 0, 1, 1, 0, 0, 0))
    declined = []
    for offset in (3, 0, 1, 2, 4):
        before = _taken(pair)[0][1]
        pair.step("write", offset)
        declined.append(_taken(pair)[0][1] - before)
    assert declined == [1, 0, 0, 1, 0]


def test_short_fill_never_reaches_python_and_wakes_a_read(fast_path):
    pair = Pair(fast_path, parallel=True, chains=2)
    pair.step("park", 0)
    pair.give(3, ReadFiltered(request(), 1, 0, 8, 1 << 20, 99, 0, 1, (1,)), CLIENT)
    before = _taken(pair)
    pair.step("fill", 0, 64)
    _settle(pair)
    assert _taken(pair) == [(taken + 1, left) for taken, left in before]
    unit = pair.units[3][1].bench.unit
    assert (len(unit._reads.parked), len(unit._filtered.parked)) == (0, 0)
    pair.run(())


def test_fan_out_write_never_reaches_python(fast_path: ModuleType) -> None:
    pair = Pair(fast_path, parallel=True, chains=1)
    before = _taken(pair)
    for offset in OFFSETS:
        pair.step("carried", offset)
    _settle(pair)
    # The downstream units also get a notice for each entry.
    assert _taken(pair) == [
        (taken + more, left) for (taken, left), more in zip(before, [8, 16, 16], strict=True)
    ]


def test_read_reaches_python_only_to_start_its_timer(fast_path: ModuleType) -> None:
    pair = Pair(fast_path, parallel=True, chains=1)
    # Python parks the first read, which starts the timer for its expiry.
    pair.step("park", 0)
    before = _taken(pair)[2]
    for offset in OFFSETS:
        pair.step("write", offset)
        _settle(pair)
        pair.step("read", 0, 2)
        pair.step("park", offset + 1)
    taken, left = _taken(pair)[2]
    assert (taken - before[0], left - before[1]) == (4 * len(OFFSETS), 0)


def test_pushes_and_reads_that_catch_up_never_reach_python(fast_path, monkeypatch):
    class NativeBench(Bench):
        native = fast_path

    def listed(message):
        parts = [send.message for send in bench.give(message) if type(send.message) is Entries]
        return [[entry.offset for entry in part.entries] for part in parts]

    bench = NativeBench.fresh(1, LARGE)
    bench.epoch(layout(1, [1], [2]))
    assert not listed(ReadFiltered(request(), 1, 0, OFFSET_MAX, 1 << 20, 999, READ_PUSH, 1, (1,)))
    monkeypatch.delattr(FilteredReadHandler, "_serve")
    for at in range(0, 12, 4):
        assert listed(write(at, at + 1, entry=entry_of(2))) == []
        assert listed(ReadFiltered(request(), 1, at, at + 2, 1 << 20, 10, 0, 1, (1,))) == [[]]
        assert listed(write(at + 2, at + 3, entry=entry_of(1))) == [[at + 2]]


def test_answer_in_parts_is_the_same(fast_path: ModuleType) -> None:
    class NativeBench(Bench):
        native = fast_path

    one, other = Bench.fresh(1, LARGE), NativeBench.fresh(1, LARGE)
    for bench in (one, other):
        bench.epoch(layout(1, [1]))
    for offset, size in enumerate([30_000, 30_000, 1, 40_000, 0, 60_000, 7]):
        stored = write(2 * offset, offset + 1, entry=bytes([offset]) * size)
        assert one.give(stored) == other.give(stored)
    for bytes_max in (1, 60_000, 65_280, 65_281, 130_000, 1 << 20):
        message = replace(read(0, 20), bytes_max=bytes_max)
        assert [send.message for send in one.give(message)] == [
            send.message for send in other.give(message)
        ]
    assert other.fast_path is not None
    assert other.fast_path.taken == other.fast_path.offered - 2, "but for the seal and the layout"


@pytest.mark.rule("three-times-at-most")
def test_long_replies_to_unproven_addresses_are_left_to_python(fast_path: ModuleType) -> None:
    class NativeBench(Bench):
        native = fast_path

    stranger = Address("10.0.9.9", 9)
    bench = NativeBench.fresh(1, LARGE)
    bench.epoch(layout(1, [1]))
    for offset, size in enumerate([14, 15]):
        bench.give(write(offset, offset + 1, entry=bytes(size)))
    assert bench.fast_path is not None

    def left(message: Message, sender: Address) -> int:
        """Send a message, and return how many messages the fast path declined."""
        assert bench.fast_path is not None
        before = bench.fast_path.offered - bench.fast_path.taken
        assert bench.give(message, sender)
        return bench.fast_path.offered - bench.fast_path.taken - before

    for message, count in ((read(9), 0), (read(0), 1), (read(0, 2), 1), (fill(0, 2), 1)):
        assert (left(message, CLIENT), left(message, stranger)) == (0, count)
    # Python also answers a parked read.
    assert not bench.give(read(2, wait_ms=1000), stranger)
    answers = bench.give(write(2, 3, entry=bytes(15)))
    assert [send.to for send in answers if isinstance(send.message, Entries)] == [stranger]


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(some(30)))
def test_filtered_reads_are_answered_alike(fast_path: ModuleType, seed: int) -> None:
    rng = random.Random(seed)
    pair = Pair(
        fast_path, parallel=seed % 3 > 0, chains=1 + seed % 2, parallel_bytes=100 * (seed % 3 == 2)
    )
    streams_at = {offset: (rng.randint(1, 3),) for offset in OFFSETS}
    for offset in OFFSETS:
        entry = entry_of(*streams_at[offset], size=rng.choice((1, 1020, 1021)))
        pair._writes[offset, 1, 1] = write(offset, 1, entry=entry)
    for _ in range(200):
        pair.step(rng.choice(KINDS[:-1]), rng.choice(ADDRESSES))
        if rng.random() < 0.2:
            span = rng.choice(ADDRESSES), rng.choice((3, 8, OFFSET_MAX, OFFSET_MAX))
            limits = rng.choice((1, 70_000, 1 << 20)), rng.choice((0, 20, 99))
            streams = rng.choice(((), (1,), (1,), (2, 1, 2)))
            flags = rng.choice((0, READ_HEADS, READ_OPEN)) | rng.choice((0, READ_PUSH, READ_PUSH))
            pair.give(3, ReadFiltered(request(), 1, *span, *limits, flags, 1, streams), CLIENT)
        if rng.random() < 0.1:
            at = rng.choice(OFFSETS)
            named = TokenRange(at, at + 1, rng.choice((None, streams_at[at])))
            pair.give(3, TokenStreamsAre(request(), 1, at, (named,)), LEADER)


def _settle(pair: Pair) -> None:
    for _ in range(8):
        for number in range(3):
            pair.step("commit", number)
        for _ in OFFSETS:
            pair.step("deliver", 0)


def _taken(pair: Pair) -> list[tuple[int, int]]:
    """Return how many messages each unit's fast path has handled and declined."""
    fast_paths = [both[1].bench.fast_path for both in pair.units.values()]
    return [(each.taken, each.offered - each.taken) for each in fast_paths if each is not None]
