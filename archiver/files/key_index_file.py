"""The format of a key index, which lists the entries of each stream and key in one data file.

    head, directory, Bloom filter, pages of sorted postings

A *posting* is a big-endian integer with the hash of a stream and key, an offset, and the number of
the data file's block that has this offset. Every part has a digest. No I/O.
"""

from __future__ import annotations

import asyncio
import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from functools import cache

from msgspec import DecodeError, Struct, msgpack
from xxhash import xxh3_64_intdigest

from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.store import BadFileError
from corfu.formats.archive_filter import KEY_HASH_MASK
from corfu.formats.archived_entry import decode_rows
from corfu.formats.compression import EntryCodec
from corfu.formats.record_keys import key_hash
from corfu.messages import UNKNOWN_STREAM
from corfu.types import Offset, StreamId

from .data_file import BlockRows, decode_footer
from .entries import UnreadableError, expanded_size, keys_by_stream
from .manifest import DataFile, key_index_name

HEAD = struct.Struct("<8sHIQ")
"""The magic, the version, and the length and digest of the directory."""

_MAGIC, _VERSION = b"CORFUKEY", 1
_DIRECTORY_BYTES_MAX = 16 << 20

_HASH_BITS = 32
_STREAM_FACTOR = 0x9E3779B1
_PAGE_POSTINGS = 1024

_POSTINGS_MAX = 8_000_000
"""Bounds the memory of a build, if a file is highly compressed. Further blocks are not indexed."""

_BUCKET_SHIFT = 24
"""Postings are sorted in buckets of hashes that differ only in this many low bits."""

_ROW_ITEMS = 8
"""Decoding a row's labels takes about as long as indexing this many keys."""

_WORD = struct.Struct("<Q")
_KEYS_PER_WORD, _BITS_PER_KEY, _MASKS = 4, 6, 4096


def stream_key_hashes(stream: StreamId, key_hashes: Iterable[int]) -> list[int]:
    """Return the hashes under which an index lists some keys of a stream."""
    seed = stream * _STREAM_FACTOR
    return [(each + seed) & KEY_HASH_MASK for each in key_hashes]


@cache
def _bloom_masks() -> list[int]:
    digests = (xxh3_64_intdigest(b"", seed) for seed in range(_MASKS))
    return [sum({1 << (each >> 6 * n & 63) for n in range(_BITS_PER_KEY)}) for each in digests]


def may_contain(bloom: bytes, hashes: Iterable[int]) -> bool:
    """Return False if a Bloom filter has none of these hashes. A hash's bits share one word."""
    masks, words = _bloom_masks(), len(bloom) // _WORD.size
    for each in hashes:
        mask, at = masks[each % _MASKS], _WORD.size * (each * words >> _HASH_BITS)
        if _WORD.unpack_from(bloom, at)[0] & mask == mask:
            return True
    return False


class _Directory(Struct, frozen=True, array_like=True, gc=False):
    start: Offset
    offset_bits: int
    block_bits: int
    unindexed_blocks: list[int]
    bloom_bytes: int
    bloom_digest: int
    postings: int
    page_firsts: list[bytes]
    page_digests: list[int]


def _damaged(file: DataFile, part: str) -> BadFileError:
    return BadFileError(key_index_name(file.name), f"has a damaged {part}")


def directory_bytes(file: DataFile, head: bytes) -> int:
    """Return the length of the directory that follows a head. Raises BadFileError."""
    magic, version, length, _ = HEAD.unpack(head)
    if (magic, version) != (_MAGIC, _VERSION) or not 0 < length <= _DIRECTORY_BYTES_MAX:
        raise _damaged(file, "head, or an unknown version")
    return int(length)


