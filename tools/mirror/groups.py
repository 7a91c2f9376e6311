"""Reads the source's native groups, and creates them in the target at a promotion."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import aclosing
from operator import gt

from corfu.client.backlog_queries import group_inputs, list_groups
from corfu.client.log_client import LogClient
from corfu.cluster.group_inputs import by_slot, cursors_ahead, stream_cursors
from corfu.cluster.group_keys import PROMOTION_MEMBER
from corfu.errors import UnavailableError, UsageError
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.messages import (
    DONE_PREFIX,
    GROUP_SLOTS,
    GetGroup,
    GetGroupMapping,
    GroupDone,
    GroupInputs,
    GroupIs,
    GroupMapping,
    GroupMappingIs,
    GroupRefusal,
    GroupRefused,
    GroupSummary,
    Message,
    OpenGroup,
    RangeCursor,
    RemoveGroup,
    ResetGroup,
    SlotMapping,
)
from corfu.queues.rows import Row
from corfu.transactional.processing import (
    SINGLE_RECORDS_KEY,
    decode_done_rows,
    done_row,
    single_record_key,
)
from corfu.transactional.table_reader import Rows
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Transaction
from corfu.types import Offset, Position

from .positions import after, records_at
from .promoted import (
    OTHER_ORDER,
    POSITIONS_DELETED,
    STREAMS_CHANGING,
    PromotedGroup,
    PromotedMirror,
)
from .state import BEGINNING, MirroredGroup, MirrorSpec, in_commits, internal_table

_MAPPING_POLL_S, _MAPPING_WAIT_S = 0.05, 5.0


async def read_groups(
    source: LogClient, spec: MirrorSpec, *, is_new: bool = False
) -> dict[str, MirroredGroup]:
    """Return those of a mirror's groups that the source has."""
    found = {}
    for name in spec.groups:
        ask, request = source.directory.ask, source.endpoint.new_request
        group = await ask(
            GetGroup(request(), name), source.internals.deadline(None), f"find group {name}"
        )
        if not isinstance(group, GroupIs):
            continue
        streams = group.summary.streams
        changed = await group_inputs(source.directory, request(), name, request_deadline(source))
        inputs = GroupInputs(streams, streams) if changed is None else changed.inputs
        mirrored = tuple(each for each in streams if each in spec.streams)
        # A mirror's streams are fixed, and a group that adds one must not stop it.
        if (missing := set(streams) - set(mirrored)) and (is_new or not inputs.version):
            raise UsageError(f"group {name} reads {min(missing)}, which is not mirrored")
        if not mirrored:
            continue
        removed = (stream_cursors(inputs).keys() & spec.streams) - set(streams)
        has_same_slots = not any(each in source.directory.placements for each in streams)
        if not has_same_slots:
            reply = await ask(
                GetGroupMapping(request(), name), source.internals.deadline(None), "find slots"
            )
            by_key = isinstance(reply, GroupMappingIs) and reply.mapping.current
            has_same_slots = by_key is SlotMapping.KEY
        cursors = tuple((r.slots.first, r.slots.end, r.slots.cursor) for r in group.ranges)
        found[name] = MirroredGroup(
            group.summary.group,
            mirrored,
            cursors,
            has_same_slots,
            is_changing=_is_changing(inputs, cursors_by_slot(cursors)),
            omitted=tuple(sorted(missing | removed)),
        )
    return found


def _is_changing(inputs: GroupInputs, cursors: Sequence[Position]) -> bool:
    ahead = set(cursors_ahead(inputs, min(cursors)).values())
    return bool(inputs.previous) or any(any(map(gt, by_slot(each), cursors)) for each in ahead)


def change_problem(group: MirroredGroup) -> str:
    """Return what a promoted group lacks because its streams have changed, or ""."""
    omitted = f"it has added or removed {', '.join(group.omitted)}, and has no progress there"
    return "; ".join([STREAMS_CHANGING] * group.is_changing + [omitted] * bool(group.omitted))


