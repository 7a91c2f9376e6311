"""The ledger's verdicts on transactions, where the exhaustive search does not reach."""

import pytest

from corfu.gateway.core.commit_copier import next_copies
from corfu.gateway.state.commands import (
    AddToTransaction,
    AddTransactionOffsets,
    AllocateProducerId,
    DeleteTopic,
    EndTransaction,
    ExpireTransaction,
    InitTransactionalId,
)
from corfu.gateway.state.errors import Code
from corfu.gateway.state.groups import CommittedOffset, KafkaGroup, KafkaMember, Roster
from corfu.gateway.state.model import GatewayState
from corfu.gateway.state.transactions import EPOCH_MAX, IDLE_MS, TIMEOUT_MS_MAX, Transactions
from corfu.labels import BATCH_TRANSACTIONAL
from tests.unit.gateway.transaction_harness import GROUP, NAME, TIMEOUT_MS, TOPIC, Journal

FENCED, BAD_STATE = Code.PRODUCER_FENCED, Code.INVALID_TXN_STATE


@pytest.fixture
def journal():
    journal = Journal()
    yield journal
    assert GatewayState.unpack(journal.state.pack()) == journal.state


def end(journal, by, *, commits=True, bumps=True):
    return journal.write(EndTransaction(NAME, by, commits, bumps))


def hold(journal, by, *member, joins=True):
    commit = CommittedOffset(journal.state.topic(TOPIC).generation, 0, 5)
    return journal.write(AddTransactionOffsets(NAME, by, GROUP, (commit,), joins, *member))


def test_first_version_must_announce_what_it_writes(journal):
    by = journal.start()
    for _ in ("nothing is open", "something else is announced"):
        assert journal.produce(by, flags=BATCH_TRANSACTIONAL) is BAD_STATE
        assert hold(journal, by, joins=False) is BAD_STATE
        journal.write(AddToTransaction(NAME, by, ((TOPIC, 1),), ("other",)))
    assert end(journal, by, bumps=False) == by
    assert [each.end for each in journal.state.topic(TOPIC).partitions] == [0, 1, 0, 0]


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
    assert journal.state.topic(TOPIC).partitions[0].end == 2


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
    new = journal.write(InitTransactionalId(NAME, TIMEOUT_MS, old))
    assert journal.write(InitTransactionalId(NAME, TIMEOUT_MS, old)) == new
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
    assert journal.state.transactions.names == {new.producer: NAME}


@pytest.mark.parametrize("timeout_ms", [-1, 0, TIMEOUT_MS_MAX + 1])
def test_unsound_timeout_is_refused(journal, timeout_ms):
    assert journal.write(InitTransactionalId(NAME, timeout_ms)) is Code.INVALID_TRANSACTION_TIMEOUT


def test_timeout_counts_from_the_first_write_and_its_producer_can_recover(journal):
    by = journal.start()
    for time_ms in (1000, 2000):
        journal.write(AddToTransaction(NAME, by, ((TOPIC, 0),)), time_ms=time_ms)
    assert not journal.write(ExpireTransaction(NAME), time_ms=TIMEOUT_MS + 999)
    assert journal.write(ExpireTransaction(NAME), time_ms=TIMEOUT_MS + 1000)
    assert end(journal, by, bumps=False) is end(journal, by, commits=False, bumps=False) is FENCED
    assert end(journal, by) is BAD_STATE
    assert end(journal, by, commits=False) == (by.producer, 1)
    assert journal.write(InitTransactionalId(NAME, TIMEOUT_MS, by)) == (by.producer, 1)


def test_idle_id_is_forgotten_and_comes_back_as_another_producer(journal):
    by = journal.start()
    journal.write(ExpireTransaction(NAME), time_ms=IDLE_MS - 1)
    assert NAME in journal.state.transactions.transactors
    journal.write(ExpireTransaction(NAME), time_ms=IDLE_MS)
    assert journal.state.transactions == Transactions()
    assert journal.produce(by) is end(journal, by) is Code.INVALID_PRODUCER_ID_MAPPING
    assert journal.write(InitTransactionalId(NAME, TIMEOUT_MS, by)).producer > by.producer


def test_offsets_are_held_only_for_a_member_of_the_current_generation(journal):
    by, transactions = journal.start(), journal.state.transactions
    journal.state.groups.named[GROUP] = KafkaGroup(Roster(epoch=2, members={"a": KafkaMember("a")}))
    assert hold(journal, by, "a", None, 1) is Code.ILLEGAL_GENERATION
    assert hold(journal, by, "b", None, 2) is Code.UNKNOWN_MEMBER_ID
    assert not transactions.unstable_offsets(GROUP)
    assert hold(journal, by, "a", None, 2) is Code.NONE
    assert (len(transactions.unstable_offsets(GROUP)), journal.offsets()) == (1, {})
    journal.state = GatewayState.unpack(journal.state.pack())
    end(journal, by)
    assert (journal.state.transactions.unstable_offsets(GROUP), journal.offsets()) == (
        set(),
        {0: 5},
    )


def test_transaction_outlives_a_topic_and_leaves_nothing_of_it_in_the_next(journal):
    by, state = journal.start(), journal.state
    journal.produce(by, 0, record=1)
    journal.produce(by, 3, record=1)
    hold(journal, by)
    journal.write(DeleteTopic(state.topic(TOPIC).generation))
    journal.make_topic(partitions=1)
    assert journal.produce(by, 0, 1, record=2, flags=BATCH_TRANSACTIONAL) == 0
    assert end(journal, by, bumps=False) == by
    assert (journal.committed(), journal.offsets()) == ([2], {})
    assert len(next_copies(state, lambda _: 0)) == 1
    journal.write(DeleteTopic(state.topic(TOPIC).generation))
    assert not state.transactions.uncopied


@pytest.mark.parametrize("is_open", [False, True])
def test_jump_fences_every_epoch_that_may_have_been_handed_out(journal, is_open):
    by = journal.start()
    if is_open:
        journal.produce(by)
    journal.state.skip_to_floor(1000, journal.at())
    for old in (by._replace(epoch=epoch) for epoch in (0, 1, 2, EPOCH_MAX)):
        assert journal.produce(old, 1) is Code.INVALID_PRODUCER_EPOCH
        assert (
            end(journal, old) is journal.write(InitTransactionalId(NAME, TIMEOUT_MS, old)) is FENCED
        )
    assert journal.state.topic(TOPIC).partitions[0].last_stable_offset == 1000 + is_open
    assert journal.committed() == []
    assert journal.start().producer > by.producer


def test_producer_ids_are_the_same_whatever_was_counted_before(journal):
    at = journal.at()
    beside = at._replace(position=at.position._replace(index=1))
    ids = [AllocateProducerId().apply(journal.state, each) for each in (at, beside, journal.at())]
    assert ids[0] < ids[1] < ids[2]
    assert AllocateProducerId().apply(GatewayState(), beside) == ids[1]


def test_copies_are_of_own_partitions_and_fit_an_entry(journal):
    by, topic = journal.start(), journal.state.topic(TOPIC)
    for partition, sequence in ((2, 0), (1, 0), (0, 0), (1, 1), (1, 2)):
        journal.produce(by, partition, sequence, size=400_000)
    assert next_copies(journal.state, lambda _: 0) == []
    end(journal, by)
    due = next_copies(journal.state, {topic.slot(0): 8, topic.slot(1): 9}.get)
    assert [(key[1], fence, batch.offset) for key, fence, batch in due] == [(1, 9, 0), (1, 9, 1)]
