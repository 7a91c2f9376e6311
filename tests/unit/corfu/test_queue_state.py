"""The state of a work queue, and the rows in which it is stored."""

import random

import pytest

from corfu.errors import WireError
from corfu.formats.due_times import due_header, due_time
from corfu.messages import RangeCursor
from corfu.queues import claims, ranges
from corfu.queues.rows import encode_write, load_queues, new_queue
from corfu.queues.state import Unfinished
from corfu.queues.view import QueueView
from corfu.types import Position
from tests.size import sized


def at(offset):
    return Position(offset, 0)


def store(state, table, rows_max=100, **options):
    write = state.next_write(rows_max, **options)
    apply(table, encode_write(b"q", write))
    state.on_stored(write)
    return write


def apply(table, rows):
    for key, value in rows:
        table.pop(key, None) if value is None else table.update({key: value})


def filled(count):
    state = new_queue(at(0))
    for n in range(count):
        state.add(at(n))
    return state


def test_acks_in_order_store_only_a_cursor():
    state, table = filled(5), {}
    state.ack_all(state.take(0, 5)[:3])
    assert (store(state, table).rows, state.cursor, len(table)) == ({}, at(3), 1)
    assert state.next_write(100) is None


def test_delayed_record_parks_no_earlier_record():
    state = filled(2)
    state.add(at(2), due=50.0)
    assert store(state, {}).rows == {}
    assert state.take(49, 9) == [at(0), at(1)]
    state.ack_below(at(2))
    assert store(state, {}).rows == {at(2): Unfinished(50.0)}
    assert (state.next_due, state.first_unfinished, state.take(50, 9)) == (50, at(2), [at(2)])


def test_cursor_advances_only_as_far_as_the_rows_of_one_write_reach():
    state, table = filled(10), {}
    state.ack(at(9))
    store(state, table, rows_max=5)
    assert state.cursor == at(5)
    assert state.stored_version < state.version
    store(state, table, rows_max=5)
    assert state.stored_version == state.version


def test_second_write_waits_for_the_first():
    state = filled(2)
    write = state.next_write(9)
    state.ack(at(0))
    assert state.next_write(9) is None
    state.on_stored(write)
    assert state.next_write(9).cursor.position == at(1)


@pytest.mark.parametrize("removes", [False, True])
def test_rows_left_by_a_reset_or_removal_are_ignored_and_deleted(removes):
    state, table = filled(10), {}
    state.ack(at(9))
    store(state, table)
    state.remove() if removes else state.reset(at(20))
    store(state, table, rows_max=2)
    loaded = load_queues(table.items())[b"q"]
    assert (loaded.is_removed, len(loaded)) == (removes, 0)
    loaded.reset(at(30))
    store(loaded, table, rows_max=2)
    assert len(load_queues(table.items())[b"q"]) == 0
    store(loaded, table)
    assert list(table) == [b"Cq"]


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(sized(10, 100, 2000)))
def test_reloaded_queue_loses_no_record_and_repeats_no_stored_ack(seed):
    rng, table, state = random.Random(seed), {}, new_queue(at(0))
    left, stored = dict.fromkeys(map(at, range(30)), 0b111), {}
    store(state, table)
    for _ in range(150):
        position, mask, step = at(rng.randrange(30)), rng.randrange(1, 8), rng.randrange(12)
        if step < 3 and (offset := state.read_position.offset + state.read_position.index) < 30:
            state.add(at(offset), mask=0b111, due=rng.choice((0, 0, 5)))
        elif step < 6 and state.ack(position, mask):
            left[position] &= ~mask
        elif step == 6 and (taken := state.take(rng.choice((0, 9)), 3)):
            state.release(taken[0], due=rng.choice((0, 5)))
        elif step == 7 and position.offset < 8:
            state.ack_below(position)
            left |= dict.fromkeys(map(at, range(position.offset)), 0)
        elif step in (8, 9, 10):
            store(state, table, rows_max=rng.choice((1, 3, 100)), force=True)
            stored = dict(left) if state.stored_version == state.version else stored
        elif step == 11:
            state = load_queues(table.items())[b"q"]
            for each, wanted in left.items():
                parked = state.get(each)
                found = parked.mask if parked else 0b111 * (each >= state.read_position)
                assert found & wanted == wanted
                assert found & ~stored.get(each, 0b111) == 0
                left[each] = found