async def groups_reading(log: LogClient, streams: Iterable[str]) -> list[GroupSummary]:
    """Return a cluster's native groups that read one of these streams."""
    names, request = set(streams), log.endpoint.new_request
    found = await list_groups(log.directory, request, lambda: request_deadline(log))
    return [each for each in found if names.intersection(each.streams)]


def cursors_by_slot(ranges: Iterable[tuple[int, int, Position]]) -> list[Position]:
    """Return the cursor of each hash slot. Later ranges override earlier ones."""
    cursors = [BEGINNING] * GROUP_SLOTS
    for first, end, cursor in ranges:
        cursors[first:end] = [cursor] * (end - first)
    return cursors


async def remove_stale_group(mirror: PromotedMirror, name: str) -> None:
    """Remove a target's group from before a failover, whose progress the source has replaced."""
    log, history = mirror.log, mirror.state.history
    if history is not None:
        message = GetGroup(log.endpoint.new_request(), name)
        found = await log.directory.ask(message, request_deadline(log), f"find group {name}")
        if isinstance(found, GroupIs) and found.summary.group in history.stale_groups:
            await _ask(
                log, RemoveGroup(log.endpoint.new_request(), name, found.summary.group), name
            )


async def promote_group(
    mirror: PromotedMirror, name: str, group: MirroredGroup, done: Rows
) -> list[PromotedGroup]:
    """Create a group in the target, given its done table (rule `translate-exactly`)."""
    log, own = mirror.log, mirror.spec.target_name(name)
    streams = tuple(map(mirror.spec.target_name, group.streams))
    await log.directory.stream_ids(streams, log.internals.deadline(None), create=False)
    last, singles = decode_done_rows(done)
    lowest = min(cursor for *_, cursor in group.cursors)
    # A slot is done below the position after its last processed record.
    ends = {slot: after(at) for slot, at in last.items() if at >= lowest}
    singles = {each for each in singles if each >= lowest}
    wanted = [*(at for *_, at in group.cursors), *ends.values(), *map(after, singles)]
    found = await mirror.positions.translate(wanted)
    start, has_same_slots = found.cursors[lowest], group.has_same_slots
    if has_same_slots and await log.directory.has_gateways(request_deadline(log)):
        await _switch_to_key_mapping(log, own, streams, start)
        has_same_slots = await _has_key_mapping(log, own)
    cursors = [(first, end, found.cursors[at]) for first, end, at in group.cursors]
    rows = [
        done_row(slot, _before(found.cursors[at]))
        for slot, at in ends.items()
        if at not in found.unknown
    ]
    has_other_order = await mirror.has_other_order(streams, found)
    problem = POSITIONS_DELETED if found.unknown else OTHER_ORDER * (has_other_order and not done)
    window = BEGINNING if has_other_order else lowest, max(wanted)
    needs_singles = singles or (done and has_other_order)
    if (
        not has_same_slots
        or needs_singles
        or await mirror.has_other_slots(streams, lowest, max(wanted))
    ):
        cursors, rows = [(0, GROUP_SLOTS, start)], []
        if has_same_slots and done:
            of_slots = cursors_by_slot(group.cursors)
            limits = [max(at, ends.get(slot, at)) for slot, at in enumerate(of_slots)]
            rows = await _processed_rows(mirror, streams, limits, singles, window, start)
        else:
            problem = problem or "it may repeat records, because they have other slots here"
    if mirror.state.is_in_history and not problem:
        # Also without done rows: compaction may have removed all that were due.
        problem = "it may repeat records, because the mirror was reading the source's archive"
    problem = problem or change_problem(group)
    group_id = await create_group(log, own, streams, cursors)
    if done:
        if not rows and start != BEGINNING:
            # The next mirror recognizes a group that uses `process` by its done rows.
            rows = [done_row(max(last, key=last.__getitem__, default=0), _before(start))]
        table = internal_table(log, f"{DONE_PREFIX}{group_id}")
        await table.create()
        for part in in_commits(rows):
            await log.transact(_raise_done_rows, table, part)
    return await mirror.complete("group", name, [PromotedGroup(own, True, problem)])


