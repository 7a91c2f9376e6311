"""Copies the cursors and parked jobs of work queues, and creates the queues at a promotion."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from itertools import pairwise
from typing import NamedTuple

from msgspec import msgpack

from corfu.client.log_client import LogClient
from corfu.formats.due_times import due_time
from corfu.messages import GROUP_SLOTS, QUEUE_GROUP_SUFFIX, QUEUE_PREFIX, LetterHold
from corfu.queues.letter_rows import LetterRows
from corfu.queues.ranges import (
    FENCE_KEY,
    UNSET,
    position_slot,
    reset_ranges,
)
from corfu.queues.reading import existing_streams
from corfu.queues.rows import Row, encode_parked
from corfu.queues.selection import PARKED_MAX
from corfu.queues.state import QueueCursor, QueueWrite, Unfinished
from corfu.queues.view import ALL_SLOTS, QueueView
from corfu.transactional.table_reader import Rows
from corfu.transactional.tables import read_rows
from corfu.transactional.transactions import Transaction
from corfu.types import Position

from .dead_letters import promoted_letter_rows
from .groups import change_problem, create_group, cursors_by_slot
from .positions import records_at
from .promoted import (
    POSITIONS_DELETED,
    FencedWrite,
    PromotedGroup,
    PromotedMirror,
)
from .state import (
    BEGINNING,
    CURSOR_PREFIX,
    PARKED_PREFIX,
    PASSED_PREFIX,
    MirroredGroup,
    internal_table,
    row_key,
    rows_under,
    write_rows,
)

NO_TOPIC = ""
"""The topic in the name of a native queue."""

QueueName = tuple[str, bytes]
"""The stream of a Pulsar topic, or `NO_TOPIC`, and the name of a queue in it."""

SlotCursors = Sequence[tuple[int, int, Position]]

_ROWS_NOT_COPIED = (
    "it starts at the first job, because its parked and delayed jobs were never copied: "
    "see corfu queue reset"
)


class MirroredQueue(NamedTuple):
    """A queue or one partition of a Pulsar subscription: slot ranges, and the parked records."""

    cursors: SlotCursors
    parked: dict[Position, Unfinished]
    passed: Sequence[tuple[Position, Position]] = ()
    """Intervals `[start, end)` beyond the cursors, whose jobs are finished or parked too."""


def encode_queues(queues: Mapping[QueueName, MirroredQueue], limit: Position) -> Rows:
    """Return the rows of queues for the mirror's table, with no cursor above `limit`."""
    rows = {}
    for name, (cursors, parked, passed) in queues.items():
        limited = [(first, end, min(at, limit)) for first, end, at in cursors]
        rows[row_key(CURSOR_PREFIX, *name)] = msgpack.encode(limited)
        rows |= {
            # A mask can be wider than an integer of MessagePack.
            row_key(PARKED_PREFIX, *name, at): msgpack.encode((due, deliveries, f"{mask:x}"))
            for at, (due, deliveries, mask) in parked.items()
        }
        rows |= {
            row_key(PASSED_PREFIX, *name, start): msgpack.encode(min(end, limit))
            for start, end in passed
            if start < limit
        }
    return rows


def decode_queues(rows: Rows) -> dict[QueueName, MirroredQueue]:
    """Return the queues among the rows of a mirror's table."""
    queues = {
        name: MirroredQueue(msgpack.decode(row, type=list[tuple[int, int, Position]]), {})
        for name, row in rows_under(rows, CURSOR_PREFIX, tuple[str, bytes]).items()
    }
    decode = msgpack.Decoder(tuple[float, int, str]).decode
    for (topic, name, at), row in rows_under(
        rows, PARKED_PREFIX, tuple[str, bytes, Position]
    ).items():
        if (topic, name) in queues:
            due, deliveries, mask = decode(row)
            queues[topic, name].parked[at] = Unfinished(due, deliveries, int(mask, 16))
    passed: dict[QueueName, list[tuple[Position, Position]]] = {}
    for key, row in rows_under(rows, PASSED_PREFIX, tuple[str, bytes, Position]).items():
        passed.setdefault(key[:2], []).append((key[2], msgpack.decode(row, type=Position)))
    return {name: each._replace(passed=passed.get(name, ())) for name, each in queues.items()}


def _table_name(group: str) -> str:
    return QUEUE_PREFIX + group.removesuffix(QUEUE_GROUP_SUFFIX)


