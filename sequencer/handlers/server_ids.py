"""Reports and reserves the ids of servers, so that two operators never choose the same. No I/O."""

from __future__ import annotations

from corfu.messages import LAST_ID_COUNTERS, RESERVED_IDS_MAX, Message, ReserveServerIds
from corfu.sequencer.state.membership import joining_replicas
from corfu.sequencer.state.model import ApplyResult, ReplicaState
from corfu.sequencer.state.server_ids import IDS_TAKEN, ReserveIds, reserved_ids
from corfu.types import Address

from .context import Handler, HandlerContext
from .directory import DirectoryHandler


class ServerIdHandler:
    """Handles `ReserveServerIds`."""

    def __init__(self, core: HandlerContext, directory: DirectoryHandler) -> None:
        self._core = core
        self._directory = directory
        self.handlers: dict[type[Message], Handler] = {ReserveServerIds: self._on_reserve}

    def counts(self) -> dict[str, int]:
        """Return the `LAST_ID_COUNTERS`."""
        replica, unit = _last_used_ids(self._core.state)
        reserved = reserved_ids(self._core.directory)
        return {
            LAST_ID_COUNTERS["sequencer"]: max(replica, reserved.replica),
            LAST_ID_COUNTERS["storage"]: max(unit, reserved.unit),
        }

    def _on_reserve(self, message: ReserveServerIds, sender: Address, now: float) -> None:
        handler = self._directory
        command = ReserveIds(message.request.client, message.replicas, message.units)

        def done(outcome: ApplyResult | None) -> None:
            if outcome is None:
                handler.ask_to_retry(message, sender)
            elif outcome.accepted:
                handler.features.send_version(message, sender, now)
            else:
                handler.refuse(message, sender, outcome.reason)

        if not handler.admits(message, sender):
            return
        if not 1 <= len(message.replicas) + len(message.units) <= RESERVED_IDS_MAX:
            handler.refuse(message, sender, f"a reservation has 1 to {RESERVED_IDS_MAX:,} ids")
        elif not command.is_above(*_last_used_ids(self._core.state)):
            handler.refuse(message, sender, IDS_TAKEN)
        else:
            handler.propose(command, done, now)


def _last_used_ids(state: ReplicaState) -> tuple[int, int]:
    """Return the highest ids of the present and former replicas and units."""
    replicas = (*state.replicas, *state.removed, *joining_replicas(state))
    units = [each.id for each in (*state.active.units, *state.registered)]
    units += (*state.drained, *(each.unit for each in state.left))
    return max(each.id for each in replicas), max(units, default=0)
