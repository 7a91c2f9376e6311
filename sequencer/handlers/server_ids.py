"""Reports and reserves the ids of servers, so that two operators never choose the same. No I/O."""

from __future__ import annotations

from corfu.messages import LAST_ID_COUNTERS, RESERVED_IDS_MAX, Message, ReserveServerIds
from corfu.sequencer.state.membership import joining_replicas
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.state.server_ids import IDS_TAKEN, ReserveIds, reserved_ids

from .context import HandlerContext
from .features import FeatureHandler
from .requests import (
    LeaderRequests,
    RejectedError,
    RequestHandler,
)


class ServerIdHandler:
    """Handles `ReserveServerIds`."""

    def __init__(
        self, core: HandlerContext, leader: LeaderRequests, features: FeatureHandler
    ) -> None:
        self._core = core
        self._leader = leader
        self._features = features
        self.requests: dict[type[Message], RequestHandler] = {ReserveServerIds: self._on_reserve}

    def counts(self) -> dict[str, int]:
        """Return the `LAST_ID_COUNTERS`."""
        replica, unit = _last_used_ids(self._core.state)
        reserved = reserved_ids(self._core.directory)
        return {
            LAST_ID_COUNTERS["sequencer"]: max(replica, reserved.replica),
            LAST_ID_COUNTERS["storage"]: max(unit, reserved.unit),
        }

    async def _on_reserve(self, message: ReserveServerIds) -> Message:
        command = ReserveIds(message.request.client, message.replicas, message.units)
        if not 1 <= len(message.replicas) + len(message.units) <= RESERVED_IDS_MAX:
            raise RejectedError(f"a reservation has 1 to {RESERVED_IDS_MAX:,} ids")
        if not command.is_above(*_last_used_ids(self._core.state)):
            raise RejectedError(IDS_TAKEN)
        await self._leader.decide(command)
        return self._features.version(message.request)


def _last_used_ids(state: ReplicaState) -> tuple[int, int]:
    """Return the highest ids of the present and former replicas and units."""
    replicas = (*state.replicas, *state.removed, *joining_replicas(state))
    units = [each.id for each in (*state.active.units, *state.registered)]
    units += (*state.drained, *(each.unit for each in state.left))
    return max(each.id for each in replicas), max(units, default=0)
