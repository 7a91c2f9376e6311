"""The ledger's verdicts on transactions, where the exhaustive search does not reach."""

import pytest

from corfu.gateway.core.commit_copier import due_copies
from corfu.gateway.state.commands import (
    Announce,
    End,
    Expire,
    HoldOffsets,
    NewProducer,
    TakeId,
    TopicDeleted,
)
from corfu.gateway.state.errors import Code
from corfu.gateway.state.groups import Commit, Group, Member, Roster
from corfu.gateway.state.model import Ledger
from corfu.gateway.state.transactions import EPOCH_MAX, IDLE_MS, TIMEOUT_MS_MAX, Transactions
from corfu.labels import BATCH_TRANSACTIONAL
from tests.unit.kafka.transacting import GROUP, NAME, TIMEOUT_MS, TOPIC, Journal

FENCED, BAD_STATE = Code.PRODUCER_FENCED, Code.INVALID_TXN_STATE


@pytest.fixture
def journal():
    journal = Journal()
    yield journal
    assert Ledger.unpack(journal.ledger.pack()) == journal.ledger


def end(journal, by, *, commits=True, bumps=True):
    return journal.write(End(NAME, by, commits, bumps))


def hold(journal, by, *member, joins=True):
    commit = Commit(journal.ledger.topic(TOPIC).generation, 0, 5)
    return journal.write(HoldOffsets(NAME, by, GROUP, (commit,), joins, *member))


def test_first_version_must_announce_what_it_writes(journal):
    by = journal.start()
    for _ in ("nothing is open", "something else is announced"):
        assert journal.produce(by, flags=BATCH_TRANSACTIONAL) is BAD_STATE
        assert hold(journal, by, joins=False) is BAD_STATE
        journal.write(Announce(NAME, by, ((TOPIC, 1),), ("other",)))
    assert end(journal, by, bumps=False) == by
    assert [each.end for each in journal.ledger.topic(TOPIC).partitions] == [0, 1, 0, 0]


@pytest.mark.parametrize("bumps", [False, True])
@pytest.mark.parametrize("commits", [False, True])
def test_end_may_be_repeated_but_not_reversed(journal, commits, bumps):
    by = journal.start()
    assert end(journal, by, bumps=bumps) is BAD_STATE
    journal.produce(by, record=7)
    for _ in range(2):
        assert end(journal, by, commits=commits, bumps=bumps) == (by.producer, bumps)
        assert end(journal, by, commits=not commits, bumps=bumps) is BAD_STATE
    assert journal.committed() == [7] * commits
    assert journal.ledger.topic(TOPIC).partitions[0].end == 2


def test_commit_is_confirmed_in_the_other_version_until_the_id_is_taken(journal):
    by = journal.start()
    journal.produce(by)
    after = end(journal, by)
    assert end(journal, by, bumps=False) == after
    journal.start()
    assert end(journal, by, bumps=False) is end(journal, after) is FENCED


def test_commit_of_an_aborted_epoch_is_not_confirmed_by_a_later_commit(journal):
    old = journal.start()
    journal.produce(old)
    new = journal.write(TakeId(NAME, TIMEOUT_MS, old))
    assert journal.write(TakeId(NAME, TIMEOUT_MS, old)) == new
    journal.produce(new)
    end(journal, new, bumps=False)
    assert end(journal, old, bumps=False) is FENCED


def test_last_epoch_is_followed_by_a_new_producer_id(journal):
    old = journal.start(EPOCH_MAX)
    journal.produce(old, record=1)
    new = end(journal, old)
    assert (new.producer > old.producer, new.epoch) == (True, 0)
    assert end(journal, old) == new
    assert journal.produce(old, sequence=1) is Code.INVALID_PRODUCER_EPOCH
    assert journal.produce(old, partition=1) is Code.INVALID_PRODUCER_ID_MAPPING
    journal.produce(new, record=2)
    end(journal, new)
    assert journal.committed() == [1, 2]
    assert journal.ledger.transactions.names == {new.producer: NAME}


@pytest.mark.parametrize("timeout_ms", [-1, 0, TIMEOUT_MS_MAX + 1])
def test_unsound_timeout_is_refused(journal, timeout_ms):
    assert journal.write(TakeId(NAME, timeout_ms)) is Code.INVALID_TRANSACTION_TIMEOUT


