"""Implementation of `corfu read --group`: print records as a member of a consumer group.

A batch is marked as done only after it has been written to the output. If the write fails or the
command is interrupted, the group delivers the batch again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import corfu
from corfu.admin.group_client import GroupClient
from corfu.client.log_client import LogClient
from corfu.messages import GroupSummary
from corfu.places import Edge, OnLost, Place
from corfu.text.commands import command_text
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.types import Offset

BATCH_RECORDS = 4096
"""Most records per write."""

_POLL_S_MIN, _POLL_S_MAX = 0.05, 1.0
"""The growing interval at which the leader is asked whether the group has reached the tail."""

TAKEOVER_S = 15.0
"""Time allowed for taking over the slots of a crashed member, whose session lasts 10 s."""

Write = Callable[[Sequence[corfu.StreamRecord]], Awaitable[None]]
"""Prints records, and returns when they have been written."""


@dataclass(frozen=True, slots=True)
class GroupRead:
    """The options of `corfu read --group`. `start` applies only if the group is new."""

    group: str
    streams: tuple[str, ...]
    start: Place | Edge
    count: int | None
    follow: bool
    on_lost: OnLost


async def find_group(log: LogClient, name: str) -> GroupSummary | None:
    """Return a group's summary, or None if it does not exist."""
    return next((each for each in await GroupClient(log).all() if each.name == name), None)


class GroupReader:
    """Prints a group's records up to a count or, unless it follows, up to the tail at its start."""

    def __init__(self, log: LogClient, options: GroupRead, write: Write) -> None:
        self._log = log
        self._options = options
        self._write = write
        self._is_writing = False
        self._written = 0

    async def run(self) -> None:
        """Join the group, print its records and leave it.

        Raises:
            OSError: The output failed. The batch that was being written is not committed.
            CommandError: The group stopped making progress before it reached the tail.
        """
        options, tail = self._options, await self._log.tail()
        member = self._log.group(
            options.group, streams=options.streams, start=options.start, on_lost=options.on_lost
        )
        async with member:
            if options.follow:
                await self._print(member)
                return
            waiting = asyncio.create_task(self._wait_until_committed(tail))
            waiting.add_done_callback(lambda _: member.stop())
            try:
                await self._print(member)
            finally:
                waiting.cancel()
                (ended,) = await asyncio.gather(waiting, return_exceptions=True)
            if isinstance(ended, Exception):
                raise ended

    async def _print(self, member: corfu.Member) -> None:
        # A batch is committed as a whole, so it must not hold more records than are left to print.
        while size := self._batch_size():
            async for batch in member.batches(size=size, wait=0):
                self._is_writing = True
                await self._write(batch)
                self._is_writing = False
                self._written += len(batch)
                if self._batch_size() < size:
                    member.done()
                    break
            else:
                return

    def _batch_size(self) -> int:
        count = self._options.count
        return BATCH_RECORDS if count is None else min(BATCH_RECORDS, count - self._written)

    async def _wait_until_committed(self, tail: Offset) -> None:
        """Wait until the group's members have together committed everything below `tail`."""
        name, now = self._options.group, self._log.endpoint.now
        patience_s = self._log.settings.timeout_s + TAKEOVER_S
        client, progress, progress_at = GroupClient(self._log), None, now()
        pause_s = _POLL_S_MIN
        while (cursor := (await client.one(name)).summary.cursor).offset < tail:
            if self._is_writing or (cursor, self._written) != progress:
                progress, progress_at = (cursor, self._written), now()
            elif now() - progress_at > patience_s:
                raise CommandError(
                    f"group {name} has stayed at {cursor} for {patience_s:.0f} s, before the tail "
                    f"{tail}: see {command_text('corfu group show', name)}, and corfu status",
                    Status.UNAVAILABLE,
                )
            await asyncio.sleep(pause_s)
            pause_s = min(1.1 * pause_s, _POLL_S_MAX)