async def read_queue(log: LogClient, name: str, group: MirroredGroup) -> MirroredQueue:
    """Return the source's queue of a group, which was read before this call."""
    rows = await read_rows(log.internals, _table_name(name), "skip", log.internals.deadline(None))
    view = QueueView(rows)
    # Slots that no worker has claimed start with the group. Later ranges override this one.
    cursors = [(0, GROUP_SLOTS, min(at for *_, at in group.cursors))]
    cursors += [(each.first, each.end, each.cursor) for each in view.ranges if each.cursor != UNSET]
    marked = (at for at in view.finished if not view.is_passed(at, view.spans))
    passed = [(at, Position(at.offset, at.index + 1)) for at in marked]
    if view.shared == ALL_SLOTS:
        passed += [(a.end, b.start) for a, b in pairwise(view.spans) if a.end < b.start]
    return MirroredQueue(cursors, dict(view.parked), passed)


async def promote_queue(
    mirror: PromotedMirror, name: str, group: MirroredGroup, queue: MirroredQueue | None
) -> list[PromotedGroup]:
    """Create a queue in the target, with exactly the jobs that were unfinished."""
    log, own = mirror.log, mirror.spec.target_name(name)
    streams = tuple(map(mirror.spec.target_name, group.streams))
    cursor, parked, problem = (
        (BEGINNING, {}, _ROWS_NOT_COPIED)
        if queue is None
        else await _translate(mirror, streams, queue)
    )
    problem = problem or change_problem(group)
    # Rule `jobs-hold-retention`.
    first = min([cursor, *parked])
    await create_group(log, own, streams, [(0, GROUP_SLOTS, first)])
    table = internal_table(log, _table_name(own))
    letter_rows = await promoted_letter_rows(mirror, name)
    dead = await existing_streams(log.internals, LetterRows(own, streams, letter_rows).streams)
    if dead and (letters := await records_at(log, dead, sorted(parked))):
        backend, deadline = log.internals.backend, log.internals.deadline
        await table.create()
        await backend.hold_letters(own, LetterHold(tuple(dead), max(letters)), deadline(None))
        await backend.hold_jobs(own, first, deadline(None))

    async def reset(tx: Transaction) -> None:
        rows = dict(await tx.items(table))
        write_rows(tx, table, reset_ranges(rows, cursor, log.internals.tables.offset + 1).rows)

    def parked_rows(fence: bytes) -> list[Row]:
        jobs = QueueWrite(QueueCursor(cursor, int.from_bytes(fence)), {**parked}, 0)
        return [*letter_rows.items(), *encode_parked(b"", jobs)]

    write = FencedWrite((table, FENCE_KEY), reset, table, parked_rows)
    return await mirror.complete("group", name, [PromotedGroup(own, True, problem)], write)


async def _translate(
    mirror: PromotedMirror, streams: Sequence[str], queue: MirroredQueue
) -> tuple[Position, dict[Position, Unfinished], str]:
    """Return one cursor for all slots, the parked jobs, and a problem.

    A job's slot is a hash of its position, which differs here. The jobs between the lowest and the
    highest cursor are therefore parked, unless they are finished.
    """
    cursors = cursors_by_slot(queue.cursors)
    starts, ends = (sorted(each[side] for each in queue.passed) for side in (0, 1))
    lowest, highest = min(cursors), max([*cursors, *ends])

    def is_unread(at: Position) -> bool:
        is_passed = bisect_right(starts, at) > bisect_right(ends, at)
        return at >= cursors[position_slot(at)] and not is_passed

    found = await mirror.positions.translate([lowest, highest, *queue.parked])
    parked = {found.copies[at]: job for at, job in queue.parked.items() if at in found.copies}
    if found.unknown:
        return BEGINNING, {}, POSITIONS_DELETED
    cursor = found.cursors[highest]
    problem = await mirror.problem_of(streams, found._replace(cursors={highest: cursor}))
    async with aclosing(mirror.positions.pairs(lowest, highest)) as lists:
        async for pairs in lists:
            unread = [e.target for e in pairs if is_unread(e.source)]
            for at, record in (await records_at(mirror.log, streams, unread)).items():
                parked.setdefault(at, Unfinished(due_time(record.headers)))
            if len(parked) > PARKED_MAX:
                cursor = found.cursors[lowest]
                parked = {at: job for at, job in parked.items() if at < cursor}
                problem = "it repeats the jobs since its lowest cursor: too many are unfinished"
                break
    return cursor, parked, problem
