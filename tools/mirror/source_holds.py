"""The groups with which a mirror keeps its source from deleting finished records too early."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from corfu.client.log_client import LogClient
from corfu.errors import AccessError, UnavailableError, UsageError
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.messages import MIRROR_GROUP_SUFFIX, StreamState
from corfu.queues.membership import QueueMembership
from corfu.types import Position

from .state import MirrorState

_ADVANCE_S = 10.0


class SourceHolds:
    """One group for each stream that deletes finished records. It follows the stored cursor.

    The leader advances a group without members over the records of other streams.
    """

    def __init__(self, source: LogClient, owner: str, warn: Callable[[str], None]) -> None:
        """`owner` distinguishes the source's mirrors."""
        self._source = source
        self._owner = owner
        self._warn = warn
        self._due: dict[str, float] = {}
        self._problems: dict[str, str] = {}

    async def update(self, streams: Mapping[str, StreamState], stored: MirrorState) -> None:
        """Create or advance the groups. A refusal causes a warning, and the copying continues."""
        now = self._source.endpoint.now()
        for name, state in streams.items():
            if state.policy.deletes_finished and now >= self._due.get(name, now):
                self._due[name] = now + _ADVANCE_S
                group = f"{self._owner}.{state.stream}{MIRROR_GROUP_SUFFIX}"
                try:
                    await self._advance(group, name, stored)
                except (AccessError, UsageError) as error:
                    if self._problems.get(name) != str(error):
                        self._warn(f"the source may delete uncopied records of {name}: {error}")
                    self._problems[name] = str(error)

    async def _advance(self, group: str, stream: str, stored: MirrorState) -> None:
        log = self._source
        found = await log.internals.backend.group_cursors(group, request_deadline(log))
        if found is not None and all(at >= stored.listed_until for _, at in found.cursors):
            return
        connection = log.member_connection("mirror")
        start = max(stored.cursor, Position(log.internals.backend.known.trim_mark, 0))
        await connection.open_group(group, (stream,), start, request_deadline(log))
        member = QueueMembership(connection.now, connection.lock)

        def report_and_leave() -> None:
            member.on_reply = lambda: None
            member.report(member.assigned, stored.cursor)
            member.leave()

        member.on_reply = report_and_leave
        try:
            async with asyncio.timeout(log.internals.timeout_s):
                await connection.send_heartbeats(member, lambda: None)
        except TimeoutError:
            raise UnavailableError(f"group {group}: the source's leader did not answer") from None
