"""Copies which dead letters of a queue were replayed, and finds the letters that are not copied."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import msgpack

from corfu.backlog.queue_lookup import queue_info_of_group
from corfu.client.log_client import LogClient
from corfu.groups.dead_letters import default_dead_stream
from corfu.queues.letter_rows import Origin, dead_stream_row, origins_row, range_row
from corfu.queues.position_ranges import merge_ranges
from corfu.transactional.table_reader import Rows
from corfu.types import Position

from .promoted import PromotedMirror
from .state import BEGINNING, LETTERS_PREFIX, REPLAYED_PREFIX, row_key, rows_under


async def default_letter_streams(log: LogClient, group: str, inputs: Collection[str]) -> list[str]:
    """Return a group's default dead-letter stream, if it exists. A group records no other one."""
    name = default_dead_stream(group, inputs)
    is_found = await log.directory.find_stream(name, log.internals.deadline(None)) is not None
    return [name] if is_found else []


async def read_letters(
    log: LogClient, group: str, mirrored: Collection[str]
) -> tuple[list[str], Rows]:
    """Return a queue's dead-letter streams, and the rows for the mirror's table.

    Read them before the queue's jobs and store them afterwards, so that no letter counts as
    replayed while its job is missing.
    """
    if (queue := await queue_info_of_group(log.internals, group)) is None:
        return [], {}
    letters, rows = queue.letters(await queue.table.view()), {}
    for stream in (each for each in letters.streams if each in mirrored):
        rows[row_key(LETTERS_PREFIX, group, stream)] = msgpack.encode([*letters.origins.items()])
        # Earlier letters belong to a removed queue of the same name.
        earlier = BEGINNING, queue.letters_start(letters)
        for start, end in merge_ranges([earlier, *letters.replayed(stream)]):
            rows[row_key(REPLAYED_PREFIX, group, stream, start)] = msgpack.encode(end)
    return letters.streams, rows


async def promoted_letter_rows(mirror: PromotedMirror, group: str) -> Rows:
    """Return the rows for the table of a promoted queue."""
    target_name = mirror.spec.target_name
    replayed = rows_under(mirror.rows, REPLAYED_PREFIX, tuple[str, str, Position])
    rows: Rows = {}
    for (name, stream), row in rows_under(mirror.rows, LETTERS_PREFIX, tuple[str, str]).items():
        if name != group:
            continue
        origins = msgpack.decode(row, type=list[tuple[Origin, str]])
        rows |= origins_row({origin: target_name(own) for origin, own in origins})
        rows |= dead_stream_row(target_name(stream))
        ranges = [
            (key[2], msgpack.decode(end, type=Position))
            for key, end in replayed.items()
            if key[:2] == (group, stream)
        ]
        at = (await mirror.positions.translate(edge for each in ranges for edge in each)).cursors
        for start, end in merge_ranges((at[start], at[end]) for start, end in ranges):
            if start < end:
                rows |= range_row(target_name(stream), start, end)
    return rows
