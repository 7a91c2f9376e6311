"""`Assignment` in isolation, with replies, readers and workers in a scripted order."""

import random
from contextlib import nullcontext

import pytest

from corfu.groups.assignment import Assignment, WorkerState
from corfu.groups.reader_state import QUEUED_BYTES_MAX
from corfu.messages.groups import GroupHeartbeatReply, GroupMapping, RangeCursor, SlotRange
from corfu.streams import StreamRecord
from corfu.types import Position


def at(offset, index=0):
    return Position(offset, index)


class Bench:
    """An assignment over a log with one record at each offset, in the given slots."""

    def __init__(self, slots, data=b"", *, reports_changes=False):
        self.now = 0.0
        self.assignment = Assignment(
            lambda: self.now, nullcontext(), reports_changes=reports_changes
        )
        self.log = [StreamRecord("s", at(n), data, None, (), 0.0, s) for n, s in enumerate(slots)]

    def hear(self, *runs, stretch=(0, 1024), sent=None):
        owned = tuple(RangeCursor(*r) for r in runs), SlotRange(*stretch)
        answer = GroupHeartbeatReply(None, 1, *owned, 7000, 1000, GroupMapping(), None, None)
        self.assignment.handle_reply(answer, self.now if sent is None else sent)

    def read(self, count=1000, feed=None):
        for each in (feed,) if feed else (self.assignment.front, self.assignment.catch_up):
            if (reading := each.reading) and not each.is_full:
                end = at(min(each.received.offset + count, len(self.log)))
                span = self.log[each.received.offset : end.offset]
                self.assignment.put(
                    each, reading, [[r for r in span if r.slot in reading.slots]], end
                )

    def take(self):
        worker = WorkerState(lambda: None, lambda: None)
        return worker, self.assignment.take(worker)

    def drain(self):
        offsets = []
        while (taken := self.take())[1] is not None:
            offsets.append(taken[1].position.offset)
            self.assignment.release(taken[0])
        return offsets


def test_lease_starts_at_the_heartbeat_not_at_its_reply():
    bench = Bench([0, 1])
    bench.now = 6.9
    bench.hear((0, 2, 1, at(0)), sent=0)
    bench.read()
    worker, record = bench.take()
    assert record.fence == 1
    bench.now = 7.0
    assert bench.drain() == []
    assert not bench.assignment.may_retry(worker)
    bench.hear((0, 2, 1, at(0)))
    assert bench.drain() == [1]


def test_idle_slots_are_released_at_once_and_a_busy_one_after_its_record():
    bench = Bench([1, 0, 1, 2])
    bench.hear((0, 3, 1, at(0)))
    bench.read()
    worker, _ = bench.take()
    assert bench.drain() == [1, 3]
    bench.hear((0, 3, 1, at(0)), stretch=(0, 0))
    assert bench.assignment.heartbeat()[:2] == (
        ((1, 2, 1, at(0)),),
        ((0, 1, 1, at(4)), (2, 3, 1, at(4))),
    )
    bench.assignment.release(worker)
    bench.hear((1, 2, 1, at(0)))
    bench.read()
    assert bench.drain() == []
    assert bench.assignment.heartbeat().released == ((1, 2, 1, at(2)),)


def test_record_from_before_a_reset_moves_no_cursor_and_is_waited_for():
    bench = Bench([0, 0, 0])
    bench.hear((0, 1, 1, at(2)))
    bench.read()
    worker, _ = bench.take()
    bench.hear((0, 1, 2, at(0)))
    bench.read()
    assert bench.drain() == []
    bench.assignment.release(worker)
    assert bench.assignment.heartbeat().cursors == ((0, 1, 2, at(0)),)
    assert bench.drain() == [0, 1, 2]


def test_inherited_backlog_is_interleaved_and_the_ranges_merge():
    bench = Bench([1] * 100 + [0] * 2)
    bench.hear((0, 1, 1, at(100)))
    front = bench.assignment.front.reading
    bench.hear((0, 1, 1, at(100)), (1, 2, 2, at(0)))
    assert bench.assignment.front.reading is front
    assert len(bench.assignment.heartbeat().cursors) == 2
    bench.read()
    assert bench.assignment.catch_up.reading is None
    assert sorted(bench.drain()[:4]) == [0, 1, 100, 101]
    assert bench.assignment.heartbeat().cursors == ((0, 2, 2, at(102)),)


