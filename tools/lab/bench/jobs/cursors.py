"""Job in which consumer group members commit cursors to the leader at a fixed rate."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from itertools import count, pairwise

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
from corfu.tools.cli.failure import CommandError
from corfu.tools.cli.group_client import GroupClient, expected
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.types import Offset, Position

from .base import Assignment, LogJob

CURSORS_STREAM = "bench.cursors"


class _Member:
    """Sole member of its own consumer group. It reads nothing but advances all its cursors."""

    def __init__(self, groups: GroupClient, runs: int) -> None:
        self._groups = groups
        self._request = groups.log.endpoint.new_request
        self._name = f"bench.{secrets.token_hex(6)}"
        self._slots = list(pairwise(GROUP_SLOTS * each // runs for each in range(runs + 1)))
        self._numbers = count(1)

    async def join(self) -> None:
        message = OpenGroup(self._request(), self._name, (CURSORS_STREAM,), Position(Offset(0), 0))
        self._group = expected(await self._groups.ask(message, "open a group"), GroupDone).group
        while not (runs := (await self._say(next(self._numbers))).ranges):
            pass
        (self._whole,) = runs

    async def state_cursors(self) -> None:
        number, fence = next(self._numbers), self._whole.fence
        # Give adjacent ranges different cursors, or the leader would merge them.
        runs = (
            RangeCursor(*ends, fence, Position(Offset(number), ends[0])) for ends in self._slots
        )
        await self._say(number, cursors=tuple(runs))

    async def leave(self) -> None:
        await self._say(next(self._numbers), released=(self._whole,))
        message = RemoveGroup(self._request(), self._name, self._group)
        expected(await self._groups.ask(message, "remove a group"), GroupDone)

    async def _say(
        self,
        number: int,
        cursors: tuple[RangeCursor, ...] = (),
        released: tuple[RangeCursor, ...] = (),
    ) -> GroupHeartbeatReply:
        word = GroupHeartbeat(
            self._request(), self._name, self._group, MemberId(1), number, "corfu bench",
            cursors, released, (), leaving=bool(released),
        )  # fmt: skip
        return expected(await self._groups.ask(word, "state cursors"), GroupHeartbeatReply)


class StatingCursors(LogJob):
    """Runs `sessions` members that each commit `batch` cursors in one heartbeat per second.

    The members' heartbeats are evenly staggered.
    """

    def __init__(self, assignment: Assignment) -> None:
        super().__init__(assignment)
        self._members: list[_Member] = []

    async def open(self) -> None:
        """Connect, create the stream, and create and join one group per member."""
        await super().open()
        await self.log.stream(CURSORS_STREAM).create()
        for _ in range(self._assignment.sessions):
            member = _Member(GroupClient(self.log), self._assignment.batch)
            await member.join()
            self._members.append(member)

    def meter(self) -> Meter:
        """Return a meter that counts each cursor of a heartbeat as a record."""
        return Meter(records=self._assignment.batch)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Send each member's heartbeats until `stop` is set."""

        async def speak(member: _Member, due: float) -> None:
            while True:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(stop.wait(), due - time.monotonic())
                if stop.is_set():
                    return
                due, begun = due + 1, time.monotonic_ns()
                try:
                    await member.state_cursors()
                    meter.samples.append(time.monotonic_ns() - begun)
                except (CorfuError, CommandError) as error:
                    meter.error(error)

        now, apart_s = time.monotonic(), 1 / len(self._members)
        await asyncio.gather(
            *(speak(one, now + n * apart_s) for n, one in enumerate(self._members))
        )

    async def close(self) -> None:
        """Leave and remove the groups, then disconnect."""
        try:
            for member in self._members:
                await member.leave()
        finally:
            await super().close()
