"""The four subscription types, message ids and key hashes, without a log."""

import pytest

from corfu.gateway.pulsar.delivery import dispatchers
from corfu.gateway.pulsar.delivery.dispatchers import (
    KeySharedDispatcher,
    Need,
    SharedDispatcher,
    SingleActiveDispatcher,
)
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.message_ids import (
    EARLIEST,
    LATEST,
    WIDE_MASK,
    MessageId,
    ack_set_of,
    acknowledged_mask,
    first_at_or_above,
    mark_delete_id,
)
from corfu.gateway.pulsar.protocol.wire import SubType
from corfu.gateway.pulsar.topics.key_shared import HASHES, HashRanges, key_hash
from corfu.queues.state import WHOLE_BATCH, QueueCursor, QueueState
from corfu.types import Position

LOW, HIGH = 1, HASHES - 1


def at(offset):
    return Position(offset, 0)


class Batch:
    def __init__(self, offset, count=1, hash_=LOW, due=0.0, chunk=None):
        self.position, self.mask = at(offset), (1 << count) - 1
        self.key_hash, self.due, self.chunk = lambda: hash_, lambda: due, lambda: chunk


class Receiver:
    def __init__(self, name="", permits=100, priority=0, ranges=()):
        self.name, self.permits, self.priority, self.ranges = name, permits, priority, list(ranges)
        self.has_room, self.hidden = True, 0
        self.deliveries, self.notices = [], []

    def can_receive(self, *, needs_permits=True):
        return self.has_room and (self.permits > 0 or not needs_permits)

    def visible(self, batch):
        return batch.mask & ~self.hidden

    def deliver(self, batch, mask, redeliveries):
        self.permits -= mask.bit_count()
        self.deliveries.append((batch.position.offset, mask, redeliveries))

    def notify_active(self, is_active):
        self.notices.append(is_active)

    def received(self):
        """Return the offsets that were delivered since the last call."""
        found, self.deliveries = self.deliveries, []
        return [offset for offset, _, _ in found]


class Subscription:
    """A queue and a dispatcher over batches in memory."""

    def __init__(self, type_, *consumers, partition=-1, is_sticky=False, is_ordered=True):
        self.queue, self.batches, self.uncached = QueueState(QueueCursor(at(0))), {}, set()
        if type_ is SubType.SHARED:
            self.dispatcher = SharedDispatcher(self.queue, self.batch_at)
        elif type_ is SubType.KEY_SHARED:
            self.dispatcher = KeySharedDispatcher(
                self.queue, self.batch_at, (is_sticky, is_ordered)
            )
        else:
            self.dispatcher = SingleActiveDispatcher(
                type_, self.queue, self.batch_at, partition, is_durable=True
            )
        for consumer in consumers:
            self.add(consumer)

    def add(self, consumer):
        self.dispatcher.check(consumer)
        self.dispatcher.add(consumer)

    def batch_at(self, position):
        if position in self.uncached:
            raise LookupError(position)
        return self.batches.get(position)

    def run(self, *batches, now=0.0):
        for batch in batches:
            self.batches[batch.position] = batch
            self.queue.add(batch.position, mask=batch.mask)
        return self.dispatcher.dispatch(now)


def refusal(subscription, consumer):
    with pytest.raises(PulsarError) as raised:
        subscription.add(consumer)
    return raised.value.code


@pytest.mark.parametrize("type_", SubType)
def test_permits_count_messages_and_may_become_negative(type_):
    subscription = Subscription(type_, consumer := Receiver(permits=4))
    assert subscription.run(Batch(1, 3), Batch(2, 3), Batch(3, 3)) is Need.CONSUMER
    assert (consumer.received(), consumer.permits) == ([1, 2], -2)
    consumer.permits += 2
    assert (subscription.run(), consumer.received()) == (Need.CONSUMER, [])
    consumer.permits += 4
    assert (subscription.run(), consumer.received()) == (Need.BATCHES, [3])


