"""Reduces the rows of a page to the keys or the hash slots that their reader wants."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from xxhash import xxh3_64_intdigest

from corfu.formats import sparse
from corfu.formats.archive_filter import KEY_HASH_MASK, ArchiveFilter
from corfu.formats.archived_entry import NO_DETAILS, Row
from corfu.formats.compression import EntryCodec
from corfu.formats.partial import NO_RECORDS
from corfu.formats.reducer import EntryReducer, PartialReader

_CACHE_BYTES = 32 << 20

_TURN_US = 2000
"""After this much estimated work, other tasks get a turn of the event loop."""


class RowReducer:
    """Builds sparse rows for reads by key, and partial entries for group members."""

    def __init__(self, codec: EntryCodec) -> None:
        self.codec = codec
        kind = EntryReducer if codec.native is None else codec.native.EntryReducer
        self._entries = kind(_CACHE_BYTES)
        self._paused_at_us = 0
        for dictionary in codec.dictionaries:
            self._entries.add_dictionary(None, dictionary)

    async def encode_all(self, rows: Iterable[Row], only: ArchiveFilter) -> list[bytes]:
        """Return the encoded rows for a reader."""
        encoded = []
        for row in rows:
            encoded.append(self._encode(row, only))
            if self._entries.spent_us >= self._paused_at_us + _TURN_US:
                self._paused_at_us = self._entries.spent_us
                await asyncio.sleep(0)
        return encoded

    def _encode(self, row: Row, only: ArchiveFilter) -> bytes:
        """Return what a reader needs of a row whose block was verified. That may be nothing."""
        offset, details, entry = row
        if not only.choice or details.is_joined or details.indexes is not None:
            return sparse.with_only_keys(row, only.keys, self.codec, KEY_HASH_MASK).encode()
        reader = PartialReader(None, sorted(only.streams), only.choice)
        reduced = self._entries.reduce(offset, xxh3_64_intdigest(entry), entry, reader)
        if reduced is None:
            return row.encode()
        partial, _ = reduced
        return b"" if partial == NO_RECORDS else Row(offset, NO_DETAILS, partial).encode()
