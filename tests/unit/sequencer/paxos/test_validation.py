"""Paxos messages that must be dropped although their checksum is valid."""

from __future__ import annotations

import pytest

from corfu.messages import Accept, Accepted, Message, Nack, OpenSlot, Promise
from corfu.sequencer.paxos.context import ALARMS_MAX
from corfu.sequencer.paxos.node import ROUNDS_AHEAD_MAX, SLOTS_AHEAD_MAX
from corfu.types import Ballot, ReplicaId, Slot
from tests.unit.sequencer.paxos.single_replica import NOOP, SingleReplica, candidate, kinds
from tests.unit.sequencer.replica_bench import incarnation

FRESH = Ballot(1 << 20, ReplicaId(3))
GARBAGE = (b"", b"\xff", b"\x02\x84\x81\x00", NOOP + b"\0")


@pytest.mark.rule("known-commands-only")
@pytest.mark.parametrize("value", GARBAGE)
def test_accept_of_what_is_no_command_gets_no_vote(value: bytes) -> None:
    """Once chosen, the value would permanently stop every replica that applies it."""
    single = SingleReplica()
    assert single.take(single.accept(FRESH, 1, value), 3) == []
    assert single.member.acceptor.accepted == {}
    assert len(single.alarms) == 1
    assert Accepted in kinds(single.take(single.accept(FRESH, 1, NOOP), 3))


@pytest.mark.rule("known-commands-only")
@pytest.mark.parametrize("value", GARBAGE)
def test_chosen_that_is_no_command_is_not_learnt(value: bytes) -> None:
    single = SingleReplica()
    assert single.take(single.chosen((1, value), until=1)) == []
    assert single.member.applied == 0
    single.take(single.chosen((1, NOOP), until=1))
    assert single.member.applied == 1


@pytest.mark.rule("known-commands-only")
def test_promise_with_an_invalid_command_is_not_counted() -> None:
    single = SingleReplica()
    prepare = candidate(single)
    vote = OpenSlot(Slot(1), Ballot(1, ReplicaId(2)), b"\xff")
    promise = Promise(
        prepare.request, ReplicaId(2), incarnation(2), prepare.ballot, Slot(0), Slot(0), False,
        (vote,),
    )  # fmt: skip
    assert Accept not in kinds(single.take(promise))


def too_high(round_: int) -> list[Message]:
    single = SingleReplica()
    ballot = Ballot(round_, ReplicaId(2))
    nack = Nack(
        single.member.request(), ReplicaId(2), incarnation(2), Ballot(1, ReplicaId(1)), ballot
    )
    return [single.prepare(ballot), single.accept(ballot, 1, NOOP), single.beat(ballot, 0), nack]


@pytest.mark.rule("ballot-far-too-high")
@pytest.mark.parametrize("number", range(4))
def test_ballot_far_above_all_known_rounds_is_dropped(number: int) -> None:
    """The last round has no successor, so the replica could never propose again."""
    single = SingleReplica()
    promised = single.member.acceptor.promised
    for round_ in (2**64 - 1, 2**63, promised.round + 2 * ROUNDS_AHEAD_MAX):
        assert single.take(too_high(round_)[number]) == []
    assert single.member.acceptor.promised == promised
    assert single.member.round_seen < ROUNDS_AHEAD_MAX


def test_distinct_alarms_are_bounded() -> None:
    single = SingleReplica()
    before = len(single.alarms)
    for number in range(ALARMS_MAX + 50):
        single.take(single.accept(Ballot(2**63 + number, ReplicaId(2)), 1, NOOP))
    assert len(single.alarms) - before <= ALARMS_MAX
    assert len(single.member._alarmed) <= ALARMS_MAX


def test_accept_for_a_slot_far_above_what_is_applied_gets_no_vote() -> None:
    """The next leader would fill every gap below it with a no-op."""
    single = SingleReplica()
    assert single.take(single.accept(FRESH, SLOTS_AHEAD_MAX + 1, NOOP), 3) == []
    assert single.member.acceptor.accepted == {}
    assert Accepted in kinds(single.take(single.accept(FRESH, SLOTS_AHEAD_MAX, NOOP), 3))
