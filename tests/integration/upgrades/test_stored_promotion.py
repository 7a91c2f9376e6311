"""The stored folder of a cluster that has promoted its mirror `m`, and so has skipped offsets."""

import pytest

from corfu.cluster.skips import SKIPPED_MIN
from corfu.sequencer.state.mirror_copies import ChangeCopies
from corfu.sequencer.state.model import ProposeWithSkip
from tests.integration.releases import on_free_ports, read_replica, unpacked
from tests.integration.running import run_dev


def test_replica_has_the_commands_of_a_promotion(tmp_path):
    _, _, commands = read_replica(unpacked("promoted", tmp_path) / "log" / "sequencer-1")
    assert [each.releases for each in commands if isinstance(each, ChangeCopies)] == [False, True]
    (skip,) = (each for each in commands if isinstance(each, ProposeWithSkip))
    assert skip.first_offset > SKIPPED_MIN


@pytest.mark.more
@pytest.mark.processes
def test_cluster_is_read_and_checked_across_its_skipped_offsets(tmp_path):
    script = (
        "echo newer | corfu append --stream m.a; corfu read --stream m.a; corfu layout show; "
        "corfu chain check; corfu holes --from 0; corfu entry 1000000000"
    )
    folder = on_free_ports(unpacked("promoted", tmp_path) / "log")
    output = run_dev(folder, "--", "sh", "-ec", script)
    assert "old\nnew\nnewer\n" in output
    assert "skipped by a restore or promotion" in output
    assert "a restore or a promotion has skipped it" in output
