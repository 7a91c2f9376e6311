"""The consumer group commands, applied directly to a directory."""

import random

import pytest

from corfu.messages import GROUPS_MAX, NO_MEMBER, RangeCursor
from corfu.sequencer.state import groups
from corfu.sequencer.state.directory import Directory, Kind
from corfu.sequencer.state.groups import (
    ChangeRanges,
    CreateGroup,
    DeleteGroup,
    RangeTable,
    RangeUpdate,
    ResetRanges,
)
from corfu.types import Ballot, Position

A, B = 11, 12


def run(first, end, fence, offset):
    return RangeCursor(first, end, fence, Position(offset, 0))


def state(directory, member, new_owner, *stated, round_=1):
    return ChangeRanges(Ballot(round_, 1), (RangeUpdate.of(1, member, new_owner, stated),)).apply(
        directory
    )


def stored(directory, group=1):
    return [(*each[:4], each.cursor.offset) for each in RangeTable.load(directory, group).ranges]


@pytest.fixture
def directory():
    """Group 1, with all slots owned by A under fence 1."""
    made = Directory()
    assert CreateGroup("g", (7,), Position(0, 0)).apply(made) is None
    state(made, NO_MEMBER, A, run(0, 1024, 0, 0))
    return made


def test_rows_have_the_documented_bytes(directory):
    state(directory, A, None, RangeCursor(0, 1024, 1, Position(9, 2)))
    assert directory.get(Kind.GROUP, b"g") == bytes.fromhex("01000000 07000000")
    assert directory.get(Kind.RANGES, b"\1\0\0\0") == bytes.fromhex(
        "0100000000000000 0000000000000000"
        "0000 0004 0b00000000000000 0100000000000000 0900000000000000 02000000"
    )


@pytest.mark.rule("fence-decides")
def test_slots_that_came_back_ignore_the_old_fence_and_merge_under_the_new(directory):
    state(directory, A, B, run(512, 1024, 1, 5))
    state(directory, B, A, run(512, 1024, 2, 6))
    state(directory, A, B, run(512, 1024, 1, 5))
    state(directory, A, None, run(0, 1024, 1, 9))
    assert stored(directory) == [(0, 512, A, 1, 9), (512, 1024, A, 3, 6)]
    state(directory, A, None, run(0, 1024, 3, 9))
    assert stored(directory) == [(0, 1024, A, 3, 9)]


@pytest.mark.rule("cursors-only-rise")
def test_reset_happens_once_and_is_not_undone(directory):
    state(directory, A, None, run(0, 1024, 1, 50))
    reset = ResetRanges(1, run(0, 1024, 1, 3), False, 77)
    assert reset.apply(directory) is None
    state(directory, A, None, run(0, 1024, 1, 60))
    assert stored(directory) == [(0, 1024, A, 2, 3)]
    state(directory, A, None, run(0, 1024, 2, 8))
    state(directory, A, None, run(0, 1024, 2, 4))
    assert reset.apply(directory) is None
    assert (
        ResetRanges(1, run(0, 1024, 1, 3), False, 78).apply(directory)
        == groups.GroupProblem.OLD_FENCE
    )
    assert ResetRanges(1, run(5, 6, 2, 7), True, 79).apply(directory) is None
    assert stored(directory) == [(0, 1024, A, 2, 8)]


@pytest.mark.rule("leases-void-old-commands")
def test_command_of_an_earlier_leader_takes_nothing(directory):
    ChangeRanges(Ballot(2, 1), ()).apply(directory)
    assert state(directory, A, B, run(0, 1024, 1, 0), round_=1) is not None
    assert stored(directory) == [(0, 1024, A, 1, 0)]


