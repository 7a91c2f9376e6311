"""A replica's maintenance windows: their file, and their exchange between replicas."""

import pytest

from corfu.journal.execute import execute_all
from corfu.journal.planner import replace_file
from corfu.sequencer.handlers.maintenance import WINDOWS_NAME, MaintenanceWindows
from corfu.tools.lab.sim.machine.disk import SimDisk

SAMPLE = b'{"epoch":7,"serial":2,"expiries":{"3":1800000600.0},"leaving":[5]}'
BEGAN = -1_800_000_000.0


def loaded(data):
    disk, windows = SimDisk(), MaintenanceWindows()
    execute_all(disk, replace_file(WINDOWS_NAME, data))
    return windows if windows.load(disk, BEGAN) else None


def test_stored_sample_loads_and_is_written_again_unchanged():
    windows = loaded(SAMPLE)
    assert (windows.revision, windows.expiries, windows.leaving) == ((7, 2), {3: 600}, (5,))
    assert windows.save_operations(BEGAN) == replace_file(WINDOWS_NAME, SAMPLE)


@pytest.mark.parametrize("data", [b"", SAMPLE[:-1], SAMPLE.replace(b"7", b"-7"), b'{"\xff":1}'])
def test_invalid_file_is_reported(data):
    assert loaded(data) is None


def test_table_is_adopted_on_the_local_clock_and_only_if_newer():
    leader, follower = loaded(SAMPLE), MaintenanceWindows()
    old = leader.table(100.0)
    assert follower.adopt(old, 5.0)
    assert follower.expiries == {3: 505}
    leader.change({}, (), 7)
    assert follower.adopt(leader.table(101.0), 6.0)
    assert not follower.adopt(old, 7.0)
    assert follower.expiries == {}
