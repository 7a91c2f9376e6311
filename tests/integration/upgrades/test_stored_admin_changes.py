"""The stored folder of a replica that has recorded admin changes."""

import pytest

from corfu.admin_changes import unpack_message
from corfu.sequencer.state.changes import RecordChange
from tests.integration.releases import read_replica, unpacked


@pytest.mark.more
def test_replica_has_the_replies_of_its_changes(tmp_path):
    """Unit 2 was drained, that was undone, and then the retention was set."""
    _, _, commands = read_replica(unpacked("admin_changes", tmp_path) / "sequencer-1")
    ended = [each for each in commands if isinstance(each, RecordChange) and each.has_ended]
    assert [each.subjects for each in ended] == [("unit 2",), ("unit 2",), ("the retention",)]
    *goals, retention = (unpack_message(each.reply, each.request) for each in ended)
    assert [each.accepted for each in goals] == [True, True]
    assert retention.retention.time_s == 7 * 86_400
