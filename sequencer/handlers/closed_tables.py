"""The tables that groups may not read, because a forced drop waits for their members. No I/O."""

from __future__ import annotations

from collections.abc import Container

from corfu.messages import (
    ChangeGroupInputs,
    GroupHeartbeat,
    GroupId,
    GroupRefusal,
    GuardedInfo,
    OpenGroup,
)
from corfu.sequencer.state.groups import find_group
from corfu.sequencer.state.guarded_rows import guarded_by_id

from .context import HandlerContext
from .group_keys import GroupChange, Refusal

CLOSED_S = 15.0
"""How long a `ReleaseTable` closes a table. The drop follows within this time, or was abandoned."""


class ClosedTables:
    """Refuses the members of groups that read a closed table. A new leader learns it by retries."""

    def __init__(self, core: HandlerContext) -> None:
        self._core = core
        self._closed: dict[GuardedInfo, tuple[Container[GroupId], float]] = {}

    def close(self, table: GuardedInfo, groups: Container[GroupId], now: float) -> None:
        """For `CLOSED_S`, refuse a table's new readers, and the members of these groups."""
        self._closed[table] = groups, now + CLOSED_S

    def refusal(self, message: GroupChange, now: float) -> Refusal | None:
        """Return the refusal of a request that would let a group read a closed table."""
        for table, (groups, until) in tuple(self._closed.items()):
            if now >= until or guarded_by_id(self._core.directory, table.id) is None:
                del self._closed[table]
            elif self._reads(message, table, groups):
                text = (
                    f"group {message.name!r} reads the table {table.name}, which is being dropped"
                )
                return GroupRefusal.MALFORMED, text
        return None

    def _reads(self, message: GroupChange, table: GuardedInfo, groups: Container[GroupId]) -> bool:
        match message:
            case OpenGroup(streams=names):
                return table.name in names
            case ChangeGroupInputs(change=change):
                return table.name in change.streams
            case GroupHeartbeat():
                id_, streams = find_group(self._core.directory, message.name) or (None, ())
                return table.id in streams and id_ in groups
