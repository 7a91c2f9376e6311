"""Reads the state tables of Pulsar topics. No gateway needs to be running."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from corfu.api.backend import TombstoneCheck
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError
from corfu.gateway.core.json_rows import decode_json_row
from corfu.gateway.core.pulsar_rows import (
    StateRange,
    state_key,
    state_table,
)
from corfu.messages import PULSAR_CATALOG
from corfu.stream_records import StreamRecord
from corfu.transactional.table_reader import GAP_ERRORS, Rows, TableReader
from corfu.transactional.tables import read_rows
from corfu.types import Offset, StreamId


class StateTableReader:
    """Follows the state tables of some Pulsar topics, in one scan."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._tables: dict[str, dict[bytes, tuple[Offset, bytes]]] = {}
        self._offset = Offset(0)

    async def read(self, streams: Mapping[str, StreamId]) -> dict[str, Rows]:
        """Return the state rows of the topics of these streams."""
        log = self._log.internals
        catalog = await read_rows(log, PULSAR_CATALOG, "skip", log.deadline(None))
        names = {state_table(id_): n for n, id_ in streams.items() if state_key(n) in catalog}
        ranges = {
            table: decode_range(catalog[state_key(name)], name) for table, name in names.items()
        }
        try:
            await self._advance(ranges, log.tables.offset)
        except GAP_ERRORS as error:
            self._tables = {}
            raise UnavailableError(f"Pulsar's subscriptions are read again: {error}") from error
        # Rows below the range belong to a deleted topic.
        return {
            name: {k: v for k, (at, v) in self._tables[table].items() if at >= ranges[table].start}
            for table, name in names.items()
        }

    async def _advance(self, ranges: Mapping[str, StateRange], offset: Offset) -> None:
        """Read the tables up to the tail. `ranges` are those of the catalog at `offset`."""
        log, scanner, guarded = self._log, self._log.internals.scanner, self._log.directory.guarded
        self._tables = {name: rows for name, rows in self._tables.items() if name in ranges}
        if not ranges:
            return
        await log.guarded.find(list(ranges), log.internals.deadline(None))
        self._offset = self._offset if self._tables else offset
        for name, range_ in ranges.items():
            if name not in self._tables:
                new: dict[str, dict[bytes, tuple[Offset, bytes]]] = {name: {}}
                reader = TableReader(
                    scanner, [guarded[name]], range_.start, TombstoneCheck.SINCE_FIRST_PAGE, "skip"
                )
                await reader.read(min(range_.end or offset, self._offset), partial(_apply, new))
                self._tables |= new
        reader = TableReader(
            scanner, [guarded[name] for name in ranges], self._offset, TombstoneCheck.ALL, "skip"
        )
        await reader.read_snapshot(await log.tail(), partial(_apply, self._tables))
        self._offset = reader.offset


def decode_range(data: bytes, stream: str) -> StateRange:
    """Decode the row of a `state_key`. Raises UsageError."""
    if (range_ := decode_json_row(StateRange, data)) is None:
        raise UsageError(
            f"the Pulsar state of stream {stream} is unreadable: a newer version may have written "
            "it, so upgrade this program"
        )
    return range_


def _apply(
    tables: Mapping[str, dict[bytes, tuple[Offset, bytes]]], records: list[StreamRecord]
) -> None:
    for each in records:
        if each.data is None:
            tables[each.stream].pop(each.key or b"", None)
        else:
            tables[each.stream][each.key or b""] = each.position.offset, each.data
