"""One replica of three, with the test playing the others: durability and waiting rules."""

from __future__ import annotations

import pytest

from corfu.core.effects import Effect, Persist, Send
from corfu.journal.execute import execute_all
from corfu.messages import (
    NO_DIGEST_SLOT,
    Accept,
    Accepted,
    Catchup,
    Chosen,
    GetTail,
    HeartbeatAck,
    Message,
    Nack,
    OpenSlot,
    Prepare,
    PreVote,
    PreVoted,
    Promise,
    TailIs,
)
from corfu.sequencer.paxos.acceptor import AcceptorDoubt
from corfu.sequencer.paxos.context import PaxosPhase
from corfu.sequencer.paxos.storage import snapshot_operations
from corfu.sequencer.state.model import ActivateLayout, Command, Noop, SealedUnit
from corfu.types import Ballot, Offset, ReplicaId, RequestId, Slot
from tests.unit.sequencer.paxos.single_replica import (
    FORMATTED,
    NOOP,
    SingleReplica,
    candidate,
    kinds,
    value,
)
from tests.unit.sequencer.replica_bench import (
    CLIENT,
    SETTINGS,
    incarnation,
    replica_address,
    same_chains,
)
from tests.unit.sequencer.state.states import unit

LOW, HIGH = Ballot(5, ReplicaId(2)), Ballot(9, ReplicaId(3))


def ordered(effects: list[Effect], kind: type[Message]) -> list[bool]:
    return [e.ordered for e in effects if isinstance(e, Send) and isinstance(e.message, kind)]


# What must be durable first.


@pytest.mark.rule("vote-journalled")
def test_promise_waits_for_the_journal_and_survives_a_power_cut() -> None:
    single = SingleReplica()
    ballot = Ballot(1 << 20, ReplicaId(2))
    effects = single.core.handle(single.prepare(ballot), replica_address(2), single.now)
    assert Persist() in effects
    assert ordered(effects, Promise) == [True]
    single.commit()
    single.restart()
    assert single.member.acceptor.promised == ballot


@pytest.mark.rule("vote-journalled")
def test_vote_waits_for_the_journal_and_survives_a_power_cut() -> None:
    single = SingleReplica()
    ballot = Ballot(1 << 20, ReplicaId(2))
    accept = single.accept(ballot, 1, value(40))
    effects = single.core.handle(accept, replica_address(2), single.now)
    assert ordered(effects, Accepted) == [True]
    # A duplicate is not journalled again, but its reply still waits for the first record.
    again = single.core.handle(accept, replica_address(2), single.now)
    assert ordered(again, Accepted) == [True]
    assert Persist() not in again
    single.commit()
    single.restart()
    assert single.member.acceptor.accepted == {1: (ballot, value(40))}
    assert single.member.acceptor.promised == ballot


def test_heartbeat_of_a_higher_ballot_is_promised_durably_before_its_answer() -> None:
    single = SingleReplica()
    ballot = Ballot(1 << 20, ReplicaId(2))
    effects = single.core.handle(single.beat(ballot, 0), replica_address(2), single.now)
    assert Persist() in effects
    assert ordered(effects, HeartbeatAck) == [True]
    single.commit()
    single.restart()
    assert single.member.acceptor.promised == ballot


@pytest.mark.rule("vote-journalled")
def test_ballot_is_durable_at_its_owner_before_anybody_sees_it() -> None:
    single = SingleReplica()
    ask = single.until(PreVote)
    assert isinstance(ask, PreVote)
    granted = PreVoted(
        ask.request, ReplicaId(2), incarnation(2), ask.ballot, granted=True,
        promised=Ballot(0, ReplicaId(0)),
    )  # fmt: skip
    effects = single.core.handle(granted, replica_address(2), single.now)
    assert Persist() in effects
    assert set(ordered(effects, Prepare)) == {True}
    single.commit()
    single.restart()
    assert single.member.acceptor.promised >= ask.ballot


# Refusals.


def test_lower_ballot_is_refused_with_the_promised_one() -> None:
    single = SingleReplica()
    high = Ballot(1 << 20, ReplicaId(3))
    low = Ballot(1 << 19, ReplicaId(2))
    single.take(single.prepare(high), 3)
    for message in (single.prepare(low), single.accept(low, 1, NOOP), single.beat(low, 0)):
        (send,) = single.take(message)
        assert isinstance(send.message, Nack)
        assert send.message.promised == high


