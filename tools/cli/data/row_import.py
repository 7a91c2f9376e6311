"""Writes the rows of tables in the input of `corfu append --jsonl`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

import corfu
from corfu.client.appends.packing import EntrySize
from corfu.errors import UsageError
from corfu.formats.conditions import Condition, written_keys
from corfu.formats.labels import NewRecord
from corfu.messages import is_droppable
from corfu.transactional.guarded import check_one_append
from corfu.types import Position

from .json_input import InputRecord


class RowImporter:
    """Commits rows together with the records between them, which keeps the input's order."""

    def __init__(self, log: corfu.Log, *, accepts_streams: bool) -> None:
        """With `accepts_streams`, a row for an existing stream becomes a record of that stream."""
        self._log = log
        self._backend = log.internals.backend
        self._accepts_streams = accepts_streams
        self._opened: set[tuple[str, bool]] = set()

    async def commit(self, items: Sequence[InputRecord]) -> Sequence[Position]:
        """Append the first item, and the next ones that fit in its entry.

        Raises:
            UsageError: The first item is invalid. A later one is left for the next call.
        """
        records: list[NewRecord] = []
        for item in takewhile(lambda each: each.stream, items):
            try:
                records.append(await self._record_of(item))
            except UsageError:
                if not records:
                    raise
                break
        while len(records) > 1 and EntrySize(records).is_large:
            del records[len(records) // 2 :]
        backend, deadline = self._backend, self._log.internals.deadline(None)
        check_one_append(tuple(records))
        if not (keys := written_keys(records, backend.guarded)):
            return await backend.append(tuple(records), deadline)
        condition = Condition.always({backend.guarded[name].id: keys[name] for name in keys})
        return await backend.append_if(tuple(records), condition, deadline)

    async def _record_of(self, item: InputRecord) -> NewRecord:
        """Validate an item, and create its table or stream."""
        log, name = self._log, item.stream
        assert name is not None
        stream = log.stream(name)
        record = stream.record(item.data, key=item.key, headers=item.headers, time=item.time)
        if (name, item.is_row) not in self._opened:
            is_table = item.is_row and not (self._accepts_streams and await self._is_stream(name))
            await (log.table(name) if is_table else stream).create()
            self._opened.add((name, item.is_row))
        return record

    async def _is_stream(self, name: str) -> bool:
        return name in await self._log.streams() and not is_droppable(
            self._backend.guarded.get(name)
        )