def test_group_made_again_has_another_id_and_no_lower_fence(directory):
    assert DeleteGroup("g", 1).apply(directory) == groups.GroupProblem.HAS_MEMBERS
    state(directory, A, NO_MEMBER, run(0, 1024, 1, 5))
    assert DeleteGroup("g", 1).apply(directory) is None
    assert groups.room_for_ranges(directory) == groups.SLOT_RANGES_MAX
    CreateGroup("g", (7,), Position(0, 0)).apply(directory)
    DeleteGroup("g", 1).apply(directory)
    assert stored(directory, 2) == [(0, 1024, NO_MEMBER, 2, 0)]


def test_limit_of_groups_has_its_own_error():
    directory = Directory()
    reported = [CreateGroup(f"g{n}", (7,), Position(0, 0)).apply(directory) for n in range(10_001)]
    assert reported == [None] * GROUPS_MAX + [groups.GroupProblem.TOO_MANY_GROUPS]


def test_range_limit_stops_splits_but_not_hand_overs(directory, monkeypatch):
    monkeypatch.setattr(groups, "SLOT_RANGES_MAX", 1)
    assert (
        CreateGroup("h", (7,), Position(0, 0)).apply(directory) == groups.GroupProblem.TOO_MANY_RUNS
    )
    assert (
        ResetRanges(1, run(5, 6, 1, 7), True, 1).apply(directory)
        == groups.GroupProblem.TOO_MANY_RUNS
    )
    state(directory, A, None, run(0, 10, 1, 9))
    state(directory, A, B, run(512, 1024, 1, 5))
    state(directory, A, None, run(0, 512, 1, 7))
    assert stored(directory) == [(0, 512, A, 1, 7), (512, 1024, B, 2, 5)]


@pytest.mark.parametrize(
    "command",
    [
        CreateGroup("h", (), Position(0, 0)),
        CreateGroup("h", (2**32,), Position(0, 0)),
        CreateGroup("h", (7,), Position(0, 2**32)),
        CreateGroup("h h", (7,), Position(0, 0)),
        ResetRanges(2**40, run(0, 1, 1, 0), False, 1),
        ResetRanges(1, run(0, 1025, 1, 0), False, 1),
        ChangeRanges(Ballot(1, 1), (RangeUpdate(1, A, B, b"short"),)),
        ChangeRanges(Ballot(1, 1), (RangeUpdate.of(1, A, B, [run(9, 2, 1, 0)]),)),
        ChangeRanges(Ballot(1, 1), (RangeUpdate.of(1, A, B, [run(0, 2, 1, 2**63)]),)),
    ],
)
def test_senseless_command_changes_nothing(directory, command):
    before = directory.pack()
    command.apply(directory)
    assert directory.pack() == before


@pytest.mark.more
@pytest.mark.parametrize("seed", range(3))
def test_random_statements_agree_with_a_list_of_all_slots(directory, seed):
    rng, slots, highest = random.Random(seed), [(A, 1, 0)] * 1024, 1
    for step in range(400):
        member, new_owner = rng.choice((A, B)), rng.choice((None, None, A, B))
        borders = sorted(rng.sample(range(0, 1025, 32), 4))
        stated = [
            run(*ends, max(0, highest + rng.randint(-3, 1)), step // 20 + rng.randrange(2))
            for ends in (borders[:2], borders[rng.choice((1, 2)) :][:2])
        ]
        if step % 2:
            whole, other = rng.choices(stored(directory), k=2)
            stated = [run(*whole[:2], *other[3:])]
        state(directory, member, new_owner, *stated)
        for first, end, fence, (offset, _) in stated:
            for slot in range(first, end):
                owner, own, cursor = slots[slot]
                if owner == member and own <= fence <= highest:
                    slots[slot] = (
                        new_owner or owner,
                        highest + 1 if new_owner else fence,
                        max(cursor, offset),
                    )
        highest = max(each[1] for each in slots)
        found = stored(directory)
        assert [each[2:] for each in found for _ in range(each[0], each[1])] == slots
        assert len(found) == 1 + sum(slots[n] != slots[n + 1] for n in range(1023))
        assert groups.room_for_ranges(directory) == groups.SLOT_RANGES_MAX - len(found)