async def _processed_rows(
    mirror: PromotedMirror,
    streams: Sequence[str],
    limits: list[Position],
    singles: set[Position],
    window: tuple[Position, Position],
    start: Position,
) -> list[tuple[bytes, bytes]]:
    """Return done rows that mark each processed record from the target position `start` on.

    That is necessary if records have other slots or another order here. In the source, the records
    of a slot are processed below its limit, and so are `singles`.
    """
    rows = [(SINGLE_RECORDS_KEY, b"1")]
    async with aclosing(mirror.positions.pairs(*window)) as lists:
        async for pairs in lists:
            targets = [each.target for each in pairs if each.target >= start]
            copies = await records_at(mirror.log, streams, targets)
            for source, target, slots in (each for each in pairs if each.target in copies):
                if source in singles or source < limits[slots[0] if slots else copies[target].slot]:
                    rows.append((single_record_key(target), b"1"))
    return rows


async def _has_key_mapping(log: LogClient, name: str) -> bool:
    message = GetGroupMapping(log.endpoint.new_request(), name)
    reply = await log.directory.ask(message, log.internals.deadline(None), f"find group {name}")
    return isinstance(reply, GroupMappingIs) and reply.mapping == GroupMapping(SlotMapping.KEY)


async def _switch_to_key_mapping(
    log: LogClient, name: str, streams: tuple[str, ...], start: Position
) -> None:
    """Create a group of topics, and try to give it the slots that it had in the source.

    The leader switches a group's mapping once it has a member, and while its cursors are equal.
    This member takes no records.
    """
    endpoint = log.endpoint
    await _ask(log, OpenGroup(endpoint.new_request(), name, streams, start), name)
    if await _has_key_mapping(log, name):
        return
    async with log.group(name, streams=streams, name=PROMOTION_MEMBER):
        until = endpoint.now() + _MAPPING_WAIT_S
        while endpoint.now() < until and not await _has_key_mapping(log, name):
            await endpoint.sleep(_MAPPING_POLL_S)


async def create_group(
    log: LogClient,
    name: str,
    streams: tuple[str, ...],
    cursors: Sequence[tuple[int, int, Position]],
) -> int:
    """Create a group, or move the cursors of an existing one forwards. Return its id."""
    request = log.endpoint.new_request
    start = min(cursor for *_, cursor in cursors)
    opened = await _ask(log, OpenGroup(request(), name, streams, start), name)
    assert isinstance(opened, GroupDone)
    for first, end, cursor in cursors:
        # The reset is refused if another promotion or a member has raised the fence meanwhile.
        while True:
            group = await _ask(log, GetGroup(request(), name), name)
            assert isinstance(group, GroupIs)
            own = (r.slots for r in group.ranges if r.slots.first < end and first < r.slots.end)
            if all(slots.cursor >= cursor for slots in own):
                break
            to, nonce = RangeCursor(first, end, group.fence, cursor), group.fence + 1
            await _ask(log, ResetGroup(request(), name, opened.group, to, False, nonce), name)
    return opened.group


async def _ask(log: LogClient, message: Message, name: str) -> Message:
    """Return the leader's reply. Any refusal but OLD_FENCE raises UsageError."""
    reply = await log.directory.ask(message, log.internals.deadline(None), f"create group {name}")
    if isinstance(reply, GroupRefused):
        if reply.reason is GroupRefusal.OLD_FENCE:
            return reply
        raise UsageError(f"group {name} cannot be set up: {reply.detail}")
    if not isinstance(reply, GroupDone | GroupIs):
        raise UnavailableError(f"group {name}: the leader answered {type(reply).__name__}")
    return reply


async def _raise_done_rows(tx: Transaction, done: Table, rows: list[Row]) -> None:
    """Never lower a row: another promotion may have ended, and members may have started since."""
    for key, value in rows:
        # Positions are stored in big-endian order, so their bytes compare as they do.
        if value is not None and await tx.get(done, key, b"") < value:
            tx.put(done, key, value)


def _before(position: Position) -> Position:
    """Return a position that is above every earlier record, and below this one."""
    if position.index:
        return Position(position.offset, position.index - 1)
    return Position(Offset(max(0, position.offset - 1)), 2**32 - 1)