def test_timeout_counts_from_the_first_write_and_its_producer_can_recover(journal):
    by = journal.start()
    for time_ms in (1000, 2000):
        journal.write(Announce(NAME, by, ((TOPIC, 0),)), time_ms=time_ms)
    assert not journal.write(Expire(NAME), time_ms=TIMEOUT_MS + 999)
    assert journal.write(Expire(NAME), time_ms=TIMEOUT_MS + 1000)
    assert end(journal, by, bumps=False) is end(journal, by, commits=False, bumps=False) is FENCED
    assert end(journal, by) is BAD_STATE
    assert end(journal, by, commits=False) == (by.producer, 1)
    assert journal.write(TakeId(NAME, TIMEOUT_MS, by)) == (by.producer, 1)


def test_idle_id_is_forgotten_and_comes_back_as_another_producer(journal):
    by = journal.start()
    journal.write(Expire(NAME), time_ms=IDLE_MS - 1)
    assert NAME in journal.ledger.transactions.transactors
    journal.write(Expire(NAME), time_ms=IDLE_MS)
    assert journal.ledger.transactions == Transactions()
    assert journal.produce(by) is end(journal, by) is Code.INVALID_PRODUCER_ID_MAPPING
    assert journal.write(TakeId(NAME, TIMEOUT_MS, by)).producer > by.producer


def test_offsets_are_held_only_for_a_member_of_the_current_generation(journal):
    by, transactions = journal.start(), journal.ledger.transactions
    journal.ledger.groups.named[GROUP] = Group(Roster(epoch=2, members={"a": Member("a")}))
    assert hold(journal, by, "a", None, 1) is Code.ILLEGAL_GENERATION
    assert hold(journal, by, "b", None, 2) is Code.UNKNOWN_MEMBER_ID
    assert not transactions.unstable(GROUP)
    assert hold(journal, by, "a", None, 2) is Code.NONE
    assert (len(transactions.unstable(GROUP)), journal.offsets()) == (1, {})
    journal.ledger = Ledger.unpack(journal.ledger.pack())
    end(journal, by)
    assert (journal.ledger.transactions.unstable(GROUP), journal.offsets()) == (set(), {0: 5})


def test_transaction_outlives_a_topic_and_leaves_nothing_of_it_in_the_next(journal):
    by, ledger = journal.start(), journal.ledger
    journal.produce(by, 0, record=1)
    journal.produce(by, 3, record=1)
    hold(journal, by)
    journal.write(TopicDeleted(ledger.topic(TOPIC).generation))
    journal.make_topic(partitions=1)
    assert journal.produce(by, 0, 1, record=2, flags=BATCH_TRANSACTIONAL) == 0
    assert end(journal, by, bumps=False) == by
    assert (journal.committed(), journal.offsets()) == ([2], {})
    assert len(due_copies(ledger, lambda _: 0)) == 1
    journal.write(TopicDeleted(ledger.topic(TOPIC).generation))
    assert not ledger.transactions.uncopied


@pytest.mark.parametrize("is_open", [False, True])
def test_jump_fences_every_epoch_that_may_have_been_handed_out(journal, is_open):
    by = journal.start()
    if is_open:
        journal.produce(by)
    journal.ledger.jump(1000, journal.at())
    for old in (by._replace(epoch=epoch) for epoch in (0, 1, 2, EPOCH_MAX)):
        assert journal.produce(old, 1) is Code.INVALID_PRODUCER_EPOCH
        assert end(journal, old) is journal.write(TakeId(NAME, TIMEOUT_MS, old)) is FENCED
    assert journal.ledger.topic(TOPIC).partitions[0].stable == 1000 + is_open
    assert journal.committed() == []
    assert journal.start().producer > by.producer


def test_producer_ids_are_the_same_whatever_was_counted_before(journal):
    at = journal.at()
    beside = at._replace(position=at.position._replace(index=1))
    ids = [NewProducer().apply(journal.ledger, each) for each in (at, beside, journal.at())]
    assert ids[0] < ids[1] < ids[2]
    assert NewProducer().apply(Ledger(), beside) == ids[1]


def test_copies_are_of_own_partitions_and_fit_an_entry(journal):
    by, topic = journal.start(), journal.ledger.topic(TOPIC)
    for partition, sequence in ((2, 0), (1, 0), (0, 0), (1, 1), (1, 2)):
        journal.produce(by, partition, sequence, size=400_000)
    assert due_copies(journal.ledger, lambda _: 0) == []
    end(journal, by)
    due = due_copies(journal.ledger, {topic.slot(0): 8, topic.slot(1): 9}.get)
    assert [(key[1], fence, batch.offset) for key, fence, batch in due] == [(1, 9, 0), (1, 9, 1)]
