"""Messages about the number and size of each stream's records on a unit."""

from __future__ import annotations

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.units import UnitMessage
from corfu.types import Offset, StreamId

TOTALS_PER_MESSAGE = 8192


@numbered(362, Role.READER)
class GetTotals(UnitMessage, frozen=True):
    """Tool to unit, in any epoch: report the totals of a chain's first offsets in `[start, end)`.

    The reply omits the streams below `first_stream`.
    """

    start: Offset
    end: Offset
    first_stream: StreamId


@numbered(363, reply=True)
class TotalsAre(UnitMessage, frozen=True):
    """Reply to `GetTotals`, for the chain's offsets in `[start, end)`.

    That is the range of a whole posting file, which may exceed the request at both ends, or a
    prefix of the request. `totals` is None if the range is not indexed. With `more`, it lacks some
    higher streams.
    """

    start: Offset
    end: Offset
    totals: bytes | None
    more: bool