@pytest.mark.parametrize("type_", SubType)
def test_redelivered_batch_has_only_its_unacknowledged_messages(type_):
    subscription = Subscription(type_, consumer := Receiver())
    subscription.run(Batch(1, 3), Batch(2, 2))
    subscription.dispatcher.ack(at(1), 0b010)
    subscription.dispatcher.ack(at(2), 0b01)
    subscription.dispatcher.ack(at(2), 0b10)
    subscription.dispatcher.redeliver(consumer, [])
    subscription.run()
    is_counted = type_ in (SubType.SHARED, SubType.KEY_SHARED)
    assert consumer.deliveries[2:] == [(1, 0b101, is_counted)]
    assert subscription.dispatcher.held_by(consumer) == [at(1)]


@pytest.mark.parametrize("type_", SubType)
def test_batch_that_must_be_loaded_is_neither_skipped_nor_overtaken(type_):
    subscription = Subscription(type_, consumer := Receiver())
    subscription.uncached = {at(2)}
    with pytest.raises(LookupError):
        subscription.run(Batch(1), Batch(2), Batch(3))
    subscription.uncached = set()
    subscription.run()
    assert consumer.received() == [1, 2, 3]


@pytest.mark.parametrize("type_", SubType)
def test_messages_that_retention_or_compaction_removed_are_finished(type_):
    subscription = Subscription(type_, consumer := Receiver())
    subscription.run(Batch(1, 2), Batch(2, 3), Batch(3, 2))
    del subscription.batches[at(1)]
    subscription.batches[at(2)].mask = 0b100
    subscription.batches[at(3)].mask = 0b10
    subscription.dispatcher.ack(at(3), 0b10)
    subscription.dispatcher.redeliver(consumer, [])
    subscription.run()
    assert [each[:2] for each in consumer.deliveries[3:]] == [(2, 0b100)]
    subscription.dispatcher.ack(at(2), 0b100)
    assert (len(subscription.queue), subscription.queue.dropped) == (0, 2)


@pytest.mark.parametrize("type_", SubType)
def test_one_call_handles_a_bounded_number_of_batches(type_, monkeypatch):
    monkeypatch.setattr(dispatchers, "STEPS_MAX", 5)
    subscription = Subscription(type_, consumer := Receiver())
    needs = [subscription.run(*map(Batch, range(12)))]
    assert len(consumer.deliveries) <= 5
    while needs[-1] is Need.CALL:
        needs.append(subscription.run())
    assert (consumer.received(), needs[-1]) == ([*range(12)], Need.BATCHES)


@pytest.mark.parametrize("type_", SubType)
def test_only_the_shared_types_obey_delays(type_):
    subscription = Subscription(type_, consumer := Receiver())
    subscription.run(Batch(1, due=20.0), Batch(2, due=10.0), Batch(3), now=5.0)
    if type_ in (SubType.EXCLUSIVE, SubType.FAILOVER):
        assert consumer.received() == [1, 2, 3]
        return
    assert (consumer.received(), subscription.queue.next_due) == ([3], 10.0)
    subscription.run(now=19.0)
    subscription.run(now=20.0)
    assert consumer.deliveries == [(2, 1, 0), (1, 1, 0)]


def test_exclusive_refuses_a_second_consumer_and_rewinds_for_any_redelivery():
    subscription = Subscription(SubType.EXCLUSIVE, consumer := Receiver())
    assert refusal(subscription, Receiver()) is ServerError.CONSUMER_BUSY
    subscription.run(*map(Batch, (1, 2, 3, 4)))
    subscription.dispatcher.ack(at(2))
    subscription.dispatcher.redeliver(consumer, [at(4)])
    subscription.run()
    assert (consumer.received(), consumer.notices) == ([1, 2, 3, 4, 1, 3, 4], [])


def test_exclusive_with_hash_ranges_skips_other_keys_without_acknowledging_them():
    subscription = Subscription(SubType.EXCLUSIVE, consumer := Receiver(ranges=[(HIGH, HIGH)]))
    subscription.run(Batch(1), Batch(2, hash_=HIGH))
    assert (consumer.received(), len(subscription.queue)) == ([2], 2)


