"""Job in which consumer group members commit cursors to the leader at a fixed rate."""

from __future__ import annotations

import asyncio
import secrets
import time
from itertools import count, pairwise

from corfu.admin.group_client import GroupClient, expected
from corfu.errors import CorfuError
from corfu.messages import (
    GROUP_SLOTS,
    GroupDone,
    GroupHeartbeat,
    GroupHeartbeatReply,
    MemberId,
    OpenGroup,
    RangeCursor,
    RemoveGroup,
)
from corfu.messages.overloads import first_heartbeat_number
from corfu.runtime.event_loop import wait_until_set
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.types import Offset, Position

from .base import JobSpec, LogJob

CURSORS_STREAM = "bench.cursors"


class _Member:
    """Sole member of its own consumer group. It reads nothing but advances all its cursors."""

    def __init__(self, groups: GroupClient, ranges: int) -> None:
        self._groups = groups
        self._request = groups.log.endpoint.new_request
        self._name = f"bench.{secrets.token_hex(6)}"
        self._slots = list(pairwise(GROUP_SLOTS * each // ranges for each in range(ranges + 1)))
        self._numbers = count(1)

    async def join(self) -> None:
        message = OpenGroup(self._request(), self._name, (CURSORS_STREAM,), Position(Offset(0), 0))
        self._group = expected(await self._groups.ask(message, "open a group"), GroupDone).group
        while not (ranges := (await self._send_heartbeat(next(self._numbers))).ranges):
            pass
        (self._assigned,) = ranges

    async def commit_cursors(self) -> None:
        number, fence = next(self._numbers), self._assigned.fence
        # Give adjacent ranges different cursors, or the leader would merge them.
        ranges = (
            RangeCursor(*ends, fence, Position(Offset(number), ends[0])) for ends in self._slots
        )
        await self._send_heartbeat(number, cursors=tuple(ranges))

    async def leave(self) -> None:
        await self._send_heartbeat(next(self._numbers), released=(self._assigned,))
        message = RemoveGroup(self._request(), self._name, self._group)
        expected(await self._groups.ask(message, "remove a group"), GroupDone)

    async def _send_heartbeat(
        self,
        number: int,
        cursors: tuple[RangeCursor, ...] = (),
        released: tuple[RangeCursor, ...] = (),
    ) -> GroupHeartbeatReply:
        number += first_heartbeat_number(0)
        heartbeat = GroupHeartbeat(
            self._request(), self._name, self._group, MemberId(1), number, "corfu bench",
            cursors, released, (), leaving=bool(released),
        )  # fmt: skip
        return expected(await self._groups.ask(heartbeat, "commit cursors"), GroupHeartbeatReply)


class CursorJob(LogJob):
    """Runs `sessions` members that each commit `batch` cursors in one heartbeat per second.

    The members' heartbeats are evenly staggered.
    """

    def __init__(self, spec: JobSpec) -> None:
        super().__init__(spec)
        self._members: list[_Member] = []

    async def open(self) -> None:
        """Connect, create the stream, and create and join one group per member."""
        await super().open()
        await self.log.stream(CURSORS_STREAM).create()
        for _ in range(self._spec.sessions):
            member = _Member(GroupClient(self.log), self._spec.batch)
            await member.join()
            self._members.append(member)

    def meter(self) -> Meter:
        """Return a meter that counts each cursor of a heartbeat as a record."""
        return Meter(records=self._spec.batch)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Send each member's heartbeats until `stop` is set."""

        async def send_heartbeats(member: _Member, due: float) -> None:
            while True:
                await wait_until_set(stop, due - time.monotonic())
                if stop.is_set():
                    return
                due, started = due + 1, time.monotonic_ns()
                try:
                    await member.commit_cursors()
                    meter.samples.append(time.monotonic_ns() - started)
                except (CorfuError, CommandError) as error:
                    meter.error(error)

        now, stagger_s = time.monotonic(), 1 / len(self._members)
        await asyncio.gather(
            *(send_heartbeats(one, now + n * stagger_s) for n, one in enumerate(self._members))
        )

    async def close(self) -> None:
        """Leave and remove the groups, then disconnect."""
        try:
            for member in self._members:
                await member.leave()
        finally:
            await super().close()
