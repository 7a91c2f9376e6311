"""AddReplica, RemoveReplica and their goals in the state machine."""

import pytest

from corfu.cluster.goals import Goal, GoalKind
from corfu.cluster.layout import Replica
from corfu.sequencer.state.machine import apply
from corfu.sequencer.state.membership import REMOVED_MAX, REPLICAS_MAX, next_change
from corfu.sequencer.state.model import AddGoal, AddReplica, EndGoal, RemoveReplica
from corfu.types import Address
from tests.unit.sequencer.state.states import fresh


def replica(id_):
    return Replica(id_, id_.to_bytes(16), Address("10.9.0.1", id_))


def addition(id_):
    return Goal(id_.to_bytes(16), GoalKind.ADD_REPLICA, (), replica(id_))


def removal(id_):
    return Goal(id_.to_bytes(16), GoalKind.REMOVE_REPLICA, (), None, id_)


def after(*commands):
    state = fresh()
    for command in commands:
        state, result = apply(state, command)
        assert result.accepted, result.reason
    return state


@pytest.mark.parametrize(
    ("earlier", "goal", "reason"),
    [
        ((), addition(2), "used before"),
        ((), addition(0), "no id"),
        ((), removal(9), "not a member"),
        ((), Goal(bytes(16), GoalKind.ADD_REPLICA, ()), "no replica"),
        ((), Goal(bytes(16), GoalKind.ADD_REPLICA, (), replica(4), 1), "no replica to remove"),
        ((removal(1), removal(2)), removal(3), "only replica"),
        ((removal(1),), Goal(bytes(16), GoalKind.REPLACE_REPLICA, (), replica(4), 1), "already"),
        (tuple(map(addition, range(4, REPLICAS_MAX + 1))), addition(9), "at most"),
    ],
)
def test_goal_that_is_invalid_after_the_active_ones_is_refused(earlier, goal, reason):
    assert reason in apply(after(*map(AddGoal, earlier)), AddGoal(goal))[1].reason


@pytest.mark.parametrize("goal", [addition(4), removal(3)])
def test_only_the_first_of_a_change_and_its_cancellation_takes_effect(goal):
    change = next_change(fresh(), goal)
    cancellation = EndGoal(goal.id, done=False, detail="")
    assert not apply(after(AddGoal(goal), cancellation), change)[1].accepted
    assert not apply(after(AddGoal(goal), change), cancellation)[1].accepted
    assert not apply(after(AddGoal(goal), change), change)[1].accepted


def test_list_of_removed_replicas_stays_bounded():
    commands = []
    for new in map(replica, range(4, 10 * REMOVED_MAX)):
        commands += AddReplica(new), RemoveReplica(new.id, new.incarnation)
    assert len(after(*commands).removed) == REMOVED_MAX
