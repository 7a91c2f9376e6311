"""Stored folders whose directory rows are in a snapshot, so that no command creates them again.

In `cluster`, the key "eve" of the stream "users" was erased. The key "ada" was erased after the
archivers were killed, one of which had lost its place by then. A worker of the queue "killed" died
with a job. `abandoned` is the replica of a cluster that abandoned its chain while unit 3 had a
copy of the first offsets.
"""

from functools import partial

import pytest

import corfu
from corfu.cluster.limits import ClusterLimit, Usage
from corfu.gateway.kafka.broker.checkpoints import read_checkpoint
from corfu.gateway.kafka.state.groups import UNUSED_DIGEST, UNUSED_SINCE
from corfu.messages import ArchiveMove
from corfu.sequencer.handlers.limits import limit_usage
from corfu.sequencer.paxos.storage import outdated_marker
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.archive import ReplaceManifest, config_of
from corfu.sequencer.state.archive_move import FinishArchiveMove, StartArchiveMove, move_of
from corfu.sequencer.state.copies import copies_of
from corfu.sequencer.state.directory import Kind
from corfu.sequencer.state.erasures import erasures_of
from corfu.sequencer.state.groups import inputs_of, letter_hold_of
from corfu.sequencer.state.guarded_rows import find_guarded, internal_ids
from corfu.sequencer.state.history_bounds import CreateStreamsAt, bounds_of
from corfu.sequencer.state.mixed_writers import with_plain_writers
from corfu.sequencer.state.model import ActivateWithBounds
from corfu.sequencer.state.older_ranges import older_ranges
from corfu.sequencer.state.policies import compaction_revision, is_deleted_topic, state_of
from corfu.sequencer.state.server_ids import ReserveIds, reserved_ids
from corfu.tools.backup.directory import checkpoint_part
from corfu.tools.recovery.survivor import read_survivor
from tests.integration.releases import disk_of, on_free_ports, read_replica, unpacked
from tests.integration.running import DEADLINE_S, dev, remove_journals, until

pytestmark = [pytest.mark.processes, pytest.mark.more]

CHANGED_GROUP, DROPPED_DONE_TABLE, QUEUE_WITH_REPLAY, GUARDED_STREAM = 9, 11, 15, 16
"""Ids in the folder `cluster`."""


@pytest.fixture
def stored(tmp_path):
    yield unpacked("dcd99eb1", tmp_path)
    remove_journals(tmp_path)


def test_rows_of_streams_groups_and_erasures_are_decoded(stored):
    state, directory, _ = read_replica(stored / "cluster/sequencer-1")
    erasures = erasures_of(directory)
    assert [each.key.stream for each in erasures.pending] == [directory.stream_id("users")]
    assert (erasures.finished, len(erasures.departed_archivers)) == (1, 1)
    inputs = inputs_of(directory, CHANGED_GROUP)
    assert (inputs.original, inputs.streams) == (("a", "b"), ("a",))
    assert letter_hold_of(directory, QUEUE_WITH_REPLAY).streams == ("dead",)
    assert list(with_plain_writers(directory)) == [GUARDED_STREAM]
    assert DROPPED_DONE_TABLE in internal_ids(directory, 0)
    assert state_of(directory, directory.stream_id("jobs")).policy.deletes_finished

    topic = directory.stream_id("gone")
    assert is_deleted_topic(directory, state_of(directory, topic))
    assert bounds_of(directory, topic).deleted == 2056
    usage = limit_usage(state, directory, archivers=0)
    assert usage[ClusterLimit.KAFKA_PARTITIONS] == Usage(3, 100_000)


def test_proposal_with_a_last_copy_and_row_of_a_new_topic_are_decoded(stored):
    state, directory, commands = read_replica(stored / "abandoned/sequencer-1")
    ((copy,),) = filter(None, map(copies_of, commands))
    assert (copy.unit, copy.start, copy.end) == (3, 0, 2048)
    assert [each.chains for each in state.active.segments] == [((3,),), ((),), ()]
    assert list(directory.entries(Kind.NEW_TOPIC)) == [directory.get(Kind.STREAM, b"new")]


