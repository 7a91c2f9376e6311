"""Transaction commands, in the cases that the exhaustive search does not cover."""

import pytest

from corfu.formats.labels import BATCH_TRANSACTIONAL
from corfu.gateway.kafka.broker.commit_copier import next_copies
from corfu.gateway.kafka.state.commands import (
    AddToTransaction,
    AddTransactionOffsets,
    AllocateProducerId,
    DeleteTopic,
    EndTransaction,
    ExpireTransaction,
    InitTransactionalId,
)
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.groups import CommittedOffset, KafkaGroup, KafkaMember, Roster
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.transactions import EPOCH_MAX, IDLE_MS, TIMEOUT_MS_MAX, Transactions
from tests.unit.gateway.kafka.transaction_harness import (
    GROUP,
    NAME,
    TIMEOUT_MS,
    TOPIC,
    TransactionHarness,
)

FENCED, BAD_STATE = Code.PRODUCER_FENCED, Code.INVALID_TXN_STATE


@pytest.fixture
def harness():
    harness = TransactionHarness()
    yield harness
    assert GatewayState.unpack(harness.state.pack()) == harness.state


def end(harness, by, *, commits=True, bumps=True):
    return harness.write(EndTransaction(NAME, by, commits, bumps))


def add_offsets(harness, by, *member, joins=True):
    commit = CommittedOffset(harness.state.topic(TOPIC).generation, 0, 5)
    return harness.write(AddTransactionOffsets(NAME, by, GROUP, (commit,), joins, *member))


def test_version_1_must_add_partitions_and_groups_before_writing(harness):
    by = harness.start()
    for _ in ("nothing is open", "something else is announced"):
        assert harness.produce(by, flags=BATCH_TRANSACTIONAL) is BAD_STATE
        assert add_offsets(harness, by, joins=False) is BAD_STATE
        harness.write(AddToTransaction(NAME, by, ((TOPIC, 1),), ("other",)))
    assert end(harness, by, bumps=False) == by
    assert [each.end for each in harness.state.topic(TOPIC).partitions] == [0, 1, 0, 0]


@pytest.mark.parametrize("bumps", [False, True])
@pytest.mark.parametrize("commits", [False, True])
def test_end_may_be_repeated_but_not_reversed(harness, commits, bumps):
    by = harness.start()
    assert end(harness, by, bumps=bumps) is BAD_STATE
    harness.produce(by, record=7)
    for _ in range(2):
        assert end(harness, by, commits=commits, bumps=bumps) == (by.producer, bumps)
        assert end(harness, by, commits=not commits, bumps=bumps) is BAD_STATE
    assert harness.committed() == [7] * commits
    assert harness.state.topic(TOPIC).partitions[0].end == 2


def test_commit_is_confirmed_in_the_other_version_until_the_id_is_taken(harness):
    by = harness.start()
    harness.produce(by)
    after = end(harness, by)
    assert end(harness, by, bumps=False) == after
    harness.start()
    assert end(harness, by, bumps=False) is end(harness, after) is FENCED


def test_commit_of_an_aborted_epoch_is_not_confirmed_by_a_later_commit(harness):
    old = harness.start()
    harness.produce(old)
    new = harness.write(InitTransactionalId(NAME, TIMEOUT_MS, old))
    assert harness.write(InitTransactionalId(NAME, TIMEOUT_MS, old)) == new
    harness.produce(new)
    end(harness, new, bumps=False)
    assert end(harness, old, bumps=False) is FENCED


def test_last_epoch_is_followed_by_a_new_producer_id(harness):
    old = harness.start(EPOCH_MAX)
    harness.produce(old, record=1)
    new = end(harness, old)
    assert (new.producer > old.producer, new.epoch) == (True, 0)
    assert end(harness, old) == new
    assert harness.produce(old, sequence=1) is Code.INVALID_PRODUCER_EPOCH
    assert harness.produce(old, partition=1) is Code.INVALID_PRODUCER_ID_MAPPING
    harness.produce(new, record=2)
    end(harness, new)
    assert harness.committed() == [1, 2]
    assert harness.state.transactions.names == {new.producer: NAME}


@pytest.mark.parametrize("timeout_ms", [-1, 0, TIMEOUT_MS_MAX + 1])
def test_invalid_timeout_is_rejected(harness, timeout_ms):
    assert harness.write(InitTransactionalId(NAME, timeout_ms)) is Code.INVALID_TRANSACTION_TIMEOUT