@pytest.mark.rule("snapshot-first")
def test_accept_at_or_below_the_snapshot_is_answered_with_what_is_chosen() -> None:
    single = SingleReplica()
    single.take(single.chosen((1, value(40)), (2, value(41)), until=2))
    execute_all(single.disk, snapshot_operations(Slot(2), single.core.state))
    single.core.snapshot_saved(Slot(2), single.now)
    (send,) = single.take(single.accept(Ballot(1 << 20, ReplicaId(2)), 1, NOOP))
    assert isinstance(send.message, Chosen)
    assert [each.slot for each in send.message.values] == [1, 2]


def test_accept_of_another_value_than_was_chosen_alarms() -> None:
    single = SingleReplica()
    single.take(single.chosen((1, value(40)), until=1))
    assert single.take(single.accept(Ballot(1 << 20, ReplicaId(2)), 1, NOOP)) == []
    assert single.alarms


@pytest.mark.rule("doubt-does-not-vote")
def test_replica_in_doubt_neither_votes_nor_confirms_a_leader() -> None:
    single = SingleReplica(settled=False)
    ballot = Ballot(1 << 20, ReplicaId(2))
    assert single.take(single.accept(ballot, 1, NOOP)) == []
    assert HeartbeatAck not in kinds(single.take(single.beat(ballot, 0)))
    (send,) = single.take(single.prepare(ballot._replace(round=ballot.round + 1)))
    assert isinstance(send.message, Promise)
    assert send.message.doubt


# Recovering open slots.


def test_new_leader_behind_what_is_known_chosen_fetches_before_it_proposes() -> None:
    single = SingleReplica()
    prepare = candidate(single)
    sends = single.take(single.promise(2, prepare, chosen_until=3))
    assert Catchup in kinds(sends)
    assert Accept not in kinds(sends)
    values = tuple((slot, value(40 + slot)) for slot in (1, 2, 3))
    sends = single.take(single.chosen(*values, until=3))
    slots = [send.message.slot for send in sends if isinstance(send.message, Accept)]
    assert set(slots) == {4}


def test_new_leader_whose_source_has_forgotten_what_is_chosen_proposes_its_votes() -> None:
    """The source restarted after its promise, so no replica would ever report the value."""
    single = SingleReplica()
    prepare = candidate(single)
    vote = OpenSlot(Slot(1), LOW, value(41))
    assert Accept not in kinds(single.take(single.promise(2, prepare, vote, chosen_until=1)))
    sends = single.take(single.chosen(until=0))
    proposed = {
        send.message.slot: send.message.value for send in sends if isinstance(send.message, Accept)
    }
    assert proposed == {1: value(41), 2: NOOP}


def test_new_leader_behind_a_snapshot_always_waits_for_it() -> None:
    """Votes up to a snapshot are discarded, so proposing there could choose a second value."""
    single = SingleReplica()
    prepare = candidate(single)
    single.take(single.promise(2, prepare, chosen_until=3, snapshot=2))
    assert Accept not in kinds(single.take(single.chosen(until=0)))


def test_new_leader_proposes_the_highest_votes_fills_gaps_and_adds_its_own() -> None:
    single = SingleReplica()
    prepare = candidate(single)
    votes = (OpenSlot(Slot(1), LOW, value(40)), OpenSlot(Slot(3), HIGH, value(41)))
    sends = single.take(single.promise(2, prepare, *votes))
    proposed = {
        send.message.slot: send.message.value for send in sends if isinstance(send.message, Accept)
    }
    assert proposed == {1: value(40), 2: NOOP, 3: value(41), 4: NOOP}
    assert single.group.phase is PaxosPhase.RECOVERING


def accept_all(single: SingleReplica, sends: list[Send]) -> list[Send]:
    """Answer each Accept as replica 2 would."""
    answers: list[Send] = []
    for send in sends:
        if isinstance(send.message, Accept) and send.to == replica_address(2):
            message = send.message
            accepted = Accepted(
                message.request, ReplicaId(2), incarnation(2), message.ballot, message.slot
            )
            answers += single.take(accepted)
    return answers


def elected(single: SingleReplica) -> None:
    prepare = candidate(single)
    accept_all(single, single.take(single.promise(2, prepare)))
    assert single.group.leads


