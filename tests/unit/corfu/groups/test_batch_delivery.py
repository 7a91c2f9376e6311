"""Delivery of batches to a member's only worker, with the fast path and with its fallback."""

import random
from contextlib import nullcontext

import pytest

from corfu.groups.assignment import BATCH_S, STUCK_S, Assignment, WorkerState
from corfu.groups.batch_iterator import BatchIterator
from corfu.messages.groups import GroupHeartbeatReply, GroupMapping, RangeCursor, SlotRange
from corfu.streams import StreamRecord
from corfu.types import Position


def at(offset, index=0):
    return Position(offset, index)


@pytest.fixture(params=["fallback", "fast_path"])
def kind(request):
    if request.param == "fallback":
        return BatchIterator
    return request.getfixturevalue("fast_path").BatchIterator


class CountingLock(nullcontext):
    count = 0

    def __enter__(self):
        self.count += 1


class Consumer:
    """A member with one loop, over a log with one record at each offset, in the given slots."""

    def __init__(self, kind, slots):
        self.now, self.lock, self.skips = 0.0, CountingLock(), []
        self.assignment = Assignment(lambda: self.now, self.lock, reports_changes=False)
        self.iterator = self.assignment.new_iterator(kind)
        self.worker = WorkerState(lambda: None, lambda: self.skips.append(1), self.iterator)
        self.log = [StreamRecord("s", at(n), b"", slot=slot) for n, slot in enumerate(slots)]

    def reply(self, *ranges, target=(0, 1024), sent=None):
        ranges = tuple(RangeCursor(*each) for each in ranges)
        reply = GroupHeartbeatReply(
            None, 1, ranges, SlotRange(*target), 7000, 1000, GroupMapping(), None, None
        )
        self.assignment.handle_reply(reply, self.now if sent is None else sent)

    def read(self, count=1000, readers=None):
        for reader in readers or (self.assignment.front, self.assignment.catch_up):
            if plan := reader.reading:
                start = reader.received.offset
                end = min(start + count, len(self.log))
                records = [each for each in self.log[start:end] if each.slot in plan.slots]
                self.assignment.put(reader, plan, [records], at(end))

    def next(self):
        if (record := self.iterator.poll()) is not None:
            return record
        self.assignment.release(self.worker)
        taken = self.assignment.take(self.worker)
        return taken.poll() if taken is self.iterator else taken

    def offsets(self, count=10**6):
        records = zip(range(count), iter(self.next, None), strict=False)
        return [record.position.offset for _, record in records]


def test_batch_is_delivered_in_log_order_without_a_lock_for_each_record(kind):
    consumer = Consumer(kind, [n % 7 for n in range(1000)])
    consumer.reply((0, 7, 3, at(0)))
    consumer.read()
    before = consumer.lock.count
    records = list(iter(consumer.next, None))
    assert consumer.lock.count - before == 4
    assert [(each.position, each.fence) for each in records] == [(at(n), 3) for n in range(1000)]
    assert consumer.assignment.front.queued_bytes == 0


def test_heartbeat_during_a_batch_reports_the_record_in_progress(kind):
    consumer = Consumer(kind, [0, 1, 0, 1, 0])
    consumer.reply((0, 2, 1, at(0)))
    consumer.read()
    assert consumer.offsets(3) == [0, 1, 2]
    consumer.now = 0.5
    heartbeat = consumer.assignment.heartbeat()
    assert heartbeat.cursors == ((0, 2, 1, at(2)),)
    assert heartbeat.in_progress == ((0, at(2), 500),)
    plan = consumer.assignment.front.reading
    consumer.reply((0, 2, 1, at(2)))
    assert consumer.assignment.front.reading is plan
    assert consumer.offsets() == [3, 4]
    assert consumer.assignment.heartbeat().cursors == ((0, 2, 1, at(5)),)


def test_batch_stops_when_the_lease_ends(kind):
    consumer = Consumer(kind, [0, 0, 0])
    consumer.now = 7 - BATCH_S / 2
    consumer.reply((0, 1, 1, at(0)), sent=0)
    consumer.read()
    assert consumer.offsets(1) == [0]
    consumer.now = 7.0
    assert consumer.offsets() == []
    consumer.reply((0, 1, 1, at(0)))
    assert consumer.offsets() == [1, 2]


