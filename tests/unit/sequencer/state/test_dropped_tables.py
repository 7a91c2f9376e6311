"""Stored samples of a replica that has dropped a table."""

from corfu.messages import GuardedInfo, GuardedKind
from corfu.sequencer.paxos import storage
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.dropped_tables import RemoveTable, dropped_tables
from corfu.sequencer.state.guarded import AddGuarded
from corfu.sequencer.state.guarded_rows import find_guarded

DIRECTORY = bytes.fromhex(
    "000600080000006f70656e656404000000000000000007000800000076657273696f6e010000000000000000"
    "0700000000006775617264656400020008000000696401000000000000000005000000000064726f70731308"
    "0019000000010000000000000001000000000000000500000000000000090000000000000074"
)
IDENTITY = bytes.fromhex(
    "434f5246555345510a00f3635c48435aed1d8370303132333435363738396162636465660150000000000000"
    "00000000000000000000"
)


def test_stored_formats_are_unchanged():
    directory = Directory.unpack(DIRECTORY)
    assert list(dropped_tables(directory)) == [(GuardedInfo("t", 1, GuardedKind.TABLE, 5), 9)]
    identity = storage.ReplicaIdentity("0123456789abcdef", 1, bytes(16))
    assert storage.encode_identity(identity, storage.identity_version(directory)) == IDENTITY


def test_late_duplicate_does_not_drop_a_new_table_of_the_name():
    directory = Directory.unpack(DIRECTORY)
    AddGuarded("t", GuardedKind.TABLE).apply(directory)
    assert RemoveTable("t", 1, 9).apply(directory) is None
    assert find_guarded(directory, "t").id == 2
