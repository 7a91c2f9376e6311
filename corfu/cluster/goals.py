"""Goals: the cluster changes that an operator has requested, and their progress.

This module defines only the values. A goal takes several epochs to reach, so it is part of the
sequencer's replicated state: a new leader continues it, and a repeated command finds it.
"""

from __future__ import annotations

import enum
from typing import ClassVar, NamedTuple

from msgspec import Struct

from corfu.cluster.features import ClusterFeature
from corfu.cluster.layout import Replica
from corfu.errors import WireError
from corfu.formats import schema
from corfu.types import (
    GoalId,
    ReplicaId,
    UnitId,
)

NO_REPLICA = ReplicaId(0)


class GoalKind(enum.IntEnum):
    """The kind of a goal. The numbers are on the wire and on disk, and must never change."""

    DRAIN_UNIT = 1
    """Remove `units[0]` from all chains, and do not use it again."""
    REPLACE_UNIT = 2
    """Drain `units[0]`, and put `units[1]` in its place."""
    ADD_CHAIN = 3
    """Add a chain of `units` to the open segment."""
    ABANDON_CHAIN = 4
    """The disks of `units` are gone: declare LOST what only they held."""
    REPLACE_REPLICA = 5
    """Replace the sequencer replica `replaced` with `replica`."""
    RETIRE_CHAIN = 6
    """Stop appending to the chain of `units`. With `parameters` (1,), also move its entries."""
    ADD_REPLICA = 7
    """Add the sequencer replica `replica`."""
    REMOVE_REPLICA = 8
    """Remove the sequencer replica `replaced`."""
    SET_COPIES = 9
    """Set the number of units per chain and `min_replicas`. `parameters` is a `CopiesChange`."""


REPLICA_GOAL_KINDS = (GoalKind.ADD_REPLICA, GoalKind.REMOVE_REPLICA, GoalKind.REPLACE_REPLICA)
"""The kinds of goal that change the set of sequencer replicas."""


class GoalStatus(enum.IntEnum):
    """Whether a goal is in progress, done or cancelled."""

    ACTIVE = 1
    DONE = 2
    CANCELLED = 3


class CopiesChange(NamedTuple):
    """The parameters of SET_COPIES. A request has two, and the state machine adds the others."""

    copies: int
    min_replicas: int
    previous_copies: int
    previous_min_replicas: int


class Goal(Struct, frozen=True):
    """The change that one command requested. `GoalKind` describes the fields of each kind."""

    omits_empty_last_field: ClassVar[bool] = True

    id: GoalId
    kind: GoalKind
    units: tuple[UnitId, ...]
    replica: Replica | None = None
    replaced: ReplicaId = NO_REPLICA
    parameters: tuple[int, ...] = ()

    @property
    def feature(self) -> ClusterFeature | None:
        """The feature that a program needs to decode this goal; None if every release can."""
        is_original = self.kind <= GoalKind.REPLACE_REPLICA and not self.parameters
        return None if is_original else ClusterFeature.RELEASE_0_5

    def same_request(self, other: Goal) -> bool:
        """Return True if `other` requests the same change."""
        if self.kind is GoalKind.REPLACE_UNIT:
            # Order matters here: the first unit leaves and the second joins.
            units_agree = self.units == other.units
        else:
            units_agree = set(self.units) == set(other.units)
        return (
            self.kind is other.kind
            and units_agree
            and (self.replica, self.replaced) == (other.replica, other.replaced)
            and self.parameters[:2] == other.parameters[:2]  # the rest is not part of a request
        )

    def __str__(self) -> str:
        units = " ".join(str(id_) for id_ in self.units)
        new = None if self.replica is None else self.replica.id
        match self.kind:
            case GoalKind.DRAIN_UNIT:
                return f"drain of unit {units}"
            case GoalKind.REPLACE_UNIT:
                return f"replacement of unit {self.units[0]} by {self.units[-1]}"
            case GoalKind.ADD_CHAIN:
                return f"new chain of the units {units}"
            case GoalKind.ABANDON_CHAIN:
                return f"abandon of the units {units}"
            case GoalKind.REPLACE_REPLICA:
                return f"replacement of replica {self.replaced} by {new}"
            case GoalKind.RETIRE_CHAIN:
                return f"retirement of the chain of the units {units}"
            case GoalKind.ADD_REPLICA:
                return f"addition of replica {new}"
            case GoalKind.REMOVE_REPLICA:
                return f"removal of replica {self.replaced}"
            case GoalKind.SET_COPIES:
                # A request is logged before it is validated, so the numbers may be missing.
                copies, least, *_ = (*self.parameters, 0, 0)
                noun = "copy" if copies == 1 else "copies"
                return f"change to {copies} {noun} with min_copies {least}"


class GoalRecord(Struct, frozen=True):
    """A goal and its status. `detail` explains how it ended."""

    goal: Goal
    status: GoalStatus
    detail: str


def unwrap_from_status(record: GoalRecord) -> GoalRecord:
    """Return the record that a replica of release 0.6 has wrapped, or else `record` itself.

    It sends a goal with a `feature` as the detail of a cancelled ADD_CHAIN without units.
    """
    if record.goal.kind is not GoalKind.ADD_CHAIN or record.goal.units:
        return record
    try:
        return schema.unpack(GoalRecord, bytes.fromhex(record.detail))
    except (ValueError, WireError):
        return record
