"""The command that records a chain's power loss."""

import pytest
from msgspec.structs import replace

from corfu.cluster.layout import Replica, Unit, problems
from corfu.messages import ChainLoss, OffsetRun
from corfu.sequencer.state.chain_loss import TOO_SCATTERED, lose_offsets
from corfu.sequencer.state.machine import losses_of
from corfu.sequencer.state.model import Bootstrap, Rebuilt, first_state
from corfu.types import Address, SyncMode

AT = Address("10.0.0.1", 9700)
UNITS = tuple(Unit(id_, bytes([id_] * 16), AT) for id_ in range(1, 5))
BOOTSTRAP = Bootstrap(
    bytes(8), (Replica(1, b"r" * 16, AT),), UNITS, ((1, 2), (3, 4)), SyncMode.OS, 2
)
STATE = replace(
    first_state(replace(BOOTSTRAP.layout(), epoch=5)), last_epoch=6, reserved_until=10**7
)


def loss_of(*runs, epoch=5):
    return ChainLoss(epoch, tuple(OffsetRun(*run) for run in runs), (1, 2), (3, 4))


def is_lost(state, offset):
    return not state.active.chain_of(offset) or any(a <= offset < b for a, b in state.lost)


def test_loss_of_millions_of_offsets_marks_exactly_those_in_little_space():
    state, result = lose_offsets(STATE, loss_of((4, 9, 2), (20, 9_000_001, 2)))
    assert result.accepted
    assert (state.active.epoch, len(state.lost), problems(state.active)) == (7, 4, [])
    probed = *range(24), *range(8_999_999, 9_000_004)
    assert [at for at in probed if is_lost(state, at)] == [4, 6, 8, 20, 22, 9_000_000]
    assert losses_of(state) != losses_of(STATE)


def test_loss_of_an_earlier_epoch_is_accepted_only_as_a_duplicate():
    state, _ = lose_offsets(STATE, loss := loss_of((20, 99, 2)))
    again, result = lose_offsets(state, loss)
    assert (again, result.accepted) == (state, True)
    assert not lose_offsets(state, loss_of((2, 3, 2)))[1].accepted


def test_resuming_unit_leaves_a_chain_that_serves_and_repeats_its_rebuild():
    before = replace(STATE, rebuilt=(Rebuilt(3, UNITS[2].incarnation, 0, 10, 2, 0),))
    state, _ = lose_offsets(before, ChainLoss(5, (), (1, 2, 3), (4,)))
    assert (state.active.open_segment.chains, state.rebuilt) == (((1, 2), (4,)), ())


@pytest.mark.parametrize("run", [(0, 10**7 + 1, 2), (5, 5, 2), (0, 9, 0)])
def test_loss_of_an_invalid_run_is_rejected(run):
    state, result = lose_offsets(STATE, loss_of(run))
    assert (state, result.accepted) == (STATE, False)


def test_loss_of_too_many_ranges_is_rejected():
    runs = ((at, at + 21, 2) for at in range(0, 30_000, 30))
    assert lose_offsets(STATE, loss_of(*runs))[1].reason == TOO_SCATTERED
