"""A search for the last records that native readers get, in a stream or in its partitions."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import aclosing

from corfu.archiver.files.data_file import Contents
from corfu.archiver.files.entries import OpenEntry, UnreadableError, describe, expanded_size
from corfu.archiver.files.manifest import DataFile, PartitionKey
from corfu.archiver.files.stream_index import FileGroup, IndexCursor
from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.store import FileError
from corfu.formats.archived_entry import Row
from corfu.formats.compression import EntryCodec
from corfu.types import Offset, Range, StreamId

Scope = PartitionKey | None
"""A partition, or None for the whole stream."""


class NativeSearch:
    """One search in one stream. Unreadable files are added to the failures.

    Attributes:
        ends: The offset after the last native record of each range, or else the range's start.
    """

    def __init__(
        self,
        cursor: IndexCursor,
        codec: EntryCodec,
        failures: dict[DataFile, FileError],
        stream: StreamId,
        ranges: Mapping[Scope, Range],
    ) -> None:
        self._cursor = cursor
        self._codec = codec
        self._failures = failures
        self._stream = stream
        self._ranges = ranges
        self._pacer = Pacer()
        self.ends = {scope: each.start for scope, each in ranges.items()}

    async def run(self, group: FileGroup) -> None:
        """Search a group of files, beginning with its newest part."""
        if not await self._candidates(group.contents):
            return
        if not group.is_file:
            for part in reversed(await self._cursor.parts_of(group)):
                await self.run(part)
            return
        blocks = await self._cursor.blocks_of(file := group.files[0], self._stream)
        try:
            for number in sorted(blocks, reverse=True):
                if scopes := await self._candidates(blocks[number]):
                    await self._search_block(file, number, scopes)
        except FileError as error:
            self._failures[file] = error

    async def _candidates(self, contents: Contents) -> set[Scope]:
        """Return the scopes whose end a group or a block may raise."""
        whole, sizes = contents.streams.get(self._stream), contents.partition_bytes
        if whole is None or (not whole.records and whole.counted_size == whole.size):
            return set()
        if self._pacer.is_due(0, len(self._ranges)):
            await asyncio.sleep(0)
        found = set()
        for scope, wanted in self._ranges.items():
            rows = whole if scope is None or sizes is None else sizes.get(scope)
            if rows and max(rows.first, self.ends[scope]) < min(rows.last + 1, wanted.end):
                found.add(scope)
        return found

    async def _search_block(self, file: DataFile, number: int, scopes: set[Scope]) -> None:
        start = min(self.ends[scope] for scope in scopes)
        end = max(self._ranges[scope].end for scope in scopes)
        own = {file.name: dict.fromkeys([number])}
        runs = self._cursor.catalog.runs([file], lambda _: True, start, end, selections=own)
        async with aclosing(runs):
            rows = [row async for run in runs for row in run.rows()]
        while rows and scopes:
            for scope in scopes.intersection(self._scopes_of(row := rows.pop())):
                if row.offset < self._ranges[scope].end:
                    self.ends[scope] = max(self.ends[scope], Offset(row.offset + 1))
                    scopes.remove(scope)
            if self._pacer.is_due(expanded_size(row), 1):
                await asyncio.sleep(0)

    def _scopes_of(self, row: Row) -> Collection[Scope]:
        """Return the scopes in which a row may have native records."""
        if self._stream not in dict(describe(row, self._codec)[0]):
            return ()
        try:
            groups = OpenEntry(row, self._codec).groups()
            own = [e.partition for e in groups if e.is_native and e.stream == self._stream]
        except UnreadableError:
            return self._ranges
        return [None, *own] if own else ()