def test_stuck_slot_neither_fills_the_memory_nor_stops_the_others():
    bench = Bench([0, 1] * 100, bytes(1 << 20))
    bench.hear((0, 2, 1, at(0)))
    bench.read(1)
    worker, _ = bench.take()

    def go_on():
        for _ in range(120):
            bench.now += 0.1
            bench.hear((0, 2, 1, at(0)))
            bench.read(2)
            assert bench.assignment.front.queued_bytes < QUEUED_BYTES_MAX + (3 << 20)
            yield from bench.drain()

    assert list(go_on()) == list(range(1, 200, 2))
    assert bench.assignment.heartbeat().cursors == ((0, 1, 1, at(0)), (1, 2, 1, at(200)))
    bench.assignment.release(worker)
    assert list(go_on()) == list(range(2, 200, 2))


def test_changes_are_reported_before_the_first_record_and_before_a_release():
    bench = Bench([0, 1], reports_changes=True)
    bench.hear((0, 2, 1, at(0)))
    bench.read()
    worker, change = bench.take()
    assert (set(change.gained), bench.drain()) == ({0, 1}, [])
    bench.assignment.release(worker)
    assert bench.drain() == [0, 1]
    bench.hear((0, 2, 1, at(0)), stretch=(0, 1))
    worker, change = bench.take()
    assert (change.lost, bench.assignment.heartbeat().released) == ({1}, ())
    bench.assignment.release(worker)
    assert bench.assignment.heartbeat().released == ((1, 2, 1, at(2)),)


@pytest.mark.parametrize("seed", range(20))
def test_slots_that_go_back_and_forth_bring_each_record_once_and_in_order(seed):
    rng = random.Random(seed)
    slots = [rng.randrange(8) for _ in range(300)]
    benches = [Bench(slots, bytes(rng.choice([0, 300_000]))) for _ in range(2)]
    left = [[at(n) for n, each in enumerate(slots) if each == slot] for slot in range(8)]
    table, border, workers = [(0, 1, at(0))] * 8, 4, []
    for step in range(2, 20_000):
        who, deed = rng.randrange(2), rng.random()
        bench = benches[who]
        bench.now += 0.2
        if deed < 0.02:
            border = rng.randrange(9)
        elif deed < 0.2:
            heartbeat = bench.assignment.heartbeat()
            for run in heartbeat.cursors + heartbeat.released:
                for slot in range(run.first, run.end):
                    assert all(run.cursor <= first for first in left[slot][:1])
                    owner = (
                        (int(slot >= border), step)
                        if run in heartbeat.released
                        else (who, run.fence)
                    )
                    table[slot] = (*owner, max(table[slot][2], run.cursor))
            runs = [(slot, slot + 1, *row[1:]) for slot, row in enumerate(table) if row[0] == who]
            bench.hear(*runs, stretch=(border, 8) if who else (0, border))
        elif deed < 0.4:
            bench.read(
                rng.randrange(40), rng.choice([bench.assignment.front, bench.assignment.catch_up])
            )
        elif deed < 0.7:
            worker, record = bench.take()
            if record:
                assert record.position == left[record.slot][0]
                assert all(slot != record.slot for *_, slot in workers)
                workers.append((bench.assignment, worker, record.slot))
        elif workers:
            assignment, worker, slot = workers.pop(rng.randrange(len(workers)))
            if deed < 0.75:
                assignment.give_back(worker)
            else:
                assignment.release(worker)
                del left[slot][0]
        if not any(left):
            break
    assert not any(left)


def test_error_of_a_reader_counts_only_under_a_lease():
    bench = Bench([])
    bench.hear((0, 1, 1, at(0)))
    bench.now = 3600
    bench.assignment.fail(bench.assignment.front, bench.assignment.front.reading, KeyError())
    assert bench.drain() == []
    bench.hear((0, 1, 1, at(0)))
    with pytest.raises(KeyError):
        bench.take()


def test_slot_is_kept_while_its_gain_is_being_reported():
    bench = Bench([], reports_changes=True)
    bench.hear((0, 2, 1, at(0)))
    bench.take()
    bench.hear((0, 2, 1, at(0)), stretch=(0, 1))
    assert bench.assignment.heartbeat().released == ()
