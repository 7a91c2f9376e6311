"""The directory row with the highest ids that were reserved for new servers. No I/O."""

from __future__ import annotations

from msgspec import Struct

from corfu.formats import schema
from corfu.types import Incarnation, ReplicaId, UnitId

from .directory import Directory, DirectoryCommand, Kind

_ROW = b"server-ids"

IDS_TAKEN = "another operator has taken one of these ids, or a higher one"


class ReservedIds(Struct, frozen=True):
    """The highest reserved ids, and the client that made the last reservation."""

    replica: int = 0
    unit: int = 0
    client: Incarnation | None = None


def reserved_ids(directory: Directory) -> ReservedIds:
    """Return the stored row."""
    row = directory.get(Kind.OWN, _ROW)
    return ReservedIds() if row is None else schema.unpack(ReservedIds, row)


class ReserveIds(DirectoryCommand, frozen=True):
    """Command for `ReserveServerIds`. It needs `ClusterFeature.RELEASE_0_6`."""

    client: Incarnation
    replicas: tuple[ReplicaId, ...]
    units: tuple[UnitId, ...]

    def is_above(self, replica: int, unit: int) -> bool:
        """Return True if all its ids are higher than the given ones."""
        return all(id_ > replica for id_ in self.replicas) and all(id_ > unit for id_ in self.units)

    def apply(self, directory: Directory) -> str | None:
        """Reserve all the ids or none. The last reservation may be applied twice."""
        old = reserved_ids(directory)
        replica, unit = max(self.replicas, default=old.replica), max(self.units, default=old.unit)
        new = ReservedIds(replica, unit, self.client)
        if new != old and not self.is_above(old.replica, old.unit):
            return IDS_TAKEN
        directory.put(Kind.OWN, _ROW, schema.pack(new))
        return None
