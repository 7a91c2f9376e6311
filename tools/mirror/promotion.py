"""Promotion: ends a mirror, and creates its groups in the target. It needs no source."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from corfu.backend import KEPT
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError
from corfu.messages import (
    DONE_PREFIX,
    GROUP_SLOTS,
    MIRROR_REGISTRY,
    QUEUE_GROUP_SUFFIX,
    GetGroup,
    GetGroupMapping,
    GroupDone,
    GroupIs,
    GroupMapping,
    GroupMappingIs,
    GroupRefusal,
    GroupRefused,
    Message,
    OpenGroup,
    RangeCursor,
    ResetGroup,
    SlotMapping,
)
from corfu.places import EARLIEST
from corfu.processing import decode_done_row, done_row
from corfu.tables import Table
from corfu.transactions import Transaction
from corfu.types import Offset, Position

from .state import (
    GROUP_PREFIX,
    STATE_KEY,
    CommitPositions,
    MirroredGroup,
    MirrorState,
    decode_groups,
    decode_state,
    done_prefix,
    internal_table,
    may_lack_rows,
    positions_stream,
    state_table,
)

_MAPPING_POLL_S, _MAPPING_WAIT_S = 0.05, 5.0

_LOSS = "it may repeat records or lack outputs, because this cluster has trimmed or lost offsets"


class PromotedGroup(NamedTuple):
    """The outcome for one group. `problem` says why it is missing, or may repeat records."""

    name: str
    is_created: bool
    problem: str = ""


class Promotion:
    """Promotes one mirror. It can be repeated after any failure."""

    def __init__(self, log: LogClient, name: str) -> None:
        self._log = log
        self._name = name
        self._table = state_table(log, name)

    async def run(self) -> tuple[MirrorState, list[PromotedGroup]]:
        """Fence the mirror, and translate its groups. Raises UsageError if it does not exist."""
        log = self._log
        has_loss = await may_lack_rows(log, self._table)
        if await self._table.get(STATE_KEY) is None and not has_loss:
            raise UsageError(f"there is no mirror {self._name}: see corfu mirror show")
        state: MirrorState = await log.transact(self._fence)
        rows = await self._table.items()
        groups, results = decode_groups(rows), []
        for name in state.spec.groups:
            own = state.spec.prefix + name
            if (group := groups.get(name)) is None:
                results.append(PromotedGroup(own, False, "its cursors were never copied"))
                continue
            prefix = done_prefix(group.id)
            done = [decode_done_row(k[len(prefix) :], v) for k, v in rows if k.startswith(prefix)]
            result = await self._translate(state, own, group, dict(done))
            results.append(result._replace(problem=result.problem or _LOSS * has_loss))
            if result.is_created and not group.is_translated:
                row = msgpack.encode(replace(group, is_translated=True))
                await self._table.put(GROUP_PREFIX + name.encode(), row)
        return state, results

    async def _fence(self, tx: Transaction) -> MirrorState:
        state = decode_state(await tx.get(self._table, STATE_KEY, b""))
        if state.promoted_at is None:
            # The read fails the commit if the mirror copies anything from this offset on.
            state = replace(state, promoted_at=self._log.internals.tables.offset)
            tx.put(self._table, STATE_KEY, msgpack.encode(state))
            for name in state.spec.streams:
                tx.delete(internal_table(self._log, MIRROR_REGISTRY), state.spec.prefix + name)
        return state

    async def _translate(
        self, state: MirrorState, name: str, group: MirroredGroup, done: dict[int, Position]
    ) -> PromotedGroup:
        """Rule `translate-exactly`."""
        log, cursors, problem = self._log, group.cursors, ""
        streams = tuple(state.spec.prefix + each for each in group.streams)
        await log.directory.stream_ids(streams, log.internals.deadline(None), create=False)
        # A slot is done below the position after its last processed record.
        ends = {slot: Position(last.offset, last.index + 1) for slot, last in done.items()}
        lowest = min(cursor for *_, cursor in cursors)
        wanted = [cursor for *_, cursor in cursors] + [e for e in ends.values() if e > lowest]
        found = {} if group.is_translated else await self._find(wanted, state)
        if found is None:
            return PromotedGroup(name, False, "it is too far behind: its positions were deleted")
        # A job's slot is a hash of its position, which differs here. A queue has no done rows.
        is_queue = name.endswith(QUEUE_GROUP_SUFFIX) and not done
        has_same_slots = group.has_same_slots and not is_queue
        if has_same_slots and any(each in log.directory.shapes for each in streams):
            if not group.is_translated:
                await self._switch_to_key_mapping(name, streams, found[lowest])
            has_same_slots = await self._has_key_mapping(name)
        if not has_same_slots:
            cursors, done = ((0, GROUP_SLOTS, lowest),), {}
            problem = "it may repeat records, because they have other slots here"
        elif state.is_in_history:
            # Also without done rows: compaction may have removed all that were due.
            problem = "it may repeat records, because the mirror was reading the source's archive"
        if group.is_translated:
            return PromotedGroup(name, True, problem)
        group_id = await self._create(name, streams, [(*r[:2], found[r[2]]) for r in cursors])
        if done:
            table = internal_table(log, f"{DONE_PREFIX}{group_id}")
            rows = [done_row(slot, _before(found[e])) for slot, e in ends.items() if e > lowest]
            await table.create()
            await log.transact(_raise_done_rows, table, rows)
        return PromotedGroup(name, True, problem)

    async def _has_key_mapping(self, name: str) -> bool:
        log = self._log
        message = GetGroupMapping(log.endpoint.new_request(), name)
        reply = await log.directory.ask(message, log.internals.deadline(None), f"find group {name}")
        return isinstance(reply, GroupMappingIs) and reply.mapping == GroupMapping(SlotMapping.KEY)

    async def _switch_to_key_mapping(
        self, name: str, streams: tuple[str, ...], start: Position
    ) -> None:
        """Create a group of topics, and try to give it the slots that it had in the source.

        The leader switches a group's mapping once it has a member, and while its cursors are equal.
        This member takes no records.
        """
        endpoint = self._log.endpoint
        await self._ask(OpenGroup(endpoint.new_request(), name, streams, start), name)
        if await self._has_key_mapping(name):
            return
        async with self._log.group(name, streams=streams, name="promotion"):
            until = endpoint.now() + _MAPPING_WAIT_S
            while endpoint.now() < until and not await self._has_key_mapping(name):
                await endpoint.sleep(_MAPPING_POLL_S)

    async def _commits(
        self, start: Offset, end: Offset
    ) -> AsyncGenerator[tuple[Position, CommitPositions], None]:
        name, log = positions_stream(self._name), self._log
        stream = await log.internals.backend.find_guarded(name, self._log.internals.deadline(None))
        assert stream is not None
        wanted = {stream.id: name}
        batches = log.internals.scanner.select_streams(
            wanted, start, end, EARLIEST, on_lost="skip", rules=KEPT
        )
        async with aclosing(batches):
            async for batch in batches:
                for record in batch.records:
                    yield record.position, msgpack.decode(record.data or b"", type=CommitPositions)

    async def _find(
        self, wanted: Iterable[Position], state: MirrorState
    ) -> dict[Position, Position] | None:
        """Map source positions to the first copy at or after each; None if that is unknown."""
        left, end = sorted(set(wanted), reverse=True), state.promoted_at
        assert end is not None
        low, high = (
            (await self._log.internals.backend.edges(self._log.internals.deadline(None))).trim_mark,
            end,
        )
        while high - low > 1:
            middle = Offset((low + high) // 2)
            async with aclosing(self._commits(middle, high)) as commits:
                first = await anext(commits, None)
            is_before = first is not None and first[1].start <= left[-1]
            low, high = (first[0].offset, high) if first and is_before else (low, middle)
        found, is_first = {}, True
        async with aclosing(self._commits(low, end)) as commits:
            async for position, commit in commits:
                if is_first and commit.start > left[-1]:
                    return None
                is_first = False
                for source, target in commit.pairs(position):
                    while left and left[-1] <= source:
                        found[left.pop()] = target
                if not left:
                    break
        if is_first and left[-1] < state.listed_until:
            return None
        return found | dict.fromkeys(left, Position(end, 0))

    async def _create(
        self, name: str, streams: tuple[str, ...], cursors: list[tuple[int, int, Position]]
    ) -> int:
        """Create a group, or move the cursors of an existing one forwards. Return its id."""
        request = self._log.endpoint.new_request
        start = min(cursor for *_, cursor in cursors)
        opened = await self._ask(OpenGroup(request(), name, streams, start), name)
        assert isinstance(opened, GroupDone)
        for first, end, cursor in cursors:
            # The reset is refused if another promotion or a member has raised the fence meanwhile.
            while True:
                group = await self._ask(GetGroup(request(), name), name)
                assert isinstance(group, GroupIs)
                own = (r.slots for r in group.ranges if r.slots.first < end and first < r.slots.end)
                if all(slots.cursor >= cursor for slots in own):
                    break
                to, nonce = RangeCursor(first, end, group.fence, cursor), group.fence + 1
                await self._ask(ResetGroup(request(), name, opened.group, to, False, nonce), name)
        return opened.group

    async def _ask(self, message: Message, name: str) -> Message:
        """Return the leader's reply. Any refusal but OLD_FENCE raises UsageError."""
        reply = await self._log.directory.ask(
            message, self._log.internals.deadline(None), f"create group {name}"
        )
        if isinstance(reply, GroupRefused):
            if reply.reason is GroupRefusal.OLD_FENCE:
                return reply
            raise UsageError(f"group {name} cannot be set up: {reply.detail}")
        if not isinstance(reply, GroupDone | GroupIs):
            raise UnavailableError(f"group {name}: the leader answered {type(reply).__name__}")
        return reply


async def _raise_done_rows(tx: Transaction, done: Table, rows: list[tuple[bytes, bytes]]) -> None:
    """Never lower a row: another promotion may have ended, and members may have started since."""
    for key, value in rows:
        # Positions are stored in big-endian order, so their bytes compare as they do.
        if await tx.get(done, key, b"") < value:
            tx.put(done, key, value)


def _before(position: Position) -> Position:
    """Return a position that is above every earlier record, and below this one."""
    if position.index:
        return Position(position.offset, position.index - 1)
    return Position(Offset(max(0, position.offset - 1)), 2**32 - 1)
