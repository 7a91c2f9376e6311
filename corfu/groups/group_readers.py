"""The tasks that read a group member's slots from the log into its assignment."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection
from contextlib import aclosing
from typing import Protocol

from corfu.api.backend import ScanRules
from corfu.errors import TrimmedError
from corfu.groups.assignment import Assignment
from corfu.groups.reader_state import ReaderState, ReadPlan
from corfu.messages import SlotMapping
from corfu.places import OnLost
from corfu.runtime.event_loop import ThreadSafeEvent, cancel_and_wait
from corfu.runtime.loggers import LOG
from corfu.stream_records import StreamBatch
from corfu.text.commands import command_text
from corfu.types import Position


class ReadSlots(Protocol):
    """A function that follows some hash slots of a group's streams."""

    def __call__(
        self, start: Position, *, slots: Collection[int], mapping: SlotMapping, rules: ScanRules
    ) -> AsyncGenerator[StreamBatch, None]:
        """Yield the records from `start` on."""


class GroupReaders:
    """The front reader and the catch-up reader of one member."""

    def __init__(
        self, group: str, assignment: Assignment, read: ReadSlots, on_trimmed: OnLost
    ) -> None:
        self._group = group
        self._assignment = assignment
        self._read = read
        self._on_trimmed = on_trimmed

    async def run(self) -> None:
        """Keep one reader task running for each read that the assignment needs."""
        assignment, changed = self._assignment, ThreadSafeEvent()
        assignment.wake_readers = changed.notify
        readers: dict[ReaderState, tuple[ReadPlan, asyncio.Task[None]]] = {}
        try:
            while True:
                for feed in (assignment.front, assignment.catch_up):
                    if feed in readers and readers[feed][0] is not feed.reading:
                        readers[feed][1].cancel()
                        await asyncio.wait((readers[feed][1],))
                        del readers[feed]
                    if feed not in readers and (reading := feed.reading) is not None:
                        readers[feed] = reading, asyncio.create_task(self._feed(feed, reading))
                await changed.wait_and_clear()
        finally:
            await cancel_and_wait(*(task for _, task in readers.values()))

    async def _feed(self, feed: ReaderState, reading: ReadPlan) -> None:
        group, woken = self._group, ThreadSafeEvent()
        feed.wake = woken.notify
        rules = ScanRules(group=group)
        while True:
            try:
                await self._follow(feed, reading, woken, rules)
            except TrimmedError as error:
                if await self._passes_trimmed(feed, reading, woken):
                    continue
                if self._on_trimmed == "skip":
                    LOG.warning("group %s skips records that were trimmed unread: %s", group, error)
                    # Rule `skip-by-stream`: other streams may keep records below this one's start.
                    rules = ScanRules(accepts_starts=error.stream is not None, group=group)
                    if error.stream is None:
                        self._assignment.put(feed, reading, (), Position(error.trim_mark, 0))
                    continue
                remedy = (
                    'pass on_trimmed="skip" or, unless the group uses `process`, run '
                    f"`{command_text('corfu group reset', group, options='--to beginning')}`"
                )
                error.args = (f"group {group} has fallen behind: {error}; to continue, {remedy}",)
                self._assignment.fail(feed, reading, error)
            except Exception as error:  # noqa: BLE001 - raised where records are asked for
                self._assignment.fail(feed, reading, error)
            return

    async def _follow(
        self, feed: ReaderState, reading: ReadPlan, woken: ThreadSafeEvent, rules: ScanRules
    ) -> None:
        """Read until the plan is replaced, or the reader has reached the group's barrier."""
        mapping, barrier = reading.mapping
        batches = self._read(feed.received, slots=reading.slots, mapping=mapping, rules=rules)
        async with aclosing(batches):
            while feed.reading is reading and (barrier is None or feed.received < barrier):
                while feed.is_full:
                    await woken.wait_and_clear()
                self._assignment.put(feed, reading, *await anext(batches))

    async def _passes_trimmed(
        self, feed: ReaderState, reading: ReadPlan, woken: ThreadSafeEvent
    ) -> bool:
        """Advance a reader over trimmed offsets if the leader knows that they had no record for it.

        The leader finds that out before it trims, so the reply to a new heartbeat has it.
        """
        assignment, reached = self._assignment, feed.received
        number = assignment.request_reply()
        while not assignment.is_answered(number):
            await woken.wait_and_clear()
        resumed = assignment.next_possible(reached)
        assignment.put(feed, reading, (), resumed)
        return resumed > reached
