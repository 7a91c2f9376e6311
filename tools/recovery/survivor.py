"""Reads the folder of a stopped replica, without changing it."""

from __future__ import annotations

from typing import NamedTuple

from corfu.journal.overlay import OverlayDisk
from corfu.ports import Disk
from corfu.sequencer.paxos.storage import ReplicaIdentity, read_identity, restore
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import ReplicaState
from corfu.types import NO_BALLOT, Slot


class Survivor(NamedTuple):
    """All that a replica knows, as of the Paxos slot `slot`."""

    identity: ReplicaIdentity
    slot: Slot
    state: ReplicaState
    directory: Directory


def read_survivor(disk: Disk, settings: SequencerSettings) -> Survivor:
    """Return a replica's state, with the commands that it has only voted for.

    A replica's journal records that a command was chosen only with the next vote, so the last
    acknowledged change is usually just a vote.

    Raises:
        CorruptionError: The folder is not a replica's, or is damaged.
        OSError: A disk operation failed.
    """
    identity = read_identity(disk)
    restored = restore(OverlayDisk(disk), identity, settings)
    learner, votes = restored.learner, restored.acceptor.accepted
    ballot, _ = votes.get(learner.applied, (NO_BALLOT, b""))
    # A vote with a lower ballot than its predecessor is left over from a deposed leader.
    while (vote := votes.get(slot := Slot(learner.applied + 1))) and vote[0] >= ballot:
        ballot, value = vote
        learner.learn(slot, value)
    return Survivor(identity, learner.applied, learner.state, learner.directory)