def test_own_vote_counts_only_once_it_is_durable() -> None:
    single = SingleReplica()
    prepare = candidate(single)
    single.lazy = True
    sends = single.take(single.promise(2, prepare))
    accept_all(single, sends)
    # Replica 2 has voted; the own vote is on no disk yet.
    assert single.group.applied == 0
    single.lazy = False
    single.commit()
    own = single.only(Accepted, [send for send in sends if send.to == replica_address(1)])
    single.take(own, 1)
    assert single.group.applied == 1


def test_leader_that_sees_a_higher_ballot_stops_and_notifies_waiters() -> None:
    single = SingleReplica()
    elected(single)
    ended: list[object] = []
    single.run(single.core.propose(Noop(), ended.append, single.now))
    single.take(single.prepare(Ballot(1 << 20, ReplicaId(3))), 3)
    assert not single.group.leads
    assert ended == [None]


def decided(single: SingleReplica, command: Command) -> None:
    outcomes: list[object] = []
    accept_all(single, single.run(single.core.propose(command, outcomes.append, single.now)))
    assert outcomes


def granting(single: SingleReplica) -> None:
    elected(single)
    decided(single, same_chains(single.core, single.core.ballot))
    intent = single.core.state.intent
    assert intent is not None
    sealed = tuple(SealedUnit(u.id, u.incarnation) for u in intent.layout.units)
    decided(single, ActivateLayout(intent.layout.epoch, sealed, Offset(64)))
    single.run(single.core.begin_granting(single.now))


def ack(single: SingleReplica, round_: int) -> HeartbeatAck:
    return HeartbeatAck(
        single.request(), ReplicaId(2), incarnation(2), single.core.ballot, round_,
        single.group.applied, NO_DIGEST_SLOT, 0, (),
    )  # fmt: skip


def test_tail_needs_a_round_begun_after_the_request() -> None:
    single = SingleReplica()
    granting(single)
    before = single.group.heartbeat_round
    ask = GetTail(RequestId(incarnation(1000), 1), linearizable=True)
    assert TailIs not in kinds(single.run(single.core.handle(ask, CLIENT, single.now)))
    # The majority's late reply to the previous round proves nothing.
    sends = single.take(ack(single, before))
    assert TailIs not in kinds(sends)
    # It starts the round that counts.
    assert single.group.heartbeat_round == before + 1
    assert TailIs in kinds(single.take(ack(single, before + 1)))


# Which slots a restart treats as chosen.


def test_restart_applies_the_slots_that_a_later_vote_marks_as_chosen() -> None:
    single = SingleReplica()
    ballot = Ballot(1 << 20, ReplicaId(2))
    single.take(single.accept(ballot, 1, value(40)))
    single.take(single.beat(ballot, 1))
    assert single.group.applied == 1
    single.take(single.accept(ballot, 2, value(41)))
    single.restart()
    assert single.group.applied == 1
    assert single.core.state.registered == (unit(40),)


def test_restart_applies_the_fetched_value_not_the_vote_that_lost() -> None:
    single = SingleReplica()
    first, second = Ballot(1 << 20, ReplicaId(2)), Ballot(1 << 21, ReplicaId(3))
    single.take(single.accept(first, 1, value(40)))
    single.take(single.chosen((1, value(41)), until=1))
    single.take(single.accept(second, 2, value(42)), 3)
    single.restart()
    assert single.group.applied == 1
    assert single.core.state.registered == (unit(41),)


def test_restart_before_an_installed_state_is_saved_takes_no_vote_for_chosen() -> None:
    single = SingleReplica()
    first, second = Ballot(1 << 20, ReplicaId(2)), Ballot(1 << 21, ReplicaId(3))
    single.take(single.accept(first, 1, value(40)))
    single.take(single.chosen(snapshot=3, until=3))
    assert single.group.applied == 3
    single.take(single.accept(second, 4, value(42)), 3)
    single.restart()
    assert single.group.applied == 0


