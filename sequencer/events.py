"""The events that a replica's core reports to its process, and the outbox for its effects.

All parts of the core add their sends, commits and events to one outbox while they handle a message
or timer. The driver then carries them out in that order.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from corfu.cluster.layout import Replica
from corfu.core.effects import Effect, Notify, Persist, Send
from corfu.messages import (
    GetWallClock,
    Message,
    ReportReachedReplicas,
)
from corfu.types import Address, Ballot, Offset


class TermStarted(Struct, frozen=True):
    """This replica has become the leader with `ballot`, so the leader's tasks must start."""

    ballot: Ballot


class TermEnded(Struct, frozen=True):
    """This replica is no longer the leader, so the leader's tasks must stop."""


class StateChanged(Struct, frozen=True):
    """Commands were applied, so a snapshot or a new layout may be due."""


class UnitsChanged(Struct, frozen=True):
    """The health of a storage unit has changed."""


class RequestReceived(Struct, frozen=True):
    """A request needs a task of the term. Call `done` with its result, and then resume the core."""

    request: Message
    done: Callable[[Message | Exception], None]


class MaintenanceChanged(Struct, frozen=True):
    """The maintenance windows have changed, and should be stored."""


class SkipRequested(Struct, frozen=True):
    """A promotion asks the log to continue at `until` or above. Only a leader emits this."""

    until: Offset


class UpgradeRequested(Struct, frozen=True):
    """An operator asks for the features of this release. Only a leader emits this."""


class GroupScanRequested(Struct, frozen=True):
    """A report waits to learn whether these groups have pending records below `tail`."""

    groups: tuple[str, ...]
    tail: Offset


class ReplicaMoveReported(Struct, frozen=True):
    """A replica reports an address that differs from the one in the membership list."""

    member: Replica


class WallClockRequested(Struct, frozen=True):
    """A request for the time has arrived."""

    request: GetWallClock
    sender: Address


class KeysRequested(Struct, frozen=True):
    """A request about keys that every replica answers has arrived."""

    request: Message
    sender: Address


class OrderReceived(Struct, frozen=True):
    """An administrative request to log: one that has arrived, or an applied change of rights."""

    order: Message
    sender: Address


class BackupChanged(Struct, frozen=True):
    """A newer backup was reported, and the report should be stored."""


class ReplicaRemoved(Struct, frozen=True):
    """This replica has been replaced by another, so its process must exit."""


class FolderOutdated(Struct, frozen=True):
    """The cluster has continued without this folder's state, so the process must exit."""

    evidence: str


class Alarm(Struct, frozen=True):
    """A problem that an operator must know about."""

    text: str


TermEvent = (
    StateChanged
    | UnitsChanged
    | MaintenanceChanged
    | UpgradeRequested
    | SkipRequested
    | GroupScanRequested
    | ReportReachedReplicas
)
"""The events that the process forwards to the leader's tasks."""

ReplicaEvent = (
    TermStarted
    | TermEnded
    | TermEvent
    | RequestReceived
    | ReplicaMoveReported
    | KeysRequested
    | WallClockRequested
    | OrderReceived
    | BackupChanged
    | ReplicaRemoved
    | FolderOutdated
    | Alarm
)
"""All events that the process receives."""


class PendingEffects:
    """The outbox: effects collected while one message or timer is handled."""

    def __init__(self) -> None:
        self._effects: list[Effect] = []

    def send(self, to: Address, message: Message, *, ordered: bool = True) -> None:
        """Send a message; if `ordered`, only once all earlier journal records are durable."""
        self._effects.append(Send(to, message, ordered))

    def extend(self, effects: list[Effect]) -> None:
        """Add effects that another component has returned."""
        self._effects += effects

    def persist(self) -> None:
        """Request a commit of the records appended to the journal."""
        self._effects.append(Persist())

    def notify(self, event: ReplicaEvent) -> None:
        """Report an event to the process."""
        self._effects.append(Notify(event))

    def drain(self) -> list[Effect]:
        """Return the collected effects, and empty the outbox."""
        effects, self._effects = self._effects, []
        return effects
