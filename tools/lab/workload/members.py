"""Consumer group workload: members that record each delivery, and a group admin client.

The simulator runs them in virtual time. The nemesis runs them against real processes.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from corfu.client.log_client import LogClient
from corfu.errors import AccessError, UnavailableError
from corfu.member import Member
from corfu.messages import (
    GROUP_SLOTS,
    GetGroup,
    GroupDone,
    GroupIs,
    KeyHash,
    Message,
    OpenGroup,
    RangeCursor,
    ResetGroup,
    Shape,
)
from corfu.streams import StreamRecord
from corfu.tools.lab.history.operations import Cursors, Handling, Join, Place, Reset
from corfu.types import Offset, Position

from .recorder import Recorder
from .records import STREAMS, create_streams, name_of

GROUPS = {"first": ("busy", "quiet"), "second": ("quiet", "steady")}
"""The streams of each group."""

_REQUEST_TIMEOUT_S = 5.0
_POLL_S = 0.2
_FAILING_SHARE = 0.02
_TRIES = 100
_BATCH_SHARE = 0.3
"""The share of members that consume batches."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberOptions:
    """Time that members take to process a record."""

    handle_s: float = 0.005
    """Mean processing time of a record that is not slow."""

    slow_share: float = 0.005
    slow_s_max: float = 1.5


class _InjectedError(Exception):
    """Failure injected at random into a record handler."""


def place_of(position: Position) -> Place:
    """Convert a position to the pair used in histories."""
    return position.offset, position.index


class MemberWorkload:
    """Runs one group member, with a loop or a handler, for single records or batches."""

    def __init__(
        self,
        name: str,
        group: str,
        open_log: Callable[[], Awaitable[LogClient]],
        recorder: Recorder,
        options: MemberOptions,
        seed: int,
        on_delivery: Callable[[StreamRecord], None] = lambda _: None,
    ) -> None:
        """Prepare a member of one of `GROUPS`. `on_delivery` is called with each record."""
        self._name = name
        self._group = group
        self._open_log = open_log
        self._recorder = recorder
        self._options = options
        self._on_delivery = on_delivery
        self._rng = random.Random(f"member-{seed}-{name}")  # noqa: S311
        self._member: Member | None = None
        self._stopping = False
        self._stamp = recorder.now()

    async def run(self) -> None:
        """Handle records until `end` is called."""
        while not self._stopping:
            # The cluster was unavailable on joining or on leaving. The latter is like a crash.
            with suppress(UnavailableError):
                async with await self._open_log() as log:
                    # A member with a reader key relies on other clients to create the streams.
                    with suppress(AccessError):
                        await create_streams(log)
                    await self._consume(log)

    def end(self) -> None:
        """Stop gracefully after the records in progress."""
        self._stopping = True
        if self._member is not None:
            self._member.stop()

    async def _consume(self, log: LogClient) -> None:
        rng, streams, invoked = self._rng, GROUPS[self._group], self._now()
        async with log.group(
            self._group,
            streams=rng.sample(streams, len(streams)),
            on_slots=rng.choice((None, None, self._on_slots)),
            on_lost="skip",
            on_trimmed="skip",
            name=self._name,
        ) as member:
            self._recorder.save(Join(invoked, self._now(), self._name, self._group, streams))
            self._member = member
            if self._stopping:
                return
            if rng.random() < _BATCH_SHARE:
                await self._consume_batches(member)
            elif parallel := rng.choice((0, 0, 1, 4, 16)):
                await member.run(self._handle, parallel=parallel, tries=_TRIES, dead=False)
            while not self._stopping:
                with suppress(_InjectedError):
                    async for record in member:
                        await self._handle(record)

    async def _consume_batches(self, member: Member) -> None:
        rng = self._rng
        size, wait = rng.choice((2, 8, 100)), rng.choice((0, 0.02, 0.3))
        if rng.random() < 0.5:
            await member.run_batches(
                self._handle_batch, size=size, wait=wait, tries=_TRIES, dead=False
            )
        while not self._stopping:
            with suppress(_InjectedError):
                async for batch in member.batches(size=size, wait=wait):
                    await self._handle_batch(batch)

    async def _on_slots(self, _gained: frozenset[int], _lost: frozenset[int]) -> None:
        await asyncio.sleep(self._rng.expovariate(1 / self._options.handle_s))

    async def _handle(self, record: StreamRecord) -> None:
        await self._handle_batch([record])

    async def _handle_batch(self, batch: Sequence[StreamRecord]) -> None:
        """Process all records or none, as a bulk insert in a transaction would."""
        rng, options = self._rng, self._options
        asked, invoked, done = self._stamp, self._now(), False
        for record in batch:
            self._on_delivery(record)
        try:
            if rng.random() < options.slow_share:
                await asyncio.sleep(rng.uniform(0, options.slow_s_max))
            elif rng.random() < 0.8:
                await asyncio.sleep(rng.expovariate(1 / options.handle_s))
            if rng.random() < _FAILING_SHARE:
                raise _InjectedError
            done = True
        finally:
            completed, slots = self._now(), set[int]()
            for record in batch:
                assert record.fence is not None
                # In the history, a record begins only when the previous one of its slot is done.
                is_first = record.slot not in slots
                slots.add(record.slot)
                if is_first or done:
                    began = invoked if is_first else completed
                    what = place_of(record.position), name_of(record), record.slot, record.fence
                    self._recorder.save(
                        Handling(began, completed, self._name, self._group, *what, asked, done)
                    )

    def _now(self) -> float:
        self._stamp = self._recorder.now()
        return self._stamp


