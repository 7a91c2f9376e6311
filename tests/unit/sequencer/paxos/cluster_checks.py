"""Test helpers: checks and damages the replicas of a cluster."""

from __future__ import annotations

from corfu.sequencer.replica import ReplicaCore as Core
from tests.unit.sequencer.replica_bench import ReplicaCluster


def members(core: Core) -> set[int]:
    return {replica.id for replica in core.state.replicas}


def check_agreement(pump: ReplicaCluster) -> None:
    """Replicas that applied the same slots have equal states."""
    states: dict[int, int] = {}
    for _, core in pump.cores():
        digest = states.setdefault(core.paxos.applied, core.state.digest())
        assert digest == core.state.digest()


def spoil_last_record(pump: ReplicaCluster, number: int) -> None:
    """Flip a bit of the last thing that a killed replica wrote."""
    disk = pump.nodes[number].disk
    name = max(name for name in disk.names() if name.startswith("journal-"))
    data = disk.read(name, 0, disk.size(name))
    disk.flip(name, len(data.rstrip(b"\0")) - 1, 1)
