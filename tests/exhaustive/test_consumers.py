"""The models of `group.protocol=consumer` keep their rules, and show bugs planted in the code."""

from __future__ import annotations

import pytest

from corfu.gateway.kafka.rebalance import members
from corfu.gateway.kafka.rebalance.consumer import ConsumerProtocol
from corfu.gateway.kafka.rebalance.rebalancer import GroupRebalancer
from corfu.gateway.kafka.state.groups import RosterChange
from tests.planted.planting import edit, plant
from tests.size import sized

from .checks import assert_keeps_rules
from .consumers import models
from .explorer import STATES_MAX, Explorer

pytestmark = pytest.mark.sized

TWO, STUCK = "two members hold one partition", "the group never settles"

BUGS = {
    "a partition is given while it is being revoked": (
        *("failover", TWO),
        edit(members, "_held", (" | partitions_of(member.revoking)", "")),
    ),
    "a silent member counts as having let go": (
        *("failover", TWO),
        edit(
            ConsumerProtocol,
            "_reconciled",
            ("(owned, partitions_of(", "(owned or set(), partitions_of("),
        ),
    ),
    "a lost assignment is not told again": (
        *("failover", STUCK),
        edit(ConsumerProtocol, "consumer_heartbeat", ("request.rebalance_timeout_ms >= 0 or ", "")),
    ),
    "a lost answer fences the member": (
        *("failover", "FENCED_MEMBER_EPOCH"),
        edit(ConsumerProtocol, "_find_sender", (" and not missed_response", "")),
    ),
    "two lost answers fence the member": (
        *("changes", "FENCED_MEMBER_EPOCH"),
        edit(
            ConsumerProtocol, "_reconciled", ("previous_epoch=epoch", "previous_epoch=member.epoch")
        ),
    ),
    "the notes lack what is being revoked": (
        *("failover", TWO),
        edit(RosterChange, "apply_to", ("each.id: each", "each.id: replace(each, revoking={})")),
    ),
    "a new topic is not noticed": (
        *("changes", STUCK),
        edit(ConsumerProtocol, "_assign", ("and self._assigned_from is catalog.topics", "")),
    ),
    "a static member's last process stays": (
        *("static", STUCK),
        edit(ConsumerProtocol, "_admit", ("self._drop(before.id)", "pass")),
    ),
    "a dropped classic member returns with its partitions": (
        *("mixed", TWO),
        edit(ConsumerProtocol, "join", (" or owned", "")),
    ),
    "the group becomes classic before all have one epoch": (
        *("moving", "ILLEGAL_GENERATION"),
        edit(GroupRebalancer, "heartbeat", ("roster.is_stable", "not roster.classic")),
    ),
    "what a cooperative member still holds is forgotten": (
        *("moving", TWO),
        edit(GroupRebalancer, "_converted", ("subscription.owned", "{}")),
    ),
}


@pytest.mark.parametrize("name", models())
def test_model_keeps_every_rule(name):
    assert assert_keeps_rules(models()[name], sized(4000, 15_000, STATES_MAX)).at_rest > 50


@pytest.mark.parametrize("name", list(BUGS)[: sized(4, None, None)])
def test_planted_bug_is_found(name):
    model, finding, change = BUGS[name]
    with plant([change]):
        violation = Explorer(models()[f"consumers-{model}"]).run(500_000).violation
    assert violation is not None
    assert finding in violation.what, str(violation)
