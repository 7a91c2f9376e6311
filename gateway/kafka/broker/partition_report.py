"""Stores the number of Kafka partitions, and the copies that they require, for `corfu status`."""

from __future__ import annotations

from corfu.client.log_client import LogClient
from corfu.cluster.kafka_gateways import COPIES_CELL
from corfu.cluster.limits import PARTITIONS_CELL
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.topic_copies import encode_copies
from corfu.gateway.kafka.state.topics import PARTITIONS_MAX
from corfu.messages import CELLS_MAX, Cell

from .checkpoints import request_deadline


async def report_partitions(log: LogClient, state: GatewayState) -> None:
    """Store the cells that have changed. The next call corrects a concurrent report."""
    cells = await log.directory.cells(request_deadline(log))
    values = {
        COPIES_CELL: encode_copies(state.topics.values(), log.connection.layout.min_replicas),
        PARTITIONS_CELL: state.partition_count.to_bytes(4) + PARTITIONS_MAX.to_bytes(4),
    }
    for name, value in values.items():
        old = cells.get(name, Cell(name, 0, b""))
        if old.value != value and (old.number or len(cells) < CELLS_MAX):
            new = Cell(name, old.number + 1, value)
            cells[name] = await log.directory.raise_cell(new, request_deadline(log))
