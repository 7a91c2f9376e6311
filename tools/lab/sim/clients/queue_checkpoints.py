"""Compares the checkpoints of a simulated queue with the records of its table."""

from __future__ import annotations

from corfu.api.backend import TombstoneCheck
from corfu.client.log_client import LogClient
from corfu.formats.table_checkpoint import POINTER_KEY
from corfu.messages import QUEUE_PREFIX
from corfu.stream_records import StreamRecord
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.world import World
from corfu.transactional.table_loader import load_table
from corfu.transactional.table_reader import (
    GAP_ERRORS,
    Rows,
    TableReader,
    TableSource,
    apply_records,
)
from corfu.types import Offset

_COMPARISONS = 8


async def check_checkpoints(world: World, log: LogClient, queue: str) -> None:
    """Load a known table as of its tail and of some checkpoints. Raises RuleBroken."""
    scanner, backend = log.internals.scanner, log.internals.backend
    stream = backend.guarded[QUEUE_PREFIX + queue]
    reader = TableReader(scanner, (stream,), stream.start, TombstoneCheck.SINCE_FIRST_PAGE)
    records: list[StreamRecord] = []
    try:
        await reader.read_snapshot(await log.tail(), records.extend)
        ends = [Offset(each.position.offset + 1) for each in records if each.key == POINTER_KEY]
        for end in (*ends[:: 1 + len(ends) // _COMPARISONS], reader.offset) if ends else ():
            load = await load_table(scanner, TableSource(stream, "raise"), end)
            # Rule `history-is-no-snapshot`.
            if end < backend.archived_until:
                continue
            expected: Rows = {}
            apply_records(expected, [each for each in records if each.position.offset < end])
            if wrong := load.rows.items() ^ expected.items():
                raise RuleBroken(f"queue-checkpoint: row {min(wrong)[0]!r} differs at offset {end}")
            world.count("queue checkpoints compared")
    except GAP_ERRORS:
        world.count("queue tables with gaps")
