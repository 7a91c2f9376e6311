"""Messages with which the leader measures the network links between servers."""

from __future__ import annotations

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.units import UnitMessage
from corfu.types import Address, Incarnation


class ServerId(Struct, frozen=True, order=True):
    """A storage unit or a sequencer replica."""

    is_replica: bool
    id: int

    def __str__(self) -> str:
        return f"{'replica' if self.is_replica else 'unit'} {self.id}"


class ServerLink(Struct, frozen=True, order=True):
    """The network link between two servers, in both directions. `first` is the lower one."""

    first: ServerId
    second: ServerId


class LossyServer(Struct, frozen=True):
    """A server that loses far more pings than the others, with both loss rates."""

    server: ServerId
    loss_percent: int
    others_percent: int


class NetworkFaults(Struct, frozen=True):
    """The broken links between running servers, and the servers with high packet loss."""

    broken: tuple[ServerLink, ...]
    lossy: tuple[LossyServer, ...]


NO_FAULTS = NetworkFaults((), ())


@numbered(25, Role.SERVER)
class MeasureLinks(UnitMessage, frozen=True):
    """Leader to the unit or replica with this incarnation: send `pings` pings to each peer.

    The reply is `LinksMeasured`, after the last ping. A retransmitted request starts no further
    measurement. A replica keeps `faults`, the leader's findings, in case it becomes the leader.
    """

    incarnation: Incarnation
    peers: tuple[Address, ...]
    pings: int
    faults: NetworkFaults


@numbered(26, reply=True)
class LinksMeasured(UnitMessage, frozen=True):
    """Reply to `MeasureLinks`: a number for each peer, in which bit i says that ping i returned."""

    answered: tuple[int, ...]
