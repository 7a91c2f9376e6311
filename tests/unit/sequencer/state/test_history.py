"""The past layouts that the sequencer keeps for operators."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from corfu.cluster.features import ClusterFeature
from corfu.cluster.generations import next_generation_epoch
from corfu.cluster.layout import Layout, Segment
from corfu.codec import BODY_BYTES_MAX
from corfu.formats import schema
from corfu.messages import ChainLoss, HistoryIs
from corfu.sequencer.handlers.status import history_of
from corfu.sequencer.state.commands import apply_command
from corfu.sequencer.state.directory import Directory, Kind
from corfu.sequencer.state.model import (
    HISTORY_BYTES_MAX,
    HISTORY_MAX,
    ActivateLayout,
    LoseOffsets,
    ProposeLayout,
    ReplicaState,
    SealedUnit,
    past_layouts,
)
from corfu.sequencer.state.older_ranges import older_ranges
from corfu.types import Epoch, Incarnation, Offset, RequestId, UnitId
from tests.unit.sequencer.state.states import activated, fresh, good, proposal, unit

REQUEST = RequestId(Incarnation(bytes(16)), 1)


def test_history_has_each_layout_that_was_active_and_no_intent() -> None:
    state = fresh()
    assert history_of(REQUEST, state) == HistoryIs(REQUEST, ())
    first = activated(state)
    assert first.history == ()
    # An intent that another one replaces was never active.
    replaced = good(first, proposal(first))
    second = activated(replaced, proposal(replaced))
    assert second.history == (first.active,)
    assert [each.epoch for each in history_of(REQUEST, second).layouts] == [1, 3]


def test_history_keeps_the_newest_when_there_are_too_many() -> None:
    state = fresh()
    for _ in range(HISTORY_MAX + 5):
        state = activated(state)
    epochs = [each.epoch for each in state.history]
    assert epochs == list(range(5, HISTORY_MAX + 5))


@pytest.mark.more
def test_history_of_a_large_cluster_fits_a_message() -> None:
    """Ten chains of four units, and as many segments as a long repair leaves."""
    state = _large(fresh(tuple(tuple(range(c, c + 4)) for c in range(1, 41, 4))))
    for number in range(HISTORY_MAX + 5):
        state = replace(
            state,
            history=past_layouts(state),
            active=replace(state.active, epoch=Epoch(number + 2)),
        )
    assert 20 < len(state.history) < HISTORY_MAX
    assert len(schema.pack(state)) < 2 * HISTORY_BYTES_MAX
    assert len(schema.pack(history_of(REQUEST, state))) < BODY_BYTES_MAX
    assert state.history[-1].epoch == state.active.epoch - 1


def _large(state: ReplicaState) -> ReplicaState:
    open_segment = state.active.open_segment
    edges = [Offset(10**9 * n) for n in range(20)]
    segments = tuple(
        Segment(start, end, open_segment.chains)
        for start, end in zip(edges, (*edges[1:], None), strict=True)
    )
    layout: Layout = replace(state.active, epoch=Epoch(1), segments=segments)
    return replace(state, active=layout)


def test_state_of_forty_units_stays_small_with_a_full_history() -> None:
    state = fresh(tuple(tuple(range(c, c + 4)) for c in range(1, 41, 4)))
    for _ in range(HISTORY_MAX + 5):
        state = activated(state)
    assert len(state.history) >= HISTORY_MAX // 2
    assert len(schema.pack(state)) < HISTORY_BYTES_MAX + (64 << 10)


def test_layout_that_replaces_a_unit_differs_from_the_previous_one() -> None:
    state = activated(fresh(((1, 2, 3),)))
    shorter: ProposeLayout = proposal(
        state,
        units=(unit(1), unit(3)),
        chains_below=(((UnitId(1), UnitId(3)),),),
        open_chains=((UnitId(1), UnitId(3)),),
    )
    after = activated(state, shorter)
    assert [len(each.units) for each in history_of(REQUEST, after).layouts] == [3, 2]


def _next_epoch(state, directory):
    state = good(state, proposal(state))
    command = ActivateLayout(
        state.last_epoch, (SealedUnit(1, unit(1).incarnation),), state.reserved_until
    )
    state, outcome = apply_command(state, directory, 1, command)
    assert outcome.accepted
    return state


def _long_after_a_drop(*, is_upgraded=True, epochs=HISTORY_MAX + 2):
    """Return a state and a directory. Unit 2 left at offset 7, before the history begins."""
    state, directory = replace(activated(fresh(((1, 2),))), closed_until=7), Directory()
    if is_upgraded:
        directory.enable(ClusterFeature.RELEASE_0_6)
    drop = proposal(state, units=(unit(1),), chains_below=(((1,),),), open_chains=((1,),))
    state = replace(state, active=replace(state.active, min_replicas=1))
    state = replace(activated(state, drop), closed_until=9)
    for _ in range(epochs):
        state = _next_epoch(state, directory)
    return state, directory


def test_older_ranges_are_stored_only_after_the_upgrade() -> None:
    assert not older_ranges(*_long_after_a_drop(is_upgraded=False))
    row = _long_after_a_drop()[1].get(Kind.OWN, b"final-ranges")
    assert row == bytes.fromhex(f"81 81 82 01 86 02 50 {unit(2).incarnation.hex()} 00 07 01 00")


def test_older_range_is_removed_when_all_of_it_is_trimmed() -> None:
    state, directory = _long_after_a_drop()
    assert older_ranges(_next_epoch(replace(state, trim_mark=6), directory), directory)
    assert not older_ranges(_next_epoch(replace(state, trim_mark=7), directory), directory)


def test_disaster_recovery_voids_older_ranges() -> None:
    state, directory = _long_after_a_drop()
    forced = replace(state.active, epoch=next_generation_epoch(state.active.epoch))
    assert not older_ranges(replace(state, active=forced), directory)
    loss = ChainLoss(epoch=state.active.epoch, runs=(), resuming=(2,), serving=())
    assert not older_ranges(apply_command(state, directory, 1, LoseOffsets(loss))[0], directory)


def test_disaster_recovery_keeps_the_ranges_of_other_units() -> None:
    state, directory = _long_after_a_drop(epochs=HISTORY_MAX - 1)
    assert not older_ranges(state, directory)
    loss = ChainLoss(epoch=state.active.epoch, runs=(), resuming=(1,), serving=())
    assert older_ranges(apply_command(state, directory, 1, LoseOffsets(loss))[0], directory)
