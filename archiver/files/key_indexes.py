"""Looks keys up in the indexes of data files, through a cache.

A lookup that cannot use an index returns None, and its caller then reads the data file (rule
`key-index-is-derived`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from corfu.archiver.stores.store import BadFileError, StoreError
from corfu.types import Offset

from .catalog import FileReader, LruCache, RowSelection
from .key_index_file import HEAD, KeyIndex, directory_bytes, may_contain
from .manifest import DataFile, key_index_name

_PAGES_PER_KEY_MAX = 4
"""Bounds the work of one lookup, if a key has many entries."""

_GAP_PAGES_MAX = 16
"""Pages that are this close are read in one request."""

_ITEM_BYTES, _DIRECTORY_COST = 400, 6
"""The memory of a cache item beyond its data, and of a directory in multiples of its size."""


class KeyMatches(NamedTuple):
    """The rows of a file that may have some keys, among the offsets below `end`."""

    rows: RowSelection
    end: Offset


class KeyIndexCache:
    """What an archiver knows of the indexes. Everything is keyed by the name of the data file.

    Attributes:
        sizes: The size of each index as far as it is known, or 0 if it is missing.
        lacking: The files whose index is missing or damaged.
        damaged: The files whose index exists or has existed, but has failed a read.
        blooms: The Bloom filters of the newest files. An LRU cache would not do, because each
            lookup visits all files of a stream.
        bloom_bytes: The size of those filters.
        scanned_files: Counts the lookups that could not use an index.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bloom_bytes_max = bytes_max // 2
        self.page_bytes_max = 3 * bytes_max // 8
        self.sizes: dict[str, int] = {}
        self.lacking: dict[str, DataFile] = {}
        self.bloom_bytes = 0
        self.damaged: set[str] = set()
        self.blooms: dict[str, bytes] = {}
        self.directories = LruCache[str, KeyIndex](bytes_max // 8)
        self.pages = LruCache[tuple[str, int], bytes](self.page_bytes_max)
        self.scanned_files = 0

    def lacks(self, file: DataFile) -> bool:
        """Return True if a file is known to have no usable index."""
        return file.name in self.lacking

    def excludes(self, file: DataFile, hashes: Iterable[int]) -> bool:
        """Return True if a Bloom filter in memory shows that a file has none of these hashes."""
        return (bloom := self.blooms.get(file.name)) is not None and not may_contain(bloom, hashes)

    def totals(self, files: Sequence[DataFile]) -> tuple[int, int]:
        """Return the size of the indexes of some files, and how many are not known to exist."""
        sizes = [0 if self.lacks(file) else self.sizes.get(file.name, 0) for file in files]
        return sum(sizes), sizes.count(0)

    def set_size(self, file: DataFile, size: int) -> None:
        """Record the size of a file's index, or 0 if it is missing."""
        self.sizes[file.name] = size
        if not size:
            self.lacking[file.name] = file
        elif file.name not in self.damaged:
            self.lacking.pop(file.name, None)

    def set_bloom(self, name: str, bloom: bytes | None) -> None:
        """Keep a file's Bloom filter, or drop it."""
        self.bloom_bytes += len(bloom or b"") - len(self.blooms.pop(name, b""))
        if bloom is not None:
            self.blooms[name] = bloom

    def on_damage(self, file: DataFile) -> None:
        """Record that a file's index has failed a read."""
        self.damaged.add(file.name)
        self.lacking[file.name] = file

    def on_built(self, file: DataFile, size: int) -> None:
        """Record that a file has a new index."""
        self.forget(file.name)
        self.set_size(file, size)

    def forget(self, name: str) -> None:
        """Forget the state of a file."""
        self.sizes.pop(name, None)
        self.lacking.pop(name, None)
        self.damaged.discard(name)
        self.directories.drop(name)
        self.set_bloom(name, None)


class KeyIndexReader:
    """Reads indexes from the store, and records which are missing or damaged."""

    def __init__(
        self, store: FileReader, cache: KeyIndexCache, warn: Callable[[str], None]
    ) -> None:
        self.cache = cache
        self._store = store
        self._warn = warn

    async def find(
        self,
        file: DataFile,
        hashes: Sequence[int],
        start: Offset,
        end: Offset,
        *,
        only_last: bool = False,
    ) -> KeyMatches | None:
        """Return the rows in `[start, end)` that may have some `stream_key_hashes`.

        The result has a lower end if there are many. With `only_last`, it may instead omit any row
        but the last. Returns None if the index cannot be read.
        """
        if not self.cache.lacks(file):
            try:
                return await self._find(file, hashes, start, end, only_last=only_last)
            except StoreError as error:
                if not isinstance(error, BadFileError):
                    self._warn(
                        f"a read by key does not use its index: {error}; "
                        "check the store if this repeats"
                    )
        self.cache.scanned_files += 1
        return None

    async def _find(
        self, file: DataFile, hashes: Sequence[int], start: Offset, end: Offset, *, only_last: bool
    ) -> KeyMatches:
        index, wanted = await self.open(file), []
        for each in hashes:
            own = index.pages_of(each, start, end)
            if not only_last and len(own) > _PAGES_PER_KEY_MAX:
                end = Offset(max(start + 1, index.first_offset(own[_PAGES_PER_KEY_MAX])))
            wanted.append(own[-1:] if only_last else own[:_PAGES_PER_KEY_MAX])
        pages = await self.pages(file, index, {number for own in wanted for number in own})
        offsets: dict[int, set[Offset]] = {}
        for each, own in zip(hashes, wanted, strict=True):
            for number in own:
                for offset, block in index.postings(pages[number], each, start, end):
                    offsets.setdefault(block, set()).add(offset)
        return KeyMatches({**offsets, **dict.fromkeys(index.unindexed_blocks)}, end)

    async def open(self, file: DataFile) -> KeyIndex:
        """Return the directory of a file's index. This and the following raise StoreError."""
        cache, name = self.cache, key_index_name(file.name)
        if (index := cache.directories.get(file.name)) is None:
            try:
                head = await self._store.get(name, 0, HEAD.size)
            except BadFileError:
                if cache.sizes.get(file.name):
                    cache.on_damage(file)
                else:
                    cache.set_size(file, 0)
                raise
            with self._recording_damage(file):
                length = directory_bytes(file, head)
                index = KeyIndex(file, head, await self._store.get(name, HEAD.size, length))
            cache.directories.put(file.name, index, 2 * _ITEM_BYTES + _DIRECTORY_COST * length)
        cache.set_size(file, index.size)
        return index

    async def bloom(self, file: DataFile, index: KeyIndex) -> bytes:
        """Read the Bloom filter of an index."""
        with self._recording_damage(file):
            return index.checked_bloom(await self._store.get(index.name, *index.bloom_range))

    async def pages(
        self, file: DataFile, index: KeyIndex, numbers: Iterable[int]
    ) -> dict[int, bytes]:
        """Return at least these pages of an index, by number."""
        cached, found, missing = self.cache.pages, {}, list[range]()
        for number in sorted(numbers):
            # An index that was built again may differ, so pages are cached by their digests.
            if (page := cached.get((file.name, index.page_digests[number]))) is not None:
                found[number] = page
            else:
                is_close = missing and number - missing[-1].stop <= _GAP_PAGES_MAX
                missing.append(range(missing.pop().start if is_close else number, number + 1))
        for pages in missing:
            with self._recording_damage(file):
                data = await self._store.get(index.name, *index.byte_range(pages))
                found |= index.checked_pages(pages, data)
            for number in pages:
                key = file.name, index.page_digests[number]
                cached.put(key, found[number], _ITEM_BYTES + len(found[number]))
        return found

    @contextmanager
    def _recording_damage(self, file: DataFile) -> Iterator[None]:
        try:
            yield
        except BadFileError:
            self.cache.on_damage(file)
            raise
