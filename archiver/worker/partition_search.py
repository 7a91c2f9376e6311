"""A search for many partitions at once, from groups of files down to blocks and rows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from corfu.archiver.files.data_file import Contents
from corfu.archiver.files.entries import describe
from corfu.archiver.files.manifest import DataFile, PartitionKey
from corfu.archiver.files.stream_index import FileGroup, IndexCursor
from corfu.archiver.reads.partition_sizes import partition_sizes
from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.store import FileError
from corfu.formats.archived_entry import Row, decode_rows
from corfu.formats.compression import EntryCodec

_AHEAD_BYTES = 256 << 10
"""The small blocks of many partitions are read together."""

Visit = Callable[[Contents, PartitionKey], bool]
"""Examines a partition in a group, file, block or row. Returns True to visit its parts too."""


class PartitionSearch:
    """One search. Its order is approximate, because files and blocks may overlap."""

    def __init__(
        self,
        cursor: IndexCursor,
        codec: EntryCodec,
        failures: dict[DataFile, FileError],
        visit: Visit,
        *,
        newest_first: bool,
    ) -> None:
        self._cursor, self._catalog = cursor, cursor.catalog
        self._codec = codec
        self._failures = failures
        self._visit = visit
        self._step = -1 if newest_first else 1
        self._pacer = Pacer()

    async def run(self, group: FileGroup, keys: set[PartitionKey]) -> None:
        """Search a group for some partitions. Unreadable files are added to the failures."""
        if not (keys := await self._visit_all(group.contents, keys)):
            return
        if not group.is_file:
            for part in (await self._cursor.parts_of(group))[:: self._step]:
                await self.run(part, keys)
            return
        try:
            await self._search_file(group.files[0], keys)
        except FileError as error:
            self._failures[group.files[0]] = error

    async def _search_file(self, file: DataFile, keys: set[PartitionKey]) -> None:
        blocks = await self._catalog.blocks(file)
        for number in range(len(blocks))[:: self._step]:
            if own := await self._visit_all(blocks[number].contents, keys):
                rows = await self._catalog.block_rows(file, blocks, number, _AHEAD_BYTES)
                for row in decode_rows(rows.data):
                    await self._visit_all(self._contents_of(row), own)

    def _contents_of(self, row: Row) -> Contents:
        contents = Contents(row.offset, row.offset)
        contents.add_sizes(partition_sizes(row, describe(row, self._codec)[0], self._codec))
        for span in row.details.spans:
            key = span.generation, span.partition
            contents.add_partition(key, span.offset, span.end, span.newest_ms)
        return contents

    async def _visit_all(self, contents: Contents, keys: set[PartitionKey]) -> set[PartitionKey]:
        """Return the partitions for which the search continues in the parts."""
        present = contents.partitions.keys() & keys | (contents.partition_bytes or {}).keys() & keys
        if self._pacer.is_due(0, 1 + len(present)):
            await asyncio.sleep(0)
        return {key for key in present if self._visit(contents, key)}
