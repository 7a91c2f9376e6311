"""Deleted guarded streams, beside upgrades and the removal of plain streams."""

from corfu.cluster_features import ClusterFeature
from corfu.messages import DeletedStream, GuardedKind, StreamState
from corfu.sequencer.state import deleted_streams
from corfu.sequencer.state.commands import apply_command
from corfu.sequencer.state.directory import Directory, Kind
from corfu.sequencer.state.guarded import AddGuarded
from corfu.sequencer.state.model import enabling_command
from corfu.sequencer.state.policies import store_state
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
    apply_command(fresh(((1,),)), directory, 1, enabling_command(ClusterFeature.CHAINS))
    assert directory.count(Kind.GUARDED) == 0


def test_removal_leaves_enough_plain_streams_for_clients_to_expect_it(monkeypatch):
    monkeypatch.setattr(deleted_streams, "DELETED_STREAMS_KEPT", 1)
    directory = with_deleted_streams()
    streams = DeletedStream("a", 1, 1), DeletedStream("b", 2, 2)
    deleted_streams.PurgeStreams(streams).apply(directory)
    assert list(directory.entries(Kind.STREAM)) == [b"b"]
