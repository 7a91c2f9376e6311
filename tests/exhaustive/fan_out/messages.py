"""Messages and observations of the fan-out and relay models.

An entry is named after the client that appends it. An offset's value is an entry or JUNK.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from msgspec import Struct

JUNK = "junk"
NOTHING = ""


class State(StrEnum):
    """The state of an offset at a unit."""

    EMPTY = "EMPTY"
    OFFERED = "OFFERED"
    """Received from the client, and not yet confirmed by the upstream unit."""
    TENTATIVE = "TENTATIVE"
    """Received from the upstream unit, which may still lose it."""
    HELD = "HELD"
    DAMAGED = "DAMAGED"


class Place(NamedTuple):
    """An offset at a unit: its state, its value, and the epoch in which it was stored."""

    state: State = State.EMPTY
    value: str = NOTHING
    epoch: int = 0

    @property
    def unsettled(self) -> bool:
        """True if the value is offered or tentative."""
        return self.state in (State.OFFERED, State.TENTATIVE)

    @property
    def held(self) -> str:
        """Return the value that is held here."""
        return self.value if self.state is State.HELD else NOTHING


class Message(Struct, frozen=True):
    """Base of the messages between clients and units, which name an epoch and an offset."""

    epoch: int
    offset: int


class Write(Message, frozen=True):
    """Client to head. With `fan_out`, the client also sends the entry to the other units."""

    entry: str
    fan_out: bool


class Offer(Message, frozen=True):
    """Client to a later unit: the entry."""

    entry: str


class Stored(Message, frozen=True):
    """Unit to client: the entry is durable here."""


class Forward(Message, frozen=True):
    """Unit to the next one: the entry, perhaps known to be durable at all units above."""

    entry: str
    durable_above: bool


class Durable(Message, frozen=True):
    """Unit to the next one, the notice: this entry is durable here and above."""

    entry: str


class Written(Message, frozen=True):
    """Tail unit to client: the entry is durable on the whole chain."""


class AlreadyWritten(Message, frozen=True):
    """Head to client: the offset has another value."""


class Fill(Message, frozen=True):
    """To the head: settle the offset."""

    only_if_written: bool = False


class FillList(Message, frozen=True):
    """Unit to the next one: the head's decision, including the entry if that unit lacks it."""

    value: str
    client: str


class Filled(Message, frozen=True):
    """Tail unit to requester: the offset's final value."""

    value: str


class NotWritten(Message, frozen=True):
    """Head to requester: the offset is currently EMPTY."""


class Read(Message, frozen=True):
    """To the tail unit."""


class Entries(Message, frozen=True):
    """Tail unit to reader; NOTHING is a hint."""

    value: str


class GetToken(Struct, frozen=True):
    """Client to leader: request an offset for an entry, which the leader may relay."""

    epoch: int


class Grant(Message, frozen=True):
    """Leader to client. With `relayed`, the leader has relayed the entry to the units."""

    relayed: bool


class Seal(Struct, frozen=True):
    """Leader to unit."""

    epoch: int


class Sealed(Struct, frozen=True):
    """Unit to leader: what it has at each offset."""

    epoch: int
    places: tuple[Place, ...]


class Install(Struct, frozen=True):
    """Leader to unit: the chain of the epoch, and what a head in doubt is to hold."""

    epoch: int
    chain: tuple[str, ...]
    resolutions: tuple[str, ...]


class Rebuild(Message, frozen=True):
    """Leader to a rejoining unit: the chain's value."""

    value: str


class RebuildDone(Message, frozen=True):
    """Unit to leader: the rebuilt value is stored."""


class Layout(Struct, frozen=True):
    """Leader to client: there is a new epoch."""

    epoch: int
    chain: tuple[str, ...]


class ValueReported(Struct, frozen=True):
    """A client learns the final value of an offset."""

    offset: int
    value: str


class AppendFailed(Struct, frozen=True):
    """A writer has concluded that its entry will never be at an offset."""

    offset: int
    entry: str


class ReadStarted(Struct, frozen=True):
    """A read of an offset begins."""

    offset: int


class ReadFoundNothing(Struct, frozen=True):
    """A read has found nothing."""

    offset: int


class EpochActivated(Struct, frozen=True):
    """An epoch is activated."""

    epoch: int