@pytest.mark.parametrize(
    ("value", "due"), [(b"1500", 1.5), (None, 0), (b"", 0), (b"-5", 0), (b"9" * 5000, 0)]
)
def test_last_due_header_counts_and_a_bad_one_means_no_delay(value, due):
    assert due_time((due_header(7.0), ("corfu.due", value), ("other", b"3"))) == due


def test_malformed_rows_are_reported():
    for row in ((b"Cq", b"short"), (b"P" + bytes(12), b"short")):
        with pytest.raises(WireError, match="is not"):
            load_queues([row])
    with pytest.raises(WireError, match="not a slot range"):
        ranges.stored_ranges({ranges.RANGE_KEYS[3]: b"short"})


def test_worker_that_still_has_its_trimmed_row_sees_a_later_claim():
    stale = {}
    apply(stale, ranges.share_ranges(stale, [RangeCursor(0, 1024, 0, at(0))], 1).rows)
    second = ranges.share_ranges({}, [RangeCursor(500, 600, 0, at(7))], 9)
    assert ranges.RANGE_KEYS[0] in second.reads
    apply(stale, second.rows)
    assert [(r.first, r.fence) for r in ranges.stored_ranges(stale)] == [(0, 1), (500, 9), (600, 1)]


def test_positions_are_spread_evenly_over_slot_ranges():
    for positions in ([at(4 * n) for n in range(400)], [Position(7, n) for n in range(400)]):
        quarters = [ranges.position_slot(each) // 256 for each in positions]
        assert all(85 < quarters.count(n) < 115 for n in range(4))


def test_stored_rows_keep_their_bytes():
    state, table = new_queue(at(1)), {}
    state.add(Position(2, 3), mask=0x101, due=1.0)
    store(state, table)
    assert {key.hex(): value.hex() for key, value in table.items()} == {
        "4371": f"{2:016x}{4:08x}{1:016x}{0:016x}",
        f"50{2:016x}{3:08x}71": f"{1:016x}3ff0000000000000{0:08x}0101",
    }
    row = ranges.QueueRange(1, Position(2, 3), 4, 5, 6, 7, 8, 9, 10).encode().hex()
    assert row == f"{2:016x}{3:08x}{4:04x}{5:016x}{6:016x}{7:016x}{8:016x}{9:08x}{10:016x}"
    assert [ranges.position_slot(Position(1, n)) for n in (0, 1)] == [632, 241]


def test_stored_claims_keep_their_bytes():
    job, start, end = (f"{offset:016x}{0:08x}" for offset in (2, 3, 4))
    stored = {
        "520000": f"{start}0400{5:016x}{0:032x}{'f' * 16}{0:024x}",
        f"50{job}": f"{5:016x}{0:024x}01",
        f"4a{job}": f"{5:016x}{7:016x}{1:08x}",
        "53": f"{5:016x}{start}{end}{7:016x}00{end}7{'f' * 15}{0:024x}00",
        f"57{7:016x}": f"{9:016x}01",
    }
    view = QueueView({bytes.fromhex(key): bytes.fromhex(value) for key, value in stored.items()})
    assert [view.worker_of(Position(offset, 0)) for offset in range(1, 5)] == [0, 7, 7, 0]
    assert (view.claim(Position(2, 0)), view.workers) == ((7, 1, 0.0), {7: (9, True)})
    assert claims.encode_spans(5, view.spans).hex() == stored["53"]
    for key in view.rows:
        with pytest.raises(WireError):
            QueueView(view.rows | {key: b"short"})
