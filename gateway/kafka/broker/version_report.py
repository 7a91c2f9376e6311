"""Stores a gateway's package version in the directory, for `corfu status`."""

from __future__ import annotations

from corfu.client.log_client import LogClient
from corfu.cluster.kafka_gateways import VERSIONS_CELL, name_in_label, stored_versions
from corfu.gateway.core.membership import live_gateways
from corfu.gateway.kafka.state.versions import encode_versions
from corfu.messages import Cell

from .checkpoints import request_deadline


async def report_version(log: LogClient, label: str, version: str) -> None:
    """Store the version of the gateway with this member label, by compare-and-set.

    Raises:
        UnavailableError: The version may or may not have been stored.
    """
    name = name_in_label(label)
    cells = await log.directory.cells(request_deadline(log))
    cell = cells.get(VERSIONS_CELL, Cell(VERSIONS_CELL, 0, b"{}"))
    while (versions := stored_versions([cell])).pop(name, None) != version:
        members = await live_gateways(log, request_deadline(log))
        live = {name, *(name_in_label(each.label) for each in members)}
        value = encode_versions(versions | {name: version}, live)
        cell = await log.directory.raise_cell(
            Cell(VERSIONS_CELL, cell.number + 1, value), request_deadline(log)
        )
        if cell.value == value:
            return
