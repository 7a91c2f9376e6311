"""Posting files, which hold the stream index of one chain's closed offsets in a range.

A file is immutable. It has pages of sorted postings, a page table with the first posting of each
page and then the digest of each, the totals of its streams, and a footer with the digests of the
table and the totals. All are little-endian. A file of version 1 has no totals.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_right
from collections.abc import Sequence

from msgspec import Struct
from xxhash import xxh3_64_intdigest

from corfu.ports import Disk
from corfu.types import Incarnation

from .postings import POSTING_BYTES, SPAN_MAX

POSTINGS_PREFIX = "postings-"
PAGE_POSTINGS = 512
PAGE_BYTES = PAGE_POSTINGS * POSTING_BYTES

_MAGIC = b"CORFUPST"
_FOOTER = struct.Struct("<8sHxxI16sQQQQ")
_TOTALS = struct.Struct("<QQ")
"""The start of a footer of version 2: the length and the digest of the totals."""
_DIGEST_BYTES = 8
_TABLE_ROW_BYTES = 16


class PostingFile(Struct, frozen=True, eq=False):
    """The footer of a posting file. It compares by identity, since a rebuilt file is another file.

    Each of `offsets` held an entry or junk when the file was written. `offsets.stop` is the chain's
    next offset.
    """

    offsets: range
    incarnation: Incarnation
    count: int
    table_digest: int
    has_step_in_name: bool = False
    totals: tuple[int, int] | None = None
    """The length and the digest of the totals; None in version 1."""

    @property
    def name(self) -> str:
        """The file name."""
        name = f"{POSTINGS_PREFIX}{self.offsets.start:016x}-{self.offsets.stop:016x}"
        return f"{name}-{self.offsets.step}" if self.has_step_in_name else name

    @property
    def pages(self) -> int:
        """The number of pages."""
        return -(-self.count // PAGE_POSTINGS)

    @property
    def size(self) -> int:
        """The size in bytes."""
        return sum(self.totals_extent) + len(self.footer())

    @property
    def totals_extent(self) -> tuple[int, int]:
        """The position and length of the totals."""
        return sum(self.table_extent), 0 if self.totals is None else self.totals[0]

    @property
    def table_extent(self) -> tuple[int, int]:
        """The position and length of the page table."""
        return self.count * POSTING_BYTES, self.pages * _TABLE_ROW_BYTES

    def pages_extent(self, pages: range) -> tuple[int, int]:
        """Return the position and length of consecutive pages."""
        position = pages.start * PAGE_BYTES
        return position, min(pages.stop * PAGE_BYTES, self.count * POSTING_BYTES) - position

    def footer(self) -> bytes:
        """Return the encoded footer."""
        start, stop, step = self.offsets.start, self.offsets.stop, self.offsets.step
        version, fields = (1, b"") if self.totals is None else (2, _TOTALS.pack(*self.totals))
        fields += _FOOTER.pack(
            _MAGIC, version, step, self.incarnation, start, stop, self.count, self.table_digest
        )
        return fields + xxh3_64_intdigest(fields).to_bytes(_DIGEST_BYTES, "little")


def read_footer(disk: Disk, name: str) -> PostingFile | None:
    """Return a file's footer, or None if it is unreadable, damaged or of another version."""
    length = _FOOTER.size + _DIGEST_BYTES
    try:
        size = disk.size(name)
        data = disk.read(name, (at := max(0, size - length - _TOTALS.size)), size - at)
    except OSError:
        return None
    if len(data) < length:
        return None
    _, version, step, incarnation, start, stop, count, digest = _FOOTER.unpack_from(data, -length)
    if not step or not 0 < stop - start <= SPAN_MAX or (stop - start) % step:
        return None
    totals = None if version == 1 else _TOTALS.unpack_from(data)
    file = PostingFile(
        range(start, stop, step), incarnation, count, digest, name.endswith(f"-{step}"), totals
    )
    return file if data.endswith(file.footer()) and (file.name, file.size) == (name, size) else None


def pages_between(table: Sequence[int], low: int, high: int) -> range:
    """Return the pages that may hold postings from `low` to `high`, given the page table."""
    count = len(table) // 2
    return range(
        max(0, bisect_right(table, low, 0, count) - 1), bisect_right(table, high, 0, count)
    )


def page_digests(data: bytes) -> array[int]:
    """Return the digest of each page of encoded postings."""
    view, starts = memoryview(data), range(0, len(data), PAGE_BYTES)
    return array("Q", [xxh3_64_intdigest(view[at : at + PAGE_BYTES]) for at in starts])


class PostingFileEncoder:
    """Encodes a posting file in consecutive pieces."""

    def __init__(self, offsets: range, incarnation: Incarnation) -> None:
        self._offsets = offsets
        self._incarnation = incarnation
        self._firsts, self._digests = array("Q"), array("Q")
        self._rest = b""
        self.position = 0
        """Where the next piece belongs in the file."""

    @property
    def table(self) -> array[int]:
        """The page table, which is complete after `finish`."""
        return self._firsts + self._digests

    def add(self, postings: bytes) -> bytes:
        """Take the next sorted postings, and return the pages that are now full."""
        data = self._rest + postings
        end = len(data) - len(data) % PAGE_BYTES
        self._rest = data[end:]
        return self._add_pages(data[:end])

    def finish(self, totals: bytes) -> tuple[PostingFile, bytes]:
        """Take the encoded totals, and return the file and its last piece."""
        pages = self._add_pages(self._rest)
        table, count = self.table.tobytes(), self.position // POSTING_BYTES
        file = PostingFile(
            self._offsets,
            self._incarnation,
            count,
            xxh3_64_intdigest(table),
            totals=(len(totals), xxh3_64_intdigest(totals)),
        )
        return file, b"".join((pages, table, totals, file.footer()))

    def _add_pages(self, data: bytes) -> bytes:
        self._firsts.extend(memoryview(data).cast("Q")[::PAGE_POSTINGS])
        self._digests += page_digests(data)
        self.position += len(data)
        return data