def test_revoked_slot_gets_no_more_records_of_the_batch(kind):
    consumer = Consumer(kind, [0, 1, 1, 0, 1, 0])
    consumer.reply((0, 2, 1, at(0)))
    consumer.read()
    assert consumer.offsets(2) == [0, 1]
    consumer.reply((0, 2, 1, at(0)), target=(0, 1))
    assert consumer.assignment.heartbeat().released == ()
    consumer.read()
    assert consumer.offsets() == [3, 5]
    assert consumer.assignment.heartbeat().released == ((1, 2, 1, at(2)),)


def test_record_that_is_given_back_is_delivered_again_and_batches_resume(kind):
    consumer = Consumer(kind, [0, 1, 0, 1])
    consumer.reply((0, 2, 1, at(0)))
    consumer.read()
    assert consumer.offsets(2) == [0, 1]
    consumer.assignment.give_back(consumer.worker)
    assert consumer.offsets(2) == [1, 2]
    assert consumer.iterator.poll().position == at(3)


def test_stuck_record_of_a_batch_can_be_skipped(kind):
    consumer = Consumer(kind, [0, 0, 0])
    consumer.reply((0, 1, 1, at(0)))
    consumer.read()
    assert consumer.offsets(2) == [0, 1]
    consumer.now = STUCK_S
    consumer.reply((0, 1, 1, at(1)))
    assert consumer.assignment.has_record(consumer.worker)
    consumer.reply((0, 1, 2, at(1, 1)))
    assert (consumer.skips, consumer.worker.is_idle) == ([1], True)


def test_readers_take_turns_when_records_are_slow(kind):
    consumer = Consumer(kind, [1] * 100 + [0] * 100)
    consumer.reply((0, 1, 1, at(100)))
    consumer.reply((0, 1, 1, at(100)), (1, 2, 2, at(0)))
    consumer.read(50)
    offsets = []
    for _ in range(4):
        offsets += consumer.offsets(1)
        consumer.now += BATCH_S
    assert sorted(offsets) == [0, 1, 100, 101]


def test_slots_with_different_cursors_are_not_released_under_the_lower_one(kind):
    consumer = Consumer(kind, [0, 1, 0])
    consumer.reply((0, 2, 1, at(0)))
    consumer.read()
    assert consumer.offsets(2) == [0, 1]
    consumer.assignment.give_back(consumer.worker)
    consumer.assignment.leave()
    assert consumer.assignment.heartbeat().released == ((0, 2, 1, at(1)),)


@pytest.mark.parametrize("seed", range(6))
def test_slots_that_move_between_loops_bring_each_record_once_and_in_order(kind, seed):
    rng = random.Random(seed)
    slots = [rng.randrange(8) for _ in range(400)]
    consumers, current = [Consumer(kind, slots) for _ in range(2)], [None, None]
    left = [[at(n) for n, each in enumerate(slots) if each == slot] for slot in range(8)]
    table, border = [(0, 1, at(0))] * 8, 4
    for step in range(2, 20_000):
        who, choice = rng.randrange(2), rng.random()
        consumer, assignment = consumers[who], consumers[who].assignment
        consumer.now += BATCH_S / 4
        if choice < 0.02:
            border = rng.randrange(9)
        elif choice < 0.12:
            heartbeat = assignment.heartbeat()
            for run in heartbeat.cursors + heartbeat.released:
                for slot in range(run.first, run.end):
                    assert all(run.cursor <= first for first in left[slot][:1])
                    is_released = run in heartbeat.released
                    owner = (int(slot >= border), step) if is_released else (who, run.fence)
                    table[slot] = (*owner, max(table[slot][2], run.cursor))
            ranges = [(slot, slot + 1, *row[1:]) for slot, row in enumerate(table) if row[0] == who]
            consumer.reply(*ranges, target=(border, 8) if who else (0, border))
        elif choice < 0.3:
            consumer.read(rng.randrange(60), [rng.choice([assignment.front, assignment.catch_up])])
        elif choice < 0.33:
            assignment.give_back(consumer.worker)
            current[who] = None
        else:
            if current[who] is not None:
                del left[current[who].slot][0]
            record = current[who] = consumer.next()
            if record is not None:
                assert record.position == left[record.slot][0]
                assert table[record.slot][0] == who
        if not any(left):
            break
    assert not any(left)
