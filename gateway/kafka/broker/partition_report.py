"""Stores the number of Kafka partitions in the directory, for `corfu status`."""

from __future__ import annotations

from corfu.client.log_client import LogClient
from corfu.cluster.limits import PARTITIONS_CELL
from corfu.gateway.kafka.state.topics import PARTITIONS_MAX
from corfu.messages import CELLS_MAX, Cell

from .checkpoints import request_deadline


async def report_partitions(log: LogClient, count: int) -> None:
    """Store the count if it has changed. The next call corrects a concurrent report."""
    value = count.to_bytes(4) + PARTITIONS_MAX.to_bytes(4)
    cells = await log.directory.cells(request_deadline(log))
    old = cells.get(PARTITIONS_CELL, Cell(PARTITIONS_CELL, 0, b""))
    if old.value != value and (old.number or len(cells) < CELLS_MAX):
        new = Cell(PARTITIONS_CELL, old.number + 1, value)
        await log.directory.raise_cell(new, request_deadline(log))
