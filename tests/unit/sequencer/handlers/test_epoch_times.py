"""A replica's record of when epochs became active."""

from __future__ import annotations

import pytest

from corfu.journal.execute import execute_all
from corfu.journal.planner import replace_file
from corfu.messages import EpochReason, EpochTime
from corfu.sequencer.handlers.status import EpochTimes
from corfu.sequencer.paxos.storage import PAST_NAME, EpochHistory, past_operations, read_past
from corfu.sequencer.state.model import HISTORY_MAX
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.types import Epoch


def test_epochs_are_reported_with_their_age() -> None:
    times = EpochTimes(Epoch(3), 100.0)
    times.observe(Epoch(3), 120.0, own=True)
    times.observe(Epoch(4), 121.0, own=False)
    times.observe(Epoch(4), 125.0, own=False)
    times.observe(Epoch(5), 130.5, own=True)
    assert times.to_messages(131.0) == (EpochTime(Epoch(4), 10_000), EpochTime(Epoch(5), 500))


def test_epochs_that_a_restarted_replica_catches_up_with_have_no_time() -> None:
    times = EpochTimes(Epoch(3), 100.0)
    times.observe(Epoch(8), 101.0, own=False)
    assert times.to_messages(102.0) == ()
    times.observe(Epoch(9), 102.0, own=True)
    assert [each.epoch for each in times.to_messages(103.0)] == [9]


def test_as_many_times_are_kept_as_layouts() -> None:
    times = EpochTimes(Epoch(0), 0.0)
    for number in range(1, HISTORY_MAX + 9):
        times.observe(Epoch(number), 0.0, own=True)
    assert [each.epoch for each in times.to_messages(0.0)] == list(range(9, HISTORY_MAX + 9))


def test_reasons_are_kept_for_as_many_epochs() -> None:
    times = EpochTimes(Epoch(0), 0.0)
    for number in range(1, HISTORY_MAX + 3):
        times.record_reason(Epoch(number), f"unit {number} has restarted")
    assert len(times.reasons) == HISTORY_MAX
    assert times.reasons[-1].text == f"unit {HISTORY_MAX + 2} has restarted"


def test_a_restarted_replica_recalls_when_epochs_began_and_why() -> None:
    times = EpochTimes(Epoch(3), 100.0)
    times.observe(Epoch(4), 121.0, own=True)
    times.record_reason(Epoch(4), "a new leader")
    disk = SimDisk()
    execute_all(disk, past_operations(times.export(-50_000.0)))
    # The new process's clock has another origin.
    again = EpochTimes(Epoch(4), 7.0)
    again.restore(read_past(disk), -50_124.0)
    assert again.to_messages(7.0) == (EpochTime(Epoch(4), 10_000),)
    assert again.reasons == (EpochReason(Epoch(4), "a new leader"),)


@pytest.mark.parametrize("data", [b"", b"{", b'{"times": 3}', b'{"reasons": {"1": "\xff"}}'])
def test_a_damaged_file_of_past_epochs_is_as_none(data: bytes) -> None:
    disk = SimDisk()
    assert read_past(disk) == EpochHistory()
    execute_all(disk, replace_file(PAST_NAME, data))
    assert read_past(disk) == EpochHistory()
