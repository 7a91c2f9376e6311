"""Goals: the cluster changes that an operator has requested, and their progress.

This module defines only the values. A goal takes several epochs to reach, so it is part of the
sequencer's replicated state: a new leader continues it, and a repeated command finds it.
"""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.layout import Replica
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


class GoalStatus(enum.IntEnum):
    """Whether a goal is in progress, done or cancelled."""

    ACTIVE = 1
    DONE = 2
    CANCELLED = 3


class Goal(Struct, frozen=True):
    """The change that one command requested. Only REPLACE_REPLICA uses the last two fields."""

    id: GoalId
    kind: GoalKind
    units: tuple[UnitId, ...]
    replica: Replica | None = None
    replaced: ReplicaId = NO_REPLICA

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
        )

    def __str__(self) -> str:
        units = " ".join(str(id_) for id_ in self.units)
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
                new = None if self.replica is None else self.replica.id
                return f"replacement of replica {self.replaced} by {new}"


class GoalRecord(Struct, frozen=True):
    """A goal and its status. `detail` explains how it ended."""

    goal: Goal
    status: GoalStatus
    detail: str