class KeyIndex:
    """The verified directory of an index, which locates and verifies the other parts.

    Attributes:
        name: The name of the index file.
        size: Its size in bytes.
        pages: The numbers of its pages.
        page_digests: The digest of each page.
        bloom_range: The position and length of its Bloom filter.
        unindexed_blocks: The blocks that may have any key, because a row's keys are unknown.
    """

    def __init__(self, file: DataFile, head: bytes, directory: bytes) -> None:
        """Raises BadFileError if the directory is damaged, or that of another data file."""
        if xxh3_64_intdigest(directory, file.footer_digest) != HEAD.unpack(head)[3]:
            raise _damaged(file, "directory")
        try:
            own = self._directory = msgpack.decode(directory, type=_Directory)
        except DecodeError as error:
            raise _damaged(file, "directory") from error
        self._file = file
        self._width = (_HASH_BITS + own.offset_bits + own.block_bits) // 8
        self.name = key_index_name(file.name)
        self.bloom_range = HEAD.size + len(directory), own.bloom_bytes
        self.size = sum(self.bloom_range) + own.postings * self._width
        self.pages = range(len(own.page_digests))
        self.page_digests = own.page_digests
        self.unindexed_blocks = own.unindexed_blocks

    def checked_bloom(self, data: bytes) -> bytes:
        """Return the file's filter, given the bytes at `bloom_range`. Raises BadFileError."""
        if xxh3_64_intdigest(data) != self._directory.bloom_digest:
            raise _damaged(self._file, "Bloom filter")
        return b"\xff" * _WORD.size if self.unindexed_blocks else data

    def byte_range(self, pages: range) -> tuple[int, int]:
        """Return the position and length of consecutive pages."""
        page_bytes = _PAGE_POSTINGS * self._width
        position = sum(self.bloom_range) + pages.start * page_bytes
        return position, min(len(pages) * page_bytes, self.size - position)

    def checked_pages(self, pages: range, data: bytes) -> dict[int, bytes]:
        """Split the bytes at a `byte_range` into pages, by number. Raises BadFileError."""
        found = dict(zip(pages, _split_pages(data, self._width), strict=True))
        digests = self.page_digests
        if any(xxh3_64_intdigest(page) != digests[number] for number, page in found.items()):
            raise _damaged(self._file, "page")
        return found

    def _bound(self, hash_: int, offset: Offset) -> bytes:
        own = self._directory
        # No posting has the highest relative offset, so it is a valid exclusive end.
        relative = min(max(offset - own.start, 0), (1 << own.offset_bits) - 1)
        return ((hash_ << own.offset_bits | relative) << own.block_bits).to_bytes(self._width)

    def _decode(self, posting: bytes) -> tuple[Offset, int]:
        own = self._directory
        rest, block = divmod(int.from_bytes(posting[_HASH_BITS // 8 :]), 1 << own.block_bits)
        return Offset(own.start + rest), block

    def pages_of(self, hash_: int, start: Offset, end: Offset) -> range:
        """Return the pages that may have postings of a hash in `[start, end)`."""
        firsts = self._directory.page_firsts
        first = max(0, bisect_right(firsts, self._bound(hash_, start)) - 1)
        return range(first, bisect_left(firsts, self._bound(hash_, end)))

    def first_offset(self, page: int) -> Offset:
        """Return the offset of a page's first posting."""
        return self._decode(self._directory.page_firsts[page])[0]

    def postings(
        self, page: bytes, hash_: int, start: Offset, end: Offset
    ) -> list[tuple[Offset, int]]:
        """Return the offset and block of each of a hash's postings in a page and a range."""
        width = self._width
        positions = range(0, len(page), width)
        first, last = (
            bisect_left(positions, self._bound(hash_, edge), key=lambda at: page[at : at + width])
            for edge in (start, end)
        )
        return [self._decode(page[at : at + width]) for at in positions[first:last]]


def _split_pages(data: bytes, width: int) -> list[bytes]:
    page_bytes = _PAGE_POSTINGS * width
    return [data[at : at + page_bytes] for at in range(0, len(data), page_bytes)]


async def build_key_index(file: DataFile, data: bytes, codec: EntryCodec) -> bytes:
    """Return the index of a data file with this content. Raises BadFileError if that is damaged."""
    blocks = decode_footer(file, data[file.footer_at :])
    writer = _IndexWriter(file, len(blocks), codec)
    for number, block in enumerate(blocks):
        own = data[block.position : block.position + block.length]
        await writer.add(number, BlockRows(file.name, block, own))
    return await writer.finish()


class _IndexWriter:
    def __init__(self, file: DataFile, blocks: int, codec: EntryCodec) -> None:
        self._file = file
        self._codec = codec
        self._pacer = Pacer()
        self._block_bits = (blocks - 1).bit_length()
        self._place_bits = -(-((file.end - file.start).bit_length() + self._block_bits) // 8) * 8
        self._places: list[int] = []
        """The offset and block of each row with keys, as the low bits of a posting."""
        self._buckets = [array("Q") for _ in range(1 << _HASH_BITS - _BUCKET_SHIFT)]
        """Each element has an index into `_places` above the bits of a hash."""
        self._count = 0
        self._unindexed: list[int] = []

    async def add(self, number: int, block: BlockRows) -> None:
        if UNKNOWN_STREAM in block.contents.streams or not await self._add_rows(number, block):
            self._unindexed.append(number)
            await asyncio.sleep(0)

    async def _add_rows(self, number: int, block: BlockRows) -> bool:
        """Add the keys of a block's rows. Return False if some may be missing."""
        buckets, start = self._buckets, self._file.start
        for row in decode_rows(block.data):
            try:
                streams = keys_by_stream(row, self._codec, self._pacer.add)
            except UnreadableError:
                return False
            place, before = len(self._places) << _HASH_BITS, self._count
            for stream, keys in streams.items():
                self._count += len(keys)
                for each in stream_key_hashes(stream, map(key_hash, keys)):
                    buckets[each >> _BUCKET_SHIFT].append(place | each)
            if self._count > before:
                self._places.append((row.offset - start) << self._block_bits | number)
            if self._pacer.is_due(expanded_size(row), _ROW_ITEMS + self._count - before):
                await asyncio.sleep(0)
            if self._count > _POSTINGS_MAX:
                return False
        return True

    async def finish(self) -> bytes:
        places, bits, parts, hashes = self._places, self._place_bits, [], []
        width = (_HASH_BITS + bits) // 8
        for bucket in filter(None, self._buckets):
            own = sorted([(e & KEY_HASH_MASK) << bits | places[e >> _HASH_BITS] for e in bucket])
            parts.append(b"".join([each.to_bytes(width) for each in own]))
            hashes.append(array("I", {each & KEY_HASH_MASK for each in bucket}))
            del bucket[:]
            if self._pacer.is_due(0, len(own)):
                await asyncio.sleep(0)
        bloom, pages = await self._bloom(hashes), _split_pages(b"".join(parts), width)
        directory = _Directory(
            self._file.start, bits - self._block_bits, self._block_bits, self._unindexed,
            len(bloom), xxh3_64_intdigest(bloom), self._count,
            [page[:width] for page in pages], [*map(xxh3_64_intdigest, pages)],
        )  # fmt: skip
        digest = xxh3_64_intdigest(encoded := msgpack.encode(directory), self._file.footer_digest)
        return b"".join([HEAD.pack(_MAGIC, _VERSION, len(encoded), digest), encoded, bloom, *pages])

    async def _bloom(self, buckets: Sequence[Sequence[int]]) -> bytes:
        count, masks = 1 + sum(map(len, buckets)) // _KEYS_PER_WORD, _bloom_masks()
        words = [0] * count
        for hashes in buckets:
            for each in hashes:
                words[each * count >> _HASH_BITS] |= masks[each % _MASKS]
            if self._pacer.is_due(0, len(hashes) // 4):
                await asyncio.sleep(0)
        return struct.pack(f"<{count}Q", *words)
