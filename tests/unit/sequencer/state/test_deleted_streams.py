"""Deleted guarded streams, beside upgrades and the removal of plain streams."""

import pytest

from corfu.cluster.features import ClusterFeature
from corfu.messages import DeletedStream, GuardedKind, StreamState
from corfu.sequencer.state import deleted_streams
from corfu.sequencer.state.commands import apply_command
from corfu.sequencer.state.directory import Directory, Kind
from corfu.sequencer.state.guarded import AddGuarded
from corfu.sequencer.state.model import enabling_command
from corfu.sequencer.state.policies import store_state
from corfu.tools.backup.directory import merge_later
from tests.unit.sequencer.state.states import fresh


def with_deleted_streams():
    directory = Directory()
    directory.add_streams(["a", "b"])
    AddGuarded("g", GuardedKind.STREAM).apply(directory)
    for id_ in (1, 2, 3):
        store_state(directory, StreamState(id_, is_hidden=True))
    return directory


def test_deleted_guarded_stream_counts_until_the_upgrade():
    directory = with_deleted_streams()
    assert directory.count(Kind.GUARDED) == 1
    apply_command(fresh(((1,),)), directory, 1, enabling_command(ClusterFeature.RELEASE_0_5))
    assert directory.count(Kind.GUARDED) == 0


def test_removal_leaves_enough_plain_streams_for_clients_to_expect_it(monkeypatch):
    monkeypatch.setattr(deleted_streams, "DELETED_STREAMS_KEPT", 1)
    directory = with_deleted_streams()
    streams = DeletedStream("a", 1, 1), DeletedStream("b", 2, 2)
    deleted_streams.PurgeStreams(streams).apply(directory)
    assert list(directory.entries(Kind.STREAM)) == [b"b"]


def with_table_in_place_of_a():
    directory = with_deleted_streams()
    store_state(directory, StreamState(1, start=50, is_hidden=True))
    for revision in (1, 4):
        assert directory.stream_id("a") == 1
        deleted_streams.RenameDeleted(DeletedStream("a", 1, revision)).apply(directory)
    assert AddGuarded("a", GuardedKind.TABLE).apply(directory) is None
    return directory


def test_renamed_stream_keeps_its_place_also_in_a_snapshot():
    directory = with_table_in_place_of_a()
    for each in (directory, Directory.unpack(directory.pack())):
        assert list(each.entries(Kind.STREAM)) == [b"a.deleted-1", b"b"]
        assert each.digest == directory.digest


@pytest.mark.parametrize(("end", "name"), [(40, b"a"), (60, b"a.deleted-1")])
def test_restore_renames_a_stream_only_after_its_deletion(end, name):
    directory = Directory()
    directory.add_streams(["a", "b"])
    merge_later(directory, with_table_in_place_of_a(), end)
    assert list(directory.entries(Kind.STREAM)) == [name, b"b"]
    assert (b"a" in directory.entries(Kind.GUARDED)) == (name != b"a")
