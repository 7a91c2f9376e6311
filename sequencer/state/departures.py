"""The directory's rows for servers that have left the cluster. No I/O.

A purge needs those whose folders may still exist. Rule `gone-stays-gone` needs the others.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.features import ClusterFeature
from corfu.formats import schema
from corfu.messages import ArchiveMember, ArchivePlacement, ServiceKind
from corfu.types import Incarnation, UnitId

from .directory import Directory, Kind
from .services import ServiceId

_DEPARTED, _WIPED_UNITS = b"departed", b"wiped-units"

_DEPARTED_KEPT = 100

UnitFolder = tuple[UnitId, Incarnation]


class _Departed(Struct, frozen=True):
    members: tuple[ArchiveMember, ...] = ()


class _WipedUnits(Struct, frozen=True):
    folders: tuple[UnitFolder, ...] = ()


def departed_archivers(directory: Directory) -> tuple[ArchiveMember, ...]:
    """Return the former members of the placement. Those that are `is_retiring` may not return."""
    row = directory.get(Kind.ARCHIVE, _DEPARTED)
    return () if row is None else schema.unpack(_Departed, row).members


def _store_departed(directory: Directory, members: tuple[ArchiveMember, ...]) -> None:
    if members != departed_archivers(directory):
        directory.put(Kind.ARCHIVE, _DEPARTED, schema.pack(_Departed(members[-_DEPARTED_KEPT:])))


def record_departures(directory: Directory, old: ArchivePlacement, new: ArchivePlacement) -> None:
    """Record the archivers that leave, until they return.

    A new folder at the same address replaces the record too, unless the archiver was retired.
    An archiver that retires or leaves is no longer an expected service.
    """
    ids, addresses = {each.id for each in new.members}, {each.address for each in new.members}
    # Replicas of release 0.5 forget retired archivers, and all must store the same row.
    former = old.members if directory.is_enabled(ClusterFeature.RELEASE_0_6) else old.active
    departed = tuple(
        gone
        for gone in (*departed_archivers(directory), *former)
        if gone.id not in ids and (gone.is_retiring or gone.address not in addresses)
    )
    _store_departed(directory, departed)
    for address in {each.address for each in old.members} - {each.address for each in new.active}:
        directory.remove(Kind.SERVICE, ServiceId(ServiceKind.ARCHIVER, str(address)).key)


def retire_departed(directory: Directory, ids: Sequence[Incarnation]) -> None:
    """Record that some former members are permanently gone."""
    departed = (
        replace(each, is_retiring=True) if each.id in ids else each
        for each in departed_archivers(directory)
    )
    _store_departed(directory, tuple(departed))


def wiped_units(directory: Directory) -> tuple[UnitFolder, ...]:
    """Return the last incarnations of the units whose folders were declared wiped."""
    row = directory.get(Kind.ARCHIVE, _WIPED_UNITS)
    return () if row is None else schema.unpack(_WipedUnits, row).folders


def record_wiped_units(directory: Directory, folders: Sequence[UnitFolder]) -> None:
    """Replace the earlier declarations about the same units."""
    ids = {id_ for id_, _ in folders}
    others = (each for each in wiped_units(directory) if each[0] not in ids)
    directory.put(Kind.ARCHIVE, _WIPED_UNITS, schema.pack(_WipedUnits((*others, *folders))))


def forget_departures(directory: Directory) -> None:
    """Remove the rows, for a new cluster that has other servers."""
    directory.remove(Kind.ARCHIVE, _DEPARTED)
    directory.remove(Kind.ARCHIVE, _WIPED_UNITS)
