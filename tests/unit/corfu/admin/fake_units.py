"""Test helpers: fake units that reply to a hole search from tables."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.admin.admin_client import AdminClient
from corfu.cluster.layout import Layout, Segment, Unit
from corfu.config import BLOCK_OFFSETS
from corfu.messages import Inspect, Inspected, InspectedOffset, Message
from corfu.types import (
    JUNK_ID,
    NO_INCARNATION,
    Address,
    Digest,
    Epoch,
    Offset,
    RequestId,
    State,
    UnitId,
)
from tests.unit.tools.statuses import LAYOUT


class Units(AdminClient):
    """Fake units that reply from a table. A unit without a table does not respond."""

    def __init__(self, held: dict[UnitId, dict[int, State]], trim_mark: int = 0) -> None:
        self.held = held
        self.trim_mark = Offset(trim_mark)
        self.asked: list[Address] = []
        self.answer_max = BLOCK_OFFSETS
        self.incarnation = NO_INCARNATION

    def new_request(self) -> RequestId:
        return RequestId(NO_INCARNATION, 1)

    async def ask(self, to: Address, message: Message, budget_s: float) -> Message | None:
        assert isinstance(message, Inspect)
        self.asked.append(to)
        unit = next(unit for unit in UNITS if unit.address == to)
        if unit.id not in self.held:
            return None
        end = Offset(min(message.end, message.start + self.answer_max))
        offsets = tuple(
            InspectedOffset(Offset(offset), state, JUNK_ID, Digest(0), 0)
            for offset, state in sorted(self.held[unit.id].items())
            if message.start <= offset < end and offset >= self.trim_mark
        )
        return Inspected(
            message.request, unit.id, self.incarnation, Epoch(4), message.start, end,
            self.trim_mark, offsets,
        )  # fmt: skip


UNITS = tuple(
    Unit(UnitId(id_), NO_INCARNATION, Address("127.0.0.1", 9100 + id_)) for id_ in range(1, 7)
)


def units_layout(*segments: Segment) -> Layout:
    return replace(LAYOUT, units=UNITS, segments=segments)