class GroupAdminClient:
    """Inspects and resets groups as an operator would, and records these operations.

    Its methods raise UnavailableError if the cluster does not answer.
    """

    NAME = "overseer"

    def __init__(self, log: LogClient, recorder: Recorder) -> None:
        self._log = log
        self._recorder = recorder
        self._revision = 0

    async def enable_gateways(self) -> None:
        """Prepare the directory as a first gateway would, which makes groups map by key."""
        await self._log.directory.open_gateways(self._log.endpoint.now() + _REQUEST_TIMEOUT_S)

    async def repartition(self, rng: random.Random) -> None:
        """Give each stream another partition count and key hash, which writers adopt later."""
        self._revision += 1
        shapes = {
            name: Shape(rng.randint(1, 8), rng.choice(list(KeyHash)), False, self._revision)
            for name in STREAMS
        }
        deadline = self._log.endpoint.now() + _REQUEST_TIMEOUT_S
        await self._log.directory.shape_streams(shapes, deadline)

    async def describe(self, group: str) -> GroupIs | None:
        """Fetch and record a group's state. Return None if the group does not exist yet."""
        invoked = self._recorder.now()
        state = await self._ask(GetGroup(self._log.endpoint.new_request(), group))
        if not isinstance(state, GroupIs):
            return None
        runs = tuple(
            (each.slots.first, each.slots.fence, place_of(each.slots.cursor))
            for each in state.ranges
        )
        self._recorder.save(Cursors(invoked, self._recorder.now(), self.NAME, group, runs))
        return state

    async def caught_up(self, group: str) -> GroupIs:
        """Wait until all cursors of a group reach the current tail, retrying through outages."""
        tail: Offset | None = None
        while True:
            with suppress(UnavailableError):
                tail = await self._log.tail(timeout=_REQUEST_TIMEOUT_S) if tail is None else tail
                state = await self.describe(group)
                if state is not None and state.summary.cursor.offset >= tail:
                    return state
            await asyncio.sleep(_POLL_S)

    async def reset(self, group: str, rng: random.Random) -> None:
        """Rewind a group. Sometimes move it to the tail, or skip a record in progress instead."""
        if (state := await self.describe(group)) is None:
            return
        in_progress = [record for member in state.members for record in member.in_progress]
        slot, to = (
            None,
            Position(Offset(max(0, state.summary.cursor.offset - rng.randrange(30))), 0),
        )
        if in_progress and rng.random() < 0.3:
            slot, (offset, index), _ = max(in_progress, key=lambda record: record.for_ms)
            to = Position(offset, index + 1)
        elif rng.random() < 0.15:
            to = Position(await self._log.tail(timeout=_REQUEST_TIMEOUT_S), 0)
        slots = (0, GROUP_SLOTS) if slot is None else (slot, slot + 1)
        message = ResetGroup(
            self._log.endpoint.new_request(),
            group,
            state.summary.group,
            RangeCursor(*slots, state.fence, to),
            forward_only=slot is not None,
            nonce=rng.getrandbits(63) + 1,
        )
        invoked, completed = self._recorder.now(), None
        try:
            if isinstance(await self._ask(message), GroupDone):
                completed = self._recorder.now()
        finally:
            self._recorder.save(
                Reset(invoked, completed, self.NAME, group, state.fence, place_of(to), slot)
            )

    async def join_with_other_streams(self, group: str, rng: random.Random) -> None:
        """Open a group with too few or too many streams, as a member that cannot change them."""
        if await self.describe(group) is None:
            return
        streams, invoked = rng.choice((GROUPS[group][:1], STREAMS)), self._recorder.now()
        message = OpenGroup(self._log.endpoint.new_request(), group, streams, None)
        if isinstance(await self._ask(message), GroupDone):
            self._recorder.save(Join(invoked, self._recorder.now(), self.NAME, group, streams))

    async def _ask(self, message: Message) -> Message:
        deadline = self._log.endpoint.now() + _REQUEST_TIMEOUT_S
        return await self._log.directory.ask(message, deadline, "oversee a group")