async def test_cluster_finishes_its_erasure_and_keeps_its_job_and_unused_group(stored):
    async def users():
        return [each.data async for each in log.stream("users").scan()]

    _, directory, _ = read_replica(stored / "cluster/sequencer-1")
    with dev(on_free_ports(stored / "cluster")) as running:
        async with corfu.connect(running.cluster, timeout=DEADLINE_S) as log:
            read = partial(log.internals.backend.read, deadline=log.internals.deadline(None))
            kafka = await read_checkpoint(read, checkpoint_part(directory))
            assert kafka.groups.configs["unused"].keys() == {UNUSED_SINCE, UNUSED_DIGEST}
            await until(users, lambda found: found == [b"bob"])
            async with log.queue("killed", streams=["tasks"], idle_timeout=DEADLINE_S) as queue:
                assert (await anext(aiter(queue))).data == b"task"


def test_archive_that_has_moved_to_a_bucket_stays_there(tmp_path):
    folder = unpacked("dfe85123", tmp_path) / "sequencer-1"
    _, _, commands = read_replica(folder)
    directory = read_survivor(disk_of(folder), SequencerSettings()).directory
    assert move_of(directory) == ArchiveMove("s3://bucket/moved", 4)
    assert config_of(directory).store == "s3://bucket/moved"
    assert {StartArchiveMove, FinishArchiveMove} <= set(map(type, commands))


def test_reserved_server_ids_stay_reserved(tmp_path):
    folder = unpacked("8b119e2e", tmp_path) / "sequencer-1"
    _, _, commands = read_replica(folder)
    reserved = reserved_ids(read_survivor(disk_of(folder), SequencerSettings()).directory)
    assert (reserved.replica, reserved.unit) == (4, 7)
    assert ReserveIds in map(type, commands)


def test_streams_keep_the_offsets_of_their_creation(tmp_path):
    """The stream b was created after one append, and the table t after two. Neither was closed."""
    folder = unpacked("711144a9", tmp_path) / "sequencer-1"
    _, _, commands = read_replica(folder)
    directory = read_survivor(disk_of(folder), SequencerSettings()).directory
    assert CreateStreamsAt(("b",), 1) in commands
    assert bounds_of(directory, directory.stream_id("b")).created == 1
    assert find_guarded(directory, "t").start == 2


def test_compaction_of_many_streams_keeps_its_revisions(tmp_path):
    """520 streams were compacted, and then the policy of one was changed."""
    folder = unpacked("775ea646", tmp_path) / "sequencer-1"
    _, _, commands = read_replica(folder)
    commits = [each.commit for each in commands if isinstance(each, ReplaceManifest)]
    (checked,) = max(each.checked_revision for each in commits)
    directory = read_survivor(disk_of(folder), SequencerSettings()).directory
    assert 520 <= checked < compaction_revision(directory)


def test_final_range_of_a_unit_that_left_70_epochs_ago_is_decoded(tmp_path):
    """This replica, and those of the next two tests, ran on simulated disks."""
    state, directory, _ = read_replica(unpacked("bfa2e8f3", tmp_path) / "sequencer-1")
    (final,) = older_ranges(state, directory)
    assert (final.epoch, final.held.unit, final.held.start, final.held.end) == (1, 3, 0, 40)


def test_bound_above_the_closed_offsets_is_replayed(tmp_path):
    folder = unpacked("6e4868bc", tmp_path) / "sequencer-1"
    assert ActivateWithBounds in map(type, read_replica(folder)[2])
    (left,) = read_survivor(disk_of(folder), SequencerSettings()).state.left
    assert (left.unit, left.bound) == (1, 50)


def test_outdated_folder_keeps_its_marker(tmp_path):
    folder = unpacked("3f25a63a", tmp_path) / "sequencer-1"
    assert (folder / outdated_marker(read_replica(folder)[0])).exists()
