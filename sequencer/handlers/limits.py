"""The leader's usage of each `ClusterLimit`. No I/O."""

from __future__ import annotations

from corfu.cluster.goals import GoalStatus
from corfu.cluster.limits import PARTITIONS_CELL, ClusterLimit, Usage
from corfu.cluster.rights import RULES_MAX
from corfu.messages import (
    ARCHIVERS_MAX,
    CELLS_MAX,
    ERASURES_MAX,
    GROUPS_MAX,
    GUARDED_MAX,
    HIDDEN_STREAMS_MAX,
    KEYS_MAX,
    SERVICES_MAX,
    SLOT_RANGES_MAX,
    STREAMS_MAX,
)
from corfu.sequencer.state.archive import ABANDONED_MAX, progress_of
from corfu.sequencer.state.directory import HIDDEN_STREAMS, Directory, Kind
from corfu.sequencer.state.gateways import cell_of
from corfu.sequencer.state.groups import room_for_ranges
from corfu.sequencer.state.holds import MIRROR_HOLDS_MAX
from corfu.sequencer.state.machine import GOALS_MAX, LOST_RANGES_MAX, REGISTERED_MAX
from corfu.sequencer.state.model import ReplicaState

_IDS_MAX = 2**31 - 1
"""The highest id that a recovery accepts from an entry."""


def limit_usage(
    state: ReplicaState, directory: Directory, *, archivers: int
) -> dict[ClusterLimit, Usage]:
    """Return the usage of all limits, given the number of live archivers."""
    cell = cell_of(directory, PARTITIONS_CELL)
    kafka = b"" if cell is None else cell.value
    deleted = directory.number(Kind.ARCHIVE, HIDDEN_STREAMS)
    ranges = SLOT_RANGES_MAX - room_for_ranges(directory)
    goals = sum(each.status is GoalStatus.ACTIVE for each in state.goals)
    usage = {
        ClusterLimit.STREAMS: Usage(directory.count(Kind.STREAM), STREAMS_MAX),
        ClusterLimit.DELETED_STREAMS: Usage(deleted, HIDDEN_STREAMS_MAX),
        ClusterLimit.TABLES: Usage(directory.count(Kind.GUARDED), GUARDED_MAX),
        ClusterLimit.GROUPS: Usage(directory.count(Kind.GROUP), GROUPS_MAX),
        ClusterLimit.SLOT_RANGES: Usage(ranges, SLOT_RANGES_MAX),
        ClusterLimit.IDS: Usage(directory.last_id, _IDS_MAX),
        ClusterLimit.KAFKA_PARTITIONS: Usage(int.from_bytes(kafka[:4]), int.from_bytes(kafka[4:8])),
        ClusterLimit.KEYS: Usage(directory.count(Kind.KEY), KEYS_MAX),
        ClusterLimit.RULES: Usage(directory.count(Kind.RULE), RULES_MAX),
        ClusterLimit.CELLS: Usage(directory.count(Kind.CELL), CELLS_MAX),
        ClusterLimit.SPARES: Usage(len(state.registered), REGISTERED_MAX),
        ClusterLimit.GOALS: Usage(goals, GOALS_MAX),
        ClusterLimit.LOST_RANGES: Usage(len(state.lost), LOST_RANGES_MAX),
        ClusterLimit.ARCHIVERS: Usage(archivers, ARCHIVERS_MAX),
        ClusterLimit.ABANDONED_FILES: Usage(len(progress_of(directory).abandoned), ABANDONED_MAX),
        ClusterLimit.ERASURES: Usage(len(directory.entries(Kind.ERASURE)), ERASURES_MAX),
        ClusterLimit.MIRROR_HOLDS: Usage(
            len(directory.entries(Kind.MIRROR_HOLD)), MIRROR_HOLDS_MAX
        ),
        ClusterLimit.SERVICES: Usage(directory.count(Kind.SERVICE), SERVICES_MAX),
    }
    assert len(usage) == len(ClusterLimit)
    return usage
