"""What a replica's core wants of others: sends and commits of the driver, the rest of its process.

All of it is collected while an event is handled, from every part of the core, and carried out in
this order.
"""

from __future__ import annotations

from msgspec import Struct

from corfu.layout import Replica
from corfu.messages import (
    GetRetention,
    Message,
    SetGoal,
    SetRetention,
    Trim,
)
from corfu.ports import Effect, Persist, Send, Tell
from corfu.types import Address, Ballot


class TermStarted(Struct, frozen=True):
    """This replica leads with `ballot`: the procedures of a term are to run."""

    ballot: Ballot


class TermEnded(Struct, frozen=True):
    """It no longer leads: nothing of the term may go on."""


class StateChanged(Struct, frozen=True):
    """Something was applied: a snapshot may be wanted, or another layout."""


class UnitsChanged(Struct, frozen=True):
    """A unit gave reason to look at it."""


class TrimRequested(Struct, frozen=True):
    """A client asks to trim; only while this replica grants."""

    request: Trim
    sender: Address


class GoalRequested(Struct, frozen=True):
    """An operator states a goal; only while this replica leads."""

    request: SetGoal
    sender: Address


class RetentionRequested(Struct, frozen=True):
    """An operator asks for the retention, or sets it; only while this replica leads."""

    request: GetRetention | SetRetention
    sender: Address


class ReplicaMoveReported(Struct, frozen=True):
    """A member says that it is at another address than the members list names."""

    member: Replica


class KeysRequested(Struct, frozen=True):
    """A request about keys has come."""

    request: Message
    sender: Address


class OrderReceived(Struct, frozen=True):
    """An order has come, for the log; it is carried out elsewhere."""

    order: Message
    sender: Address


class ReplicaRemoved(Struct, frozen=True):
    """Another replica has taken the place of this one: its process is to end."""


class Alarm(Struct, frozen=True):
    """Something happened that an operator must know."""

    text: str


TermEvent = StateChanged | UnitsChanged | TrimRequested | GoalRequested | RetentionRequested
"""What the procedures of a term are told as well."""

ReplicaEvent = (
    TermStarted
    | TermEnded
    | TermEvent
    | ReplicaMoveReported
    | KeysRequested
    | OrderReceived
    | ReplicaRemoved
    | Alarm
)
"""What the process is told."""


class PendingEffects:
    """The effects of one event; drained at its end."""

    def __init__(self) -> None:
        self._effects: list[Effect] = []

    def send(self, to: Address, message: Message, *, ordered: bool = True) -> None:
        """Send, after all that was journalled before unless `ordered` is False."""
        self._effects.append(Send(to, message, ordered))

    def persist(self) -> None:
        """Note that something was journalled."""
        self._effects.append(Persist())

    def notify(self, event: ReplicaEvent) -> None:
        """Tell the process."""
        self._effects.append(Tell(event))

    def drain(self) -> list[Effect]:
        """Return the collected effects and start anew."""
        effects, self._effects = self._effects, []
        return effects
