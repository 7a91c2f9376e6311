"""What a replica knows about maintenance: the operator's windows, and announced stops. No I/O.

The leader sends the windows to the other replicas, and each keeps them in a file of its own. A new
Paxos command would lock out older replicas during the very upgrade that needs maintenance. Windows
affect only when units move, never safety: the state machine validates every layout as usual.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from msgspec import MsgspecError, Struct, json

from corfu.cluster.layout import Unit
from corfu.cluster.maintenance import DURATION_S_MAX
from corfu.formats.schema import INTEGER_MAX
from corfu.journal.planner import replace_file
from corfu.messages import (
    AnnounceStop,
    MaintenanceShared,
    MaintenanceTable,
    MaintenanceWindow,
    Message,
    ShareMaintenance,
)
from corfu.ports import Disk, DiskOperation
from corfu.sequencer.events import MaintenanceChanged, PendingEffects
from corfu.sequencer.units.tracker import UnitTracker, known_units
from corfu.types import Address, Epoch, Incarnation, UnitId

from .context import Handler, HandlerContext
from .requests import LeaderRequests

WINDOWS_NAME = "maintenance"

_RELEASED_S = 15.0
"""How long a released unit is expected to register as a spare, which takes 3 to 6 s."""


class _StoredWindows(Struct, frozen=True):
    """Contents of the file: a `MaintenanceTable` with each unit's expiry as a Unix time."""

    epoch: Epoch
    serial: int
    expiries: dict[UnitId, float]
    leaving: tuple[UnitId, ...]


class MaintenanceWindows:
    """The expiry of each unit's maintenance, on this process's clock, and the hand-overs."""

    def __init__(self) -> None:
        self.revision = (Epoch(0), 0)
        self.expiries: Mapping[UnitId, float] = {}
        self.leaving: tuple[UnitId, ...] = ()

    def change(
        self, expiries: Mapping[UnitId, float], leaving: tuple[UnitId, ...], epoch: Epoch
    ) -> None:
        """Replace the windows, as the leader of `epoch`."""
        before, serial = self.revision
        self.revision = (epoch, 1) if epoch > before else (before, min(serial + 1, INTEGER_MAX))
        self.expiries, self.leaving = expiries, leaving

    def table(self, now: float) -> MaintenanceTable:
        """Return the windows as they are sent to another replica."""
        windows = (MaintenanceWindow(id_, left_ms(at, now)) for id_, at in self.expiries.items())
        return MaintenanceTable(*self.revision, tuple(windows), self.leaving)

    def adopt(self, table: MaintenanceTable, now: float) -> bool:
        """Adopt another replica's table; return False if it is not newer."""
        if (table.epoch, table.serial) <= self.revision:
            return False
        self.revision = table.epoch, table.serial
        self.expiries = {each.unit: now + each.left_ms / 1000 for each in table.windows}
        self.leaving = table.leaving
        return True

    def save_operations(self, began: float) -> tuple[DiskOperation, ...]:
        """Return the operations that store the windows. `began` is Unix time 0 on this clock."""
        expiries = {id_: at - began for id_, at in self.expiries.items()}
        stored = _StoredWindows(*self.revision, expiries, self.leaving)
        return replace_file(WINDOWS_NAME, json.encode(stored))

    def load(self, disk: Disk, began: float) -> bool:
        """Load the stored windows, if any; return False if the file is invalid. Raises OSError."""
        if WINDOWS_NAME not in disk.names():
            return True
        data = disk.read(WINDOWS_NAME, 0, disk.size(WINDOWS_NAME))
        try:
            stored = json.decode(data, type=_StoredWindows)
        except (MsgspecError, UnicodeDecodeError):
            return False
        numbers = (stored.epoch, stored.serial, *stored.expiries, *stored.leaving)
        if not all(0 <= number <= INTEGER_MAX for number in numbers):
            return False
        self.revision = stored.epoch, stored.serial
        self.expiries = {id_: began + at for id_, at in stored.expiries.items()}
        self.leaving = stored.leaving
        return True


def left_ms(expiry: float, now: float) -> int:
    """Return the milliseconds until an expiry; 0 if it has passed."""
    return math.ceil(1000 * min(max(0.0, expiry - now), DURATION_S_MAX))


class MaintenanceHandler:
    """Records windows and stops at every replica, and passes requests to the leader's term."""

    def __init__(
        self,
        core: HandlerContext,
        outbox: PendingEffects,
        leader: LeaderRequests,
        tracker: UnitTracker,
    ) -> None:
        self._leader = leader
        self._core = core
        self._out = outbox
        self._tracker = tracker
        self.windows = MaintenanceWindows()
        self._stops: dict[UnitId, tuple[Incarnation, Incarnation]] = {}
        """The incarnation and session with which each unit last announced a stop."""
        self._released_at: dict[UnitId, float] = {}
        self.handlers: dict[type[Message], Handler] = {
            AnnounceStop: self._on_announce_stop,
            ShareMaintenance: self._on_share,
        }

    def record_released(self, units: Iterable[UnitId], now: float) -> None:
        """Record that running units, such as substitutes, have left the layout."""
        self._released_at |= dict.fromkeys(units, now)

    def released(self, now: float) -> list[UnitId]:
        """Return the units that were released so recently that they may not be spares yet."""
        return [id_ for id_, at in self._released_at.items() if now - at < _RELEASED_S]

    def unregistered(self, now: float) -> tuple[UnitId, ...]:
        """Return the released units that are not spares yet."""
        known = {u.id for u in known_units(self._core.state) if self._tracker.last_reply(u)}
        return tuple(id_ for id_ in self.released(now) if id_ not in known)

    def is_stopping(self, unit: Unit) -> bool:
        """Return True if a unit has announced a stop, and no later process of it has replied."""
        incarnation, session = self._stops.get(unit.id, (None, None))
        if incarnation != unit.incarnation:
            return False
        reply = self._tracker.last_reply(unit)
        return reply is None or reply.probed.session == session

    def _on_announce_stop(self, message: AnnounceStop, sender: Address, now: float) -> None:
        # Followers record it too, because the leader may be stopping on the same machine.
        if any(unit.id == message.unit for unit in known_units(self._core.state)):
            self._stops[message.unit] = message.incarnation, message.session
        self._leader.start(self._leader.in_term, message, sender, now)

    def _on_share(self, message: ShareMaintenance, sender: Address, now: float) -> None:
        if self.windows.adopt(message.table, now):
            self._out.notify(MaintenanceChanged())
        reply = MaintenanceShared(message.request, self.windows.table(now))
        self._out.send(sender, reply, ordered=False)
