"""The size of entries with delayed messages, and the order in which they are read again."""

from itertools import takewhile

import pytest

from corfu.gateway.pulsar.protocol.messages import unpack_send
from corfu.gateway.pulsar.topics.entries import EntryBuilder, measured_send
from corfu.queues.read_planner import ReadPlanner
from corfu.queues.rows import new_queue
from corfu.types import Position
from tests.pulsar_bodies import body_of


def at(*offsets):
    return [Position(each, 0) for each in offsets]


@pytest.mark.parametrize(
    ("size", "step_ms", "count"),
    [(8000, 0, 100), (8000, 20, 100), (8000, 60_000, 16), (1, 60_000, 64), (200_000, 60_000, 2)],
)
def test_only_scattered_due_times_end_an_entry_early(size, step_ms, count):
    bodies = (body_of(bytes(size), deliver_at_time=n * step_ms) for n in range(1, 101))
    sends = (measured_send(unpack_send(each).records, 0, None, None) for each in bodies)
    assert len(list(takewhile(EntryBuilder().add_send, sends))) == count


@pytest.mark.parametrize(
    ("entry_bytes", "scans"), [(100, [at(1, 2, 9), at(99)]), (1 << 20, [at(1, 2), at(9), at(99)])]
)
def test_scan_passes_only_a_few_small_entries(entry_bytes, scans):
    planner = ReadPlanner()
    for _ in range(20):
        planner.on_read(1, entry_bytes)
    assert planner.group(at(99, 2, 9, 1)) == scans


def test_overdue_records_are_in_log_order_and_only_released_ones_overtake_them():
    state = new_queue(*at(0))
    for offset, due in enumerate((9, 3, 2, 1)):
        state.add(*at(offset), due=due)
    assert state.take(5, 1) == at(1)
    state.release(*at(1))
    assert (state.next_due, list(state.upcoming(8))) == (0, at(1, 2, 3))
    assert state.take(9, 9) == at(1, 2, 3, 0)