def test_compacted_view_hides_messages():
    subscription = Subscription(SubType.EXCLUSIVE, consumer := Receiver())
    consumer.hidden = 0b01
    subscription.run(Batch(1), Batch(2, 2))
    assert consumer.deliveries == [(2, 0b10, 0)]


def test_failover_hands_the_unacknowledged_batches_to_the_next_consumer():
    first, second = Receiver("z"), Receiver("a")
    subscription = Subscription(SubType.FAILOVER, first, second)
    subscription.run(*map(Batch, (1, 2, 3)))
    subscription.dispatcher.ack_below(at(2))
    subscription.dispatcher.redeliver(second, [])
    subscription.run()
    assert (first.received(), second.received()) == ([1, 2, 3], [])
    subscription.dispatcher.remove(first)
    subscription.run()
    assert (second.received(), first.notices, second.notices) == ([2, 3], [True], [False, True])


@pytest.mark.parametrize(("partition", "expected"), [(0, "b"), (1, "c"), (2, "b")])
def test_failover_spreads_partitions_by_name_over_the_highest_priority(partition, expected):
    consumers = Receiver("a", priority=2), Receiver("c", priority=1), Receiver("b", priority=1)
    subscription = Subscription(SubType.FAILOVER, *consumers, partition=partition)
    assert [each.name for each in consumers if each.notices[-1]] == [expected]
    assert subscription.dispatcher.active.name == expected


def test_shared_takes_turns_and_uses_a_lower_priority_only_without_permits():
    low, a, b = Receiver(priority=1), Receiver(permits=3), Receiver(permits=2)
    subscription = Subscription(SubType.SHARED, low, a, b)
    subscription.run(*map(Batch, range(7)))
    assert (a.received(), b.received(), low.received()) == ([0, 2, 4], [1, 3], [5, 6])
    b.permits, a.permits, a.has_room = 1, 5, False
    subscription.run(Batch(7), Batch(8))
    assert (a.received(), b.received(), low.received()) == ([], [7], [8])


def test_shared_counts_requested_redeliveries_but_not_disconnections():
    a, b = Receiver(permits=2), Receiver(permits=0)
    subscription = Subscription(SubType.SHARED, a, b)
    subscription.run(Batch(1), Batch(2))
    b.permits = 10
    subscription.dispatcher.redeliver(b, [at(1)])
    subscription.dispatcher.redeliver(a, [at(2), at(2), at(9)])
    subscription.run()
    subscription.dispatcher.remove(a)
    subscription.run()
    assert b.deliveries == [(2, 1, 1), (1, 1, 0)]


def test_shared_sends_all_chunks_of_a_message_to_one_consumer():
    a, b = Receiver(permits=1), Receiver()
    subscription = Subscription(SubType.SHARED, a, b)
    chunks = ("x", False), ("y", False), ("x", False), ("y", True)
    subscription.run(*(Batch(n, chunk=chunk) for n, chunk in enumerate(chunks)))
    assert (a.received(), b.received()) == ([0, 2], [1, 3])
    a.has_room = False
    assert (subscription.run(Batch(4, chunk=("x", True))), b.received()) == (Need.CONSUMER, [])
    subscription.dispatcher.remove(a)
    subscription.run()
    assert b.received() == [0, 2, 4]


@pytest.mark.parametrize("is_ordered", [True, False])
def test_key_moves_only_when_its_old_consumer_holds_none_of_its_batches(is_ordered):
    old, new = Receiver(), Receiver()
    subscription = Subscription(SubType.KEY_SHARED, old, is_ordered=is_ordered)
    subscription.run(Batch(1), Batch(2))
    subscription.add(new)
    subscription.run(Batch(3), Batch(4, hash_=LOW + 1), Batch(5, hash_=HIGH))
    subscription.dispatcher.ack(at(2))
    subscription.run()
    assert (old.received(), new.received()) == ([1, 2, 5], [4] if is_ordered else [3, 4])
    subscription.dispatcher.redeliver(old, [at(1)])
    subscription.run()
    assert new.received() == ([1, 3] if is_ordered else [1])


