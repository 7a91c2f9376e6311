"""Builds the key indexes of data files, and loads the newest ones before reads need them.

The worker indexes a new file before its commit. Any other missing index is built in the background:
by each owner of the data file, or by the worker for an object store. A damaged one is built again
by the owner that finds the damage.
"""

from __future__ import annotations

import io
import math
from collections.abc import Callable, Sequence

from xxhash import xxh3_64_intdigest

from corfu.formats.compression import EntryCodec
from corfu.messages import StoredFile

from .catalog import FOOTER_COST, Catalog
from .copies import Copies
from .file_readers import BackgroundReader
from .follower import StateFollower
from .key_index_file import build_key_index
from .key_indexes import KeyIndexCache, KeyIndexReader
from .manifest import DataFile, key_index_name
from .store import BadFileError, FileError, StoreError
from .view import ArchiveView

_START_DELAY_S = 5.0
"""After a start, the store first serves the readers that have been waiting."""

_READ_BYTES, _BUILD_BYTES_PER_S = 1 << 20, 64 << 20
"""A background build reads this much at a time, and then pauses as if it had read at this rate."""

_RETRY_S = 30.0
"""Time until a failed step is repeated, or the store is listed again while an index is missing."""

_LISTING_S = 600.0

_LOAD_S = 10.0
"""Loading is interrupted after this long, so that builds and newer files do not wait for it."""


def _stored(file: DataFile, index: bytes) -> StoredFile:
    return StoredFile(key_index_name(file.name), len(index), xxh3_64_intdigest(index))


class KeyIndexer:
    """The work of one archiver on key indexes."""

    def __init__(
        self,
        cache: KeyIndexCache,
        catalog: Catalog,
        codec: EntryCodec,
        copies: Copies,
        follower: StateFollower,
        *,
        now: Callable[[], float],
        warn: Callable[[str], None],
    ) -> None:
        self._cache = cache
        self._catalog = catalog
        self._codec = codec
        self._copies = copies
        self._follower = follower
        self._now, self._warn = now, warn
        self._store = BackgroundReader(copies.reader)
        self._reader = KeyIndexReader(self._store, cache, warn)
        self._listed_at = -math.inf
        self._repaired = 0
        """`Copies.repaired` at the last listing. Those files arrive without their indexes."""
        self._build_at = now() + _START_DELAY_S
        self._loaded: int | None = None
        """The number of the manifest whose indexes are loaded."""
        self._failed: set[str] = set()
        """The files that are skipped until the next listing, because they could not be read."""

    async def index_new(self, file: DataFile, data: bytes) -> None:
        """Store the index of a new file on its owners. A failure does not fail the commit."""
        try:
            index = await build_key_index(file, data, self._codec)
            await self._copies.store_new(_stored(file, index), index, 1, frees_space=False)
            self._cache.on_built(file, len(index))
        except StoreError as error:
            self._warn(f"a key index is postponed: {error}")

    async def _put(self, file: DataFile, index: bytes) -> StoredFile:
        stored = _stored(file, index)
        await self._copies.put(stored, index, frees_space=False)
        self._cache.on_built(file, len(index))
        return stored

    async def step(self, view: ArchiveView, *, is_worker: bool) -> float | None:
        """Load new indexes, and build a missing one. Return the pause after a build, or None.

        Raises:
            StoreError: The store cannot be listed or written.
        """
        cache, files = self._cache, view.manifest.files
        is_complete = not (cache.damaged or self._failed) and all(cache.sizes.values())
        is_complete &= self._repaired == self._copies.repaired
        if self._now() - self._listed_at >= (_LISTING_S if is_complete else _RETRY_S):
            await self._list(files)
            self._listed_at, self._loaded, self._failed = self._now(), None, set()
        if self._loaded != view.manifest.number and await self._load(files):
            self._loaded = view.manifest.number
        if is_complete or self._now() < self._build_at:
            return None
        skipped = self._failed | self._copies.local.missing.keys()
        builds_missing = is_worker or not self._copies.is_shared
        for file in filter(cache.lacks, reversed(files)):
            is_here = file.name not in skipped and self._copies.local.owns(file.name)
            if is_here and (builds_missing or file.name in cache.damaged):
                await self._build(file)
                return file.stored.size / _BUILD_BYTES_PER_S
        return None

    async def _list(self, files: Sequence[DataFile]) -> None:
        cache, self._repaired = self._cache, self._copies.repaired
        sizes = await self._copies.list_files()
        for file in files:
            if self._copies.local.owns(file.name):
                cache.sizes[file.name] = sizes.get(key_index_name(file.name), 0)
            elif cache.lacks(file):
                # Its owners may have built it since, or another owner's copy may be intact.
                self._copies.reader.on_damage(key_index_name(file.name))
                cache.on_built(file, 0)
                del cache.sizes[file.name]

    async def _build(self, file: DataFile) -> None:
        buffer, size = io.BytesIO(), file.stored.size
        try:
            for at in range(0, size, _READ_BYTES):
                buffer.write(await self._store.get(file.name, at, min(_READ_BYTES, size - at)))
            index = await build_key_index(file, buffer.getvalue(), self._codec)
        except FileError as error:
            self._failed.add(file.name)
            if await self._is_listed(file):
                self._warn(f"a key index is postponed: {error}")
                if isinstance(error, BadFileError):
                    self._copies.on_damage(error)
            return
        was_damaged = file.name in self._cache.damaged
        self._build_at = self._now() + _RETRY_S
        stored = await self._put(file, index)
        self._build_at, self._loaded = self._now(), None
        if not await self._is_listed(file):
            # The worker has replaced the file meanwhile, and may not know of this index.
            await self._copies.delete(stored.name)
        elif was_damaged:
            self._warn(f"{stored.name} was missing or damaged, and is rebuilt")

    async def _is_listed(self, file: DataFile) -> bool:
        await self._follower.current()
        return self._copies.local.listed(file.name) is not None

    async def _load(self, files: Sequence[DataFile]) -> bool:
        """Load the indexes of the newest files, as far as they fit. Return False if interrupted."""
        cache, names = self._cache, {file.name for file in files}
        cache.keep_only(names)
        self._store.keep_only(names)
        bloom_room, page_room = cache.bloom_bytes_max, cache.page_bytes_max
        until = self._now() + _LOAD_S
        for file in reversed(files):
            page_room -= FOOTER_COST * (file.stored.size - file.footer_at)
            is_loaded = file.name in cache.sizes and (bloom_room <= 0 or file.name in cache.blooms)
            is_readable = not cache.lacks(file) and file.name not in self._failed
            if is_readable and not is_loaded and self._now() < until:
                await self._load_one(file, page_room)
            if bloom_room <= 0:
                cache.blooms.pop(file.name, None)
            page_room -= cache.sizes.get(file.name, 0)
            bloom_room -= len(cache.blooms.get(file.name, b""))
        return self._now() < until

    async def _load_one(self, file: DataFile, page_room: int) -> None:
        """Load a Bloom filter, and also the pages and the data file's footer if there is room."""
        try:
            index = await self._reader.open(file)
            self._cache.blooms[file.name] = await self._reader.bloom(file, index)
            if index.size <= page_room and self._copies.local.owns(file.name):
                await self._reader.pages(file, index, index.pages)
                await self._catalog.blocks(file)
        except FileError:
            # A missing or damaged index is built next. Reads report any other failure.
            if not self._cache.lacks(file):
                self._failed.add(file.name)
