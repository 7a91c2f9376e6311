"""Lookup of a server's host name, for a client whose own resolver does not know it."""

from __future__ import annotations

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.units import UnitMessage
from corfu.types import Address


@numbered(54, Role.READER)
class LookUp(UnitMessage, frozen=True):
    """Client to any replica: return the numeric address of one of the cluster's servers.

    There is no reply for any other name, or while the replica has not resolved it.
    """

    host: str
    port: int


@numbered(55, reply=True)
class LookedUp(UnitMessage, frozen=True):
    """Reply to `LookUp`."""

    address: Address
