"""Messages about the entries that a unit still has from earlier chains, and those that are lost."""

from __future__ import annotations

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.recovery import OffsetRun
from corfu.messages.units import UnitMessage
from corfu.types import Epoch, Incarnation, Offset


class SealedIncarnation(Struct, frozen=True):
    """An incarnation of a data folder, and the last epoch for which the folder has its seal."""

    incarnation: Incarnation
    epoch: Epoch


@numbered(30, Role.SERVER)
class GetRetained(UnitMessage, frozen=True):
    """Leader to unit, in any epoch: report how much of a run is stored, without reading it."""

    run: OffsetRun


@numbered(31, reply=True)
class Retained(UnitMessage, frozen=True):
    """Reply to `GetRetained`, for the first offsets of the run.

    Attributes:
        session: The unit's process.
        incarnations: The folder's latest incarnations that have lost no synced or cached write.
        stored_until: Each offset of the run below this has a value, or is trimmed or LOST.
        missing_until: The offsets from `stored_until` up to this one are missing or damaged.
    """

    session: Incarnation
    incarnations: tuple[SealedIncarnation, ...]
    stored_until: Offset
    missing_until: Offset


@numbered(610, Role.READER)
class GetLostEnd(UnitMessage, frozen=True):
    """Client to unit, in any epoch: return the end of the lost range that contains an offset."""

    offset: Offset


@numbered(611, reply=True)
class LostEndIs(UnitMessage, frozen=True):
    """Reply to `GetLostEnd`. On all chains, the offsets from the given one to `end` are LOST."""

    end: Offset
