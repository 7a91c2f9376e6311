"""The encoding of goals, in stored logs and in a status."""

import cbor2
import pytest

from corfu.cluster.goals import (
    Goal,
    GoalKind,
    GoalRecord,
    GoalStatus,
    unwrap_from_status,
)
from corfu.errors import WireError
from corfu.formats import schema

ID = bytes(range(16))


def test_goal_without_parameters_has_only_the_released_encoding():
    goal = Goal(ID, GoalKind.DRAIN_UNIT, (3,))
    released = [ID, 1, [3], None, 0]
    assert schema.pack(goal) == cbor2.dumps(released)
    assert schema.unpack(Goal, cbor2.dumps(released)) == goal
    for wrong in ([*released, []], released[:-1], 7):
        with pytest.raises(WireError):
            schema.unpack(Goal, cbor2.dumps(wrong))


@pytest.mark.parametrize("parameters", [(), (3, 2)])
@pytest.mark.parametrize("kind", list(GoalKind)[5:])
def test_goal_in_a_status_is_read_with_and_without_a_wrapper(kind, parameters):
    record = GoalRecord(Goal(ID, kind, (1,), parameters=parameters), GoalStatus.ACTIVE, "")
    detail = schema.pack(record).hex()
    wrapped = GoalRecord(Goal(ID, GoalKind.ADD_CHAIN, ()), GoalStatus.CANCELLED, detail)
    assert unwrap_from_status(wrapped) == unwrap_from_status(record) == record


def test_wrapped_goal_of_an_unknown_kind_stays_cancelled():
    detail = cbor2.dumps([[ID, 99, [], None, 0], 1, ""]).hex()
    sent = GoalRecord(Goal(ID, GoalKind.ADD_CHAIN, ()), GoalStatus.CANCELLED, detail)
    assert unwrap_from_status(sent) == sent