def test_timeout_counts_from_the_first_write_and_its_producer_can_recover(harness):
    by = harness.start()
    for time_ms in (1000, 2000):
        harness.write(AddToTransaction(NAME, by, ((TOPIC, 0),)), time_ms=time_ms)
    assert not harness.write(ExpireTransaction(NAME), time_ms=TIMEOUT_MS + 999)
    assert harness.write(ExpireTransaction(NAME), time_ms=TIMEOUT_MS + 1000)
    assert end(harness, by, bumps=False) is end(harness, by, commits=False, bumps=False) is FENCED
    assert end(harness, by) is BAD_STATE
    assert end(harness, by, commits=False) == (by.producer, 1)
    assert harness.write(InitTransactionalId(NAME, TIMEOUT_MS, by)) == (by.producer, 1)


def test_idle_id_is_forgotten_and_comes_back_as_another_producer(harness):
    by = harness.start()
    harness.write(ExpireTransaction(NAME), time_ms=IDLE_MS - 1)
    assert NAME in harness.state.transactions.transactors
    harness.write(ExpireTransaction(NAME), time_ms=IDLE_MS)
    assert harness.state.transactions == Transactions()
    assert harness.produce(by) is end(harness, by) is Code.INVALID_PRODUCER_ID_MAPPING
    assert harness.write(InitTransactionalId(NAME, TIMEOUT_MS, by)).producer > by.producer


def test_offsets_are_held_only_for_a_member_of_the_current_generation(harness):
    by, transactions = harness.start(), harness.state.transactions
    harness.state.groups.named[GROUP] = KafkaGroup(Roster(epoch=2, members={"a": KafkaMember("a")}))
    assert add_offsets(harness, by, "a", None, 1) is Code.ILLEGAL_GENERATION
    assert add_offsets(harness, by, "b", None, 2) is Code.UNKNOWN_MEMBER_ID
    assert not transactions.unstable_offsets(GROUP)
    assert add_offsets(harness, by, "a", None, 2) is Code.NONE
    assert (len(transactions.unstable_offsets(GROUP)), harness.offsets()) == (1, {})
    harness.state = GatewayState.unpack(harness.state.pack())
    end(harness, by)
    assert (harness.state.transactions.unstable_offsets(GROUP), harness.offsets()) == (
        set(),
        {0: 5},
    )


def test_transaction_outlives_a_topic_and_leaves_nothing_of_it_in_the_next(harness):
    by, state = harness.start(), harness.state
    harness.produce(by, 0, record=1)
    harness.produce(by, 3, record=1)
    add_offsets(harness, by)
    harness.write(DeleteTopic(state.topic(TOPIC).generation))
    harness.make_topic(partitions=1)
    assert harness.produce(by, 0, 1, record=2, flags=BATCH_TRANSACTIONAL) == 0
    assert end(harness, by, bumps=False) == by
    assert (harness.committed(), harness.offsets()) == ([2], {})
    assert len(next_copies(state, lambda _: 0)) == 1
    harness.write(DeleteTopic(state.topic(TOPIC).generation))
    assert not state.transactions.uncopied


@pytest.mark.parametrize("is_open", [False, True])
def test_rebuild_fences_every_epoch_that_may_have_been_issued(harness, is_open):
    by = harness.start()
    if is_open:
        harness.produce(by)
    harness.state.skip_to_floor(1000, harness.at())
    for old in (by._replace(epoch=epoch) for epoch in (0, 1, 2, EPOCH_MAX)):
        assert harness.produce(old, 1) is Code.INVALID_PRODUCER_EPOCH
        assert (
            end(harness, old) is harness.write(InitTransactionalId(NAME, TIMEOUT_MS, old)) is FENCED
        )
    assert harness.state.topic(TOPIC).partitions[0].last_stable_offset == 1000 + is_open
    assert harness.committed() == []
    assert harness.start().producer > by.producer


def test_producer_ids_depend_only_on_the_log_position(harness):
    at = harness.at()
    beside = at._replace(position=at.position._replace(index=1))
    ids = [AllocateProducerId().apply(harness.state, each) for each in (at, beside, harness.at())]
    assert ids[0] < ids[1] < ids[2]
    assert AllocateProducerId().apply(GatewayState(), beside) == ids[1]


def test_copies_cover_only_led_partitions_and_fit_an_entry(harness):
    by, topic = harness.start(), harness.state.topic(TOPIC)
    for partition, sequence in ((2, 0), (1, 0), (0, 0), (1, 1), (1, 2)):
        harness.produce(by, partition, sequence, size=400_000)
    assert next_copies(harness.state, lambda _: 0) == []
    end(harness, by)
    due = next_copies(harness.state, {topic.slot(0): 8, topic.slot(1): 9}.get)
    assert [(key[1], fence, batch.offset) for key, fence, batch in due] == [(1, 9, 0), (1, 9, 1)]
