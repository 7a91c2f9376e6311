"""The stored folder of a replica whose directory has the row `hash-chain`."""

import pytest

from corfu.sequencer.paxos import storage
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.directory import HASH_CHAIN, Kind
from tests.integration.releases import disk_of, read_replica, unpacked

pytestmark = pytest.mark.more


def test_replay_of_the_journal_continues_the_stored_hash_chain(tmp_path):
    """Replicas that compute another hash would stop voting during a rolling upgrade."""
    folder = unpacked("hash_chain", tmp_path) / "log" / "sequencer-1"
    assert read_replica(folder)[1].number(Kind.OWN, HASH_CHAIN)
    disk = disk_of(folder)
    replica = storage.restore(disk, storage.read_identity(disk), SequencerSettings())
    last = replica.learner.applied_hash
    assert (replica.acceptor.snapshot, last.slot, last.hash) == (11, 17, 13879031295042902935)
