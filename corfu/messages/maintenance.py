"""Messages about the maintenance and the clean stop of storage units."""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Epoch, Incarnation, UnitId


@numbered(56, Role.SERVER)
class AnnounceStop(SequencerMessage, frozen=True):
    """Unit to every replica, repeatedly: the process `session` is about to stop."""

    unit: UnitId
    incarnation: Incarnation
    session: Incarnation


@numbered(57, reply=True)
class StopAnnounced(SequencerMessage, frozen=True):
    """The leader's reply to `AnnounceStop`.

    `done` means that no chain has the unit. `refusal` is why it must stay in its chains, or "".
    """

    done: bool
    refusal: str


class MaintenanceWindow(Struct, frozen=True):
    """The time that is left of a unit's maintenance; 0 if it has expired."""

    unit: UnitId
    left_ms: int


class MaintenanceTable(Struct, frozen=True):
    """All maintenance windows. Of two tables, the one with the higher (epoch, serial) is newer.

    `leaving` lists the units that are handing over, so that the next leader completes that.
    """

    epoch: Epoch
    serial: int
    windows: tuple[MaintenanceWindow, ...]
    leaving: tuple[UnitId, ...]


@numbered(58, Role.SERVER)
class ShareMaintenance(SequencerMessage, frozen=True):
    """Leader to replica: adopt this table, unless the replica has a newer one."""

    table: MaintenanceTable


@numbered(59, reply=True)
class MaintenanceShared(SequencerMessage, frozen=True):
    """Reply to `ShareMaintenance`, with the newer of the two tables."""

    table: MaintenanceTable


class MaintenanceAction(enum.IntEnum):
    """The change that a `SetMaintenance` requests."""

    START = 1
    """Start the maintenance, or set a new expiry."""
    END = 2
    """Let the units return to their chains."""
    EXPIRE = 3
    """Like END, but replace the units that do not respond."""


@numbered(120, Role.ADMIN)
class SetMaintenance(SequencerMessage, frozen=True):
    """Tool to leader: change the maintenance of all these units, or of none.

    Only START uses `duration_ms`. The reply is `MaintenanceIs` or `Rejected`.
    """

    action: MaintenanceAction
    units: tuple[UnitId, ...]
    duration_ms: int
    dry_run: bool


@numbered(121, Role.READER)
class GetMaintenance(SequencerMessage, frozen=True):
    """Tool to leader: list the units in maintenance."""


class UnitMaintenance(Struct, frozen=True):
    """The maintenance of one unit.

    Attributes:
        requested: An operator started it. Otherwise a clean stop did.
        left_ms: The time until it expires.
        may_stop: No chain has the unit.
        responds: The unit answers probes, and has not announced a stop.
        refusal: Why the unit must stay in its chains for now, or "".
    """

    unit: UnitId
    requested: bool
    left_ms: int
    may_stop: bool
    responds: bool
    refusal: str


@numbered(122, reply=True)
class MaintenanceIs(SequencerMessage, frozen=True):
    """Reply to `SetMaintenance` and `GetMaintenance`.

    Attributes:
        open_chains: The chains that take new entries once the request has taken effect.
        copied_bytes: The bytes that rebuilds have copied under this leader's process.
    """

    units: tuple[UnitMaintenance, ...]
    open_chains: tuple[tuple[UnitId, ...], ...]
    copied_bytes: int