def test_restart_with_a_torn_vote_takes_no_hint_for_true() -> None:
    """The vote that held the chosen value may be the one that is missing."""
    single = SingleReplica()
    first, second = Ballot(1 << 20, ReplicaId(2)), Ballot(1 << 21, ReplicaId(3))
    single.take(single.accept(first, 1, value(40)))
    # One batch: the vote for what is chosen (torn below), and a vote with the hint.
    single.lazy = True
    single.take(single.accept(second, 1, value(41)), 3)
    single.take(single.beat(second, 1), 3)
    single.take(single.accept(second, 2, value(42)), 3)
    single.commit()
    single.lazy = False
    name = max(name for name in single.disk.names() if name.startswith("journal-"))
    data = single.disk.read(name, 0, single.disk.size(name))
    single.disk.flip(name, data.rindex(value(41)), 0)
    single.restart()
    assert single.doubt() is AcceptorDoubt.TORN
    assert single.group.applied == 0
    # The doubt ends, but the earlier hint stays invalid, also after the next restart.
    prepare = single.until(Prepare)
    single.take(single.promise(2, prepare, doubt=True), 2)
    assert single.doubt() is AcceptorDoubt.NONE
    single.restart()
    assert single.doubt() is AcceptorDoubt.NONE
    assert single.group.applied == 0


# The end of doubt.


def test_doubt_does_not_end_before_what_the_others_know_is_in_the_own_snapshot() -> None:
    single = SingleReplica(settled=False)
    prepare = single.until(Prepare)
    vote = OpenSlot(Slot(4), HIGH, value(44))
    single.take(single.promise(2, prepare, chosen_until=3))
    sends = single.take(single.promise(3, prepare, vote, chosen_until=2), 3)
    assert single.doubt() is AcceptorDoubt.BLANK
    single.now += SETTINGS.heartbeat_s
    values = tuple((slot, value(40 + slot)) for slot in (1, 2, 3))
    sends = single.take(single.chosen(*values, until=3))
    assert Accepted not in kinds(sends)
    assert single.doubt() is AcceptorDoubt.BLANK
    wanted = single.group.snapshot_wanted()
    assert wanted is not None
    execute_all(single.disk, snapshot_operations(*wanted))
    single.run(single.core.snapshot_saved(wanted[0], single.now))
    assert single.doubt() is AcceptorDoubt.NONE
    assert single.member.acceptor.accepted == {4: (HIGH, value(44))}
    single.restart()
    assert single.doubt() is AcceptorDoubt.NONE
    assert single.group.applied == 3
    assert single.member.acceptor.accepted == {4: (HIGH, value(44))}


def test_pre_vote_is_refused_while_a_leader_is_heard() -> None:
    single = SingleReplica()
    ballot = Ballot(1 << 20, ReplicaId(2))
    single.take(single.beat(ballot, 0))
    ask = PreVote(
        single.request(), ReplicaId(3), incarnation(3), FORMATTED, Ballot(1 << 21, ReplicaId(3))
    )
    (send,) = single.take(ask, 3)
    assert isinstance(send.message, PreVoted)
    assert not send.message.granted
    single.now += SETTINGS.election_s_min
    (send,) = single.take(ask, 3)
    assert isinstance(send.message, PreVoted)
    assert send.message.granted
    assert single.member.acceptor.promised == ballot


@pytest.mark.rule("acks-pass-slow-disks")
def test_heartbeat_ack_waits_only_for_its_promise_or_a_hung_disk() -> None:
    single, ballot = SingleReplica(), Ballot(1 << 20, ReplicaId(2))

    def ack_waits(after_s: float) -> list[bool]:
        effects = single.core.handle(
            single.beat(ballot, 0), replica_address(2), single.now + after_s
        )
        return ordered(effects, HeartbeatAck)

    assert ack_waits(0) + ack_waits(0.1) == [True, True]
    single.commit()
    assert ack_waits(0.2) == [False]
    single.core.handle(single.accept(ballot, 1, value(40)), replica_address(2), single.now + 0.2)
    assert single.core.journal.cut()
    assert ack_waits(2.5) + ack_waits(3.5) == [False, True]


def test_replica_campaigns_after_an_accept_that_repeats_an_adopted_vote():
    single = SingleReplica(settled=False)
    single.member.acceptor.doubt = AcceptorDoubt.TORN
    prepare = single.until(Prepare)
    high = Ballot(prepare.ballot.round + 1, ReplicaId(3))
    single.take(single.promise(2, prepare, OpenSlot(Slot(1), high, value(40)), doubt=True))
    assert single.doubt() is AcceptorDoubt.NONE
    single.take(single.accept(high, 1, value(40)), 3)
    assert single.member.acceptor.promised == high
    assert single.member.is_promise_durable
    single.until(PreVote)
