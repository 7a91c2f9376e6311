"""The stored folder of a cluster whose chains, copies and replicas were changed.

It had three chains of two units. After twelve appends, the third chain was retired with `--move`,
the copies were lowered to one, and replica 2 was added and removed. A gateway's stream with a
Pulsar table was deleted, but not removed, because it is among the most recently deleted streams.
The servers were killed after one more append. `servers.json` belongs to another deployment.
"""

import pytest

from corfu.runtime.known_replicas import REPLICAS_NAME, read_replicas
from corfu.sequencer.state.directory import Kind
from corfu.tools.cli.deployment.deploy_file import read_inventory
from tests.integration.releases import disk_of, read_replica, unpacked
from tests.integration.running import remove_journals, run_dev

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.fixture
def folder(tmp_path):
    yield unpacked("878a3b73", tmp_path) / "cluster"
    remove_journals(tmp_path / "cluster")


def test_goals_commands_directory_rows_and_inventory_are_decoded(folder):
    state, directory, commands = read_replica(folder / "sequencer-1")
    assert [each.goal.kind for each in state.goals[-4:]] == [6, 9, 7, 8]
    assert (state.wanted_chains, state.wanted_replicas, state.drained) == (2, 1, (5, 6))
    assert [each.chains for each in state.active.segments] == [((1,), (3,))]
    assert [each.id for each in state.removed] == [2]
    deleted = directory.get(Kind.STREAM, b"deleted")
    for kind in (Kind.GATEWAY_STREAM, Kind.HIDDEN_GUARDED):
        assert list(directory.entries(kind)) == [deleted]
    assert (directory.count(Kind.STREAM), directory.count(Kind.GUARDED)) == (1, 0)

    names = {type(each).__name__ for each in commands}
    assert names >= {"AddReplica", "RemoveReplica", "LowerCopies", "PurgeStreams"}

    inventory = read_inventory(folder.parent)
    assert inventory.last_ids == {"sequencer": 3, "storage": 3}
    assert [each.address for each in inventory.servers] == [
        f"{host}:{port}" for host in "abc" for port in (9700, 9710)
    ]


def test_stream_that_the_archive_has_listed_again_stays_exempt_from_the_limit(tmp_path):
    """This is the replica of the same cluster, after its archive was turned on."""
    _, directory, _ = read_replica(unpacked("a8f9dd44", tmp_path) / "sequencer-1")
    assert directory.entries(Kind.STREAM).keys() == {b"kept", b"deleted"}
    assert directory.count(Kind.STREAM) == 1


def test_cluster_opens_with_its_restriped_entries_and_accepts_appends(folder):
    for unit in (folder / "storage-1", folder / "storage-3"):
        assert [each.port for each in read_replicas(disk_of(unit))] == [16860, 31238]
        # Another test may be using the port of the removed replica.
        (unit / REPLICAS_NAME).unlink()
    script = "echo 13 | corfu append >/dev/null && corfu read"
    assert run_dev(folder, "--", "sh", "-c", script).split() == [str(n) for n in range(14)]
