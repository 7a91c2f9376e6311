"""Reads and releases the Kafka gateways' holds on trims and retention.

See `corfu.cluster.trim_holds`.
"""

from __future__ import annotations

from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.cluster.trim_holds import LIMIT_CELL, RELEASED, TrimHolds
from corfu.formats import schema
from corfu.messages import Cell


async def read_trim_holds(log: LogClient, deadline: float) -> TrimHolds:
    """Return what holds back trims and retention. Raises the errors of `DirectoryClient.ask`."""
    if not await log.directory.has_gateways(deadline):
        return TrimHolds()
    trim_mark = (await log.directory.retention(deadline)).trim_mark
    return TrimHolds.from_cells(await log.directory.cells(deadline), trim_mark)


async def release_trim_limit(log: LogClient, deadline: float) -> None:
    """Let trims and retention delete the gateway state, until a gateway sets a new limit."""
    directory, released = log.directory, schema.pack(RELEASED)
    cell = (await directory.cells(deadline)).get(LIMIT_CELL, Cell(LIMIT_CELL, 0, b""))
    while cell.value != released:
        cell = await directory.raise_cell(Cell(LIMIT_CELL, cell.number + 1, released), deadline)


async def release_compacted_topics(log: LogClient, deadline: float) -> None:
    """Stop compacted topics from excluding retention, until a gateway marks them again."""
    directory = log.directory
    await directory.streams(deadline)
    await directory.refresh_shapes(deadline)
    compacted = {name: shape for name, shape in directory.shapes.items() if shape.compacted}
    await directory.shape_streams(
        {name: replace(shape, compacted=False) for name, shape in compacted.items()}, deadline
    )
