"""The command that records that servers are permanently gone (rule `gone-stays-gone`). No I/O."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.types import Incarnation

from .archive_placement import placement_of, store_placement
from .departures import UnitFolder, record_departures, record_wiped_units, retire_departed
from .directory import Directory, DirectoryCommand


class ForgetServers(DirectoryCommand, frozen=True):
    """Command for `DeclareWiped`. It needs `ClusterFeature.RELEASE_0_6`.

    It names folders, so it does not affect a server that was formatted again meanwhile.
    `apply_command` also removes the spares among the units.
    """

    units: tuple[UnitFolder, ...]
    archivers: tuple[Incarnation, ...]

    def apply(self, directory: Directory) -> str | None:
        """Record the servers. The archivers leave the placement, unless no other would remain."""
        if self.units:
            record_wiped_units(directory, self.units)
        if (old := placement_of(directory)) is not None:
            members = tuple(each for each in old.members if each.id not in self.archivers)
            new = replace(old, revision=old.revision + 1, members=members)
            if members != old.members and new.active:
                record_departures(directory, old, new)
                store_placement(directory, new)
        retire_departed(directory, self.archivers)
        return None