def test_key_shared_delivers_a_leaver_s_batches_before_the_later_ones_of_their_keys():
    stays, leaves = Receiver(), Receiver(permits=2)
    subscription = Subscription(SubType.KEY_SHARED, stays, leaves)
    subscription.run(*map(Batch, (1, 2, 3, 4)), Batch(5, hash_=HIGH))
    subscription.dispatcher.ack(at(3))
    subscription.dispatcher.remove(leaves)
    subscription.run()
    assert (leaves.received(), stays.received()) == ([1, 2], [5, 1, 2, 4])


def test_key_shared_reads_a_bounded_distance_past_a_stalled_consumer(monkeypatch):
    monkeypatch.setattr(dispatchers, "LOOKAHEAD_MAX", 3)
    ready, stalled = Receiver(), Receiver(permits=0)
    subscription = Subscription(SubType.KEY_SHARED, ready, stalled)
    batches = [Batch(n, hash_=HIGH if n % 2 else LOW) for n in range(8)]
    assert (subscription.run(*batches), ready.received()) == (Need.CONSUMER, [1, 3])
    stalled.permits = 10
    subscription.run()
    assert (ready.received(), stalled.received()) == ([5, 7], [0, 2, 4, 6])


@pytest.mark.parametrize("ranges", [[], [(10, 20)], [(21, 20)], [(30, HASHES)], [(30, 40)] * 2])
def test_sticky_ranges_must_be_valid_and_free(ranges):
    subscription = Subscription(SubType.KEY_SHARED, Receiver(ranges=[(0, 10)]), is_sticky=True)
    assert refusal(subscription, Receiver(ranges=ranges)) is ServerError.CONSUMER_ASSIGN_ERROR


def test_sticky_keys_without_a_consumer_wait_for_one():
    subscription = Subscription(
        SubType.KEY_SHARED, low := Receiver(ranges=[(0, 9)]), is_sticky=True
    )
    subscription.run(Batch(1, hash_=10), Batch(2, hash_=9))
    subscription.add(high := Receiver(ranges=[(10, 10)]))
    subscription.run()
    assert (low.received(), high.received()) == ([2], [1])


def test_auto_split_halves_the_largest_range_and_merges_upwards():
    ranges = HashRanges()
    for name in "abc":
        ranges.split(name)
    assert [ranges.of(name) for name in "cba"] == [[(0, 16383)], [(16384, 32767)], [(32768, HIGH)]]
    ranges.merge("b")
    assert ranges.of("a") == [(16384, HIGH)]
    ranges.merge("a")
    assert ranges.of("c") == [(0, HIGH)]


def test_key_hash_is_murmur3_modulo_the_range():
    assert key_hash(b"hello") == 0x248B_FA47 % HASHES
    assert key_hash(b"") == 1


@pytest.mark.parametrize(
    ("id_", "expected"),
    [(EARLIEST, (0, 0)), (LATEST, (9, 0)), ((5, -1), (5, 0)), ((5, 3), (5, 3)), ((9, 3), (9, 0))],
)
def test_start_is_compared_with_positions_and_limited_by_the_tail(id_, expected):
    assert first_at_or_above(*id_[:2], 9) == expected


def test_mark_delete_position_equals_the_last_id_only_if_all_is_acknowledged():
    last = MessageId(5, 3, 7)
    assert mark_delete_id(Position(5, 3), last)[:2] == (5, 2)
    assert mark_delete_id(Position(5, 0), last)[:2] == (5, -1)
    assert mark_delete_id(Position(5, 4), last)[:2] == (5, 3)
    assert mark_delete_id(Position(8, 0), last)[:2] == (5, 3)
    assert mark_delete_id(Position(8, 0), EARLIEST) == EARLIEST


def test_ack_set_has_a_bit_for_each_message_that_is_left():
    left = 1 << 130 | 1 << 63 | 0b101
    assert ack_set_of(left) == [-(2**63) + 0b101, 0, 0b100]
    assert (1 << 200) - 1 & ~acknowledged_mask(ack_set_of(left)) == left
    assert acknowledged_mask([]) == acknowledged_mask([0, 0]) == WHOLE_BATCH
    assert not acknowledged_mask([0] * 100 + [1]) & WIDE_MASK
