"""Builds the key indexes of data files, and loads the newest ones before reads need them.

A task indexes its new file before the commit. Any other missing index is built in the background:
by each owner of the data file, or by one archiver for an object store. A damaged one is built
again by the owner that finds the damage.
"""

from __future__ import annotations

import io
import math
from collections.abc import Callable

from xxhash import xxh3_64_intdigest

from corfu.archiver.files.catalog import FOOTER_COST, Catalog
from corfu.archiver.files.file_readers import BackgroundReader
from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.files.follower import StateFollower
from corfu.archiver.files.key_index_file import build_key_index
from corfu.archiver.files.key_indexes import KeyIndexCache, KeyIndexReader
from corfu.archiver.files.manifest import DataFile, key_index_name
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import BadFileError, FileError, StoreError
from corfu.formats.compression import EntryCodec
from corfu.messages import StoredFile

from .copies import Copies

_START_DELAY_S = 5.0
"""After a start, the store first serves the readers that have been waiting."""

_READ_BYTES, _BUILD_BYTES_PER_S = 1 << 20, 64 << 20
"""A background build reads this much at a time, and then pauses as if it had read at this rate."""

_RETRY_S = 30.0
"""Time until a failed step is repeated, or a missing index is looked for again."""

_LISTING_S = 600.0

_FILES_PER_REQUEST = 1000
"""Listing this many files costs about as much as looking for one."""

_LOAD_S = 10.0
"""Loading is interrupted after this long, so that builds and newer files do not wait for it."""


def stored_index(file: DataFile, index: bytes) -> StoredFile:
    """Describe the file that holds a data file's key index."""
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
        self._listed_at = self._retried_at = -math.inf
        self._repaired = 0
        """`Copies.repaired` at the last listing. Those files arrive without their indexes."""
        self._build_at = now() + _START_DELAY_S
        self._files = FileTree()
        self._unloaded = FileTree()
        """Those of `_files` that `_load` has yet to visit."""
        self._blooms_from = 0
        """Files that start below this offset have no Bloom filter in memory."""
        self._page_room = 0
        self._failed: set[str] = set()
        """The files that are skipped until the next listing, because they could not be read."""

    async def index_new(self, file: DataFile, data: bytes) -> None:
        """Store the index of a new file on its owners. A failure does not fail the commit."""
        if not self._copies.has_room_for_index(file.name):
            return
        try:
            index = await build_key_index(file, data, self._codec)
            await self._copies.store_new(stored_index(file, index), index, 1, frees_space=False)
            self._cache.on_built(file, len(index))
        except StoreError as error:
            self._warn(f"a key index is postponed: {error}; reads by key scan the file meanwhile")

    async def _put(self, file: DataFile, index: bytes) -> StoredFile:
        stored = stored_index(file, index)
        await self._copies.put(stored, index, frees_space=False)
        self._cache.on_built(file, len(index))
        return stored

    async def step(self, view: ArchiveView, builds: Callable[[str], bool]) -> float | None:
        """Load new indexes, and build a missing one. Return the pause after a build, or None.

        `builds` selects the files of an object store whose missing indexes this archiver builds.

        Raises:
            StoreError: The store cannot be listed or written.
        """
        cache, copies = self._cache, self._copies
        self._follow(view.manifest.files)
        is_complete = not (cache.lacking or self._failed) and self._repaired == copies.repaired
        if self._now() - self._listed_at >= _LISTING_S:
            await self._list()
        elif not is_complete and self._now() - self._retried_at >= _RETRY_S:
            await self._retry()
        await self._load()
        if is_complete or self._now() < self._build_at:
            return None
        for name, file in reversed(cache.lacking.items()):
            builds_missing = not copies.is_shared or builds(name)
            is_wanted = (builds_missing or name in cache.damaged) and name not in self._failed
            is_here = is_wanted and name not in copies.local.missing and copies.local.owns(name)
            if is_here and file in self._files:
                if not copies.has_room_for_index(name):
                    break
                await self._build(file)
                return file.stored.size / _BUILD_BYTES_PER_S
        return None

    def _follow(self, files: FileTree) -> None:
        added, removed = files.changes_since(self._files)
        self._files, self._unloaded = files, self._unloaded.edited(added, removed)
        for file in removed:
            if file not in files:
                self._cache.forget(file.name)
        self._store.keep_only(self._copies.local.listed)

    async def _retry(self) -> None:
        """Look for the lacking indexes again, one by one if that is cheaper than a listing."""
        cache, files = self._cache, list(self._cache.lacking.values())
        has_others = self._failed or cache.damaged or self._repaired != self._copies.repaired
        if has_others or len(files) * _FILES_PER_REQUEST > len(self._files):
            await self._list()
            return
        for file in files:
            cache.forget(file.name)
        self._unloaded = self._unloaded.edited(file for file in files if file in self._files)
        self._retried_at = self._now()

    async def _list(self) -> None:
        cache, self._repaired = self._cache, self._copies.repaired
        sizes = await self._copies.list_files()
        for name in {*cache.sizes, *cache.lacking} - {file.name for file in self._files}:
            cache.forget(name)
        for file in self._files:
            if self._copies.local.owns(file.name):
                cache.set_size(file, sizes.get(key_index_name(file.name), 0))
            elif cache.lacks(file):
                # Its owners may have built it since, or another owner's copy may be intact.
                self._copies.reader.on_damage(key_index_name(file.name))
                cache.forget(file.name)
        self._listed_at = self._retried_at = self._now()
        self._unloaded, self._blooms_from, self._failed = self._files, 0, set()
        self._page_room = cache.page_bytes_max

    async def _build(self, file: DataFile) -> None:
        buffer, size = io.BytesIO(), file.stored.size
        try:
            for at in range(0, size, _READ_BYTES):
                buffer.write(await self._store.get(file.name, at, min(_READ_BYTES, size - at)))
            index = await build_key_index(file, buffer.getvalue(), self._codec)
        except FileError as error:
            self._failed.add(file.name)
            if await self._is_listed(file):
                self._warn(
                    f"a key index is postponed: {error}; reads by key scan the file meanwhile"
                )
                if isinstance(error, BadFileError):
                    self._copies.on_damage(error)
            return
        was_damaged = file.name in self._cache.damaged
        self._build_at = self._now() + _RETRY_S
        stored = await self._put(file, index)
        self._build_at, self._unloaded = self._now(), self._unloaded.edited([file])
        if not await self._is_listed(file):
            # The worker has replaced the file meanwhile, and may not know of this index.
            await self._copies.delete_unlisted(stored.name)
        elif was_damaged:
            self._warn(
                f"{stored.name} was missing or damaged, and is rebuilt; "
                "check the disk if this repeats"
            )

    async def _is_listed(self, file: DataFile) -> bool:
        await self._follower.current()
        return self._copies.local.listed(file.name) is not None

    async def _load(self) -> None:
        """Load the indexes of the newest files, as far as they fit, for a limited time."""
        cache, until, visited = self._cache, self._now() + _LOAD_S, list[DataFile]()
        for file in reversed(self._unloaded):
            self._page_room -= FOOTER_COST * (file.stored.size - file.footer_at)
            lacks_bloom = file.start >= self._blooms_from and file.name not in cache.blooms
            is_readable = not cache.lacks(file) and file.name not in self._failed
            if is_readable and (lacks_bloom or file.name not in cache.sizes):
                if self._now() >= until:
                    self._unloaded = self._unloaded.edited((), visited)
                    return
                await self._load_one(file, self._page_room)
                self._drop_oldest_blooms(file)
            self._page_room -= cache.sizes.get(file.name, 0)
            visited.append(file)
        self._unloaded, self._page_room = FileTree(), cache.page_bytes_max

    def _drop_oldest_blooms(self, loaded: DataFile) -> None:
        cache = self._cache
        if loaded.start < self._blooms_from:
            cache.set_bloom(loaded.name, None)
        if cache.bloom_bytes > cache.bloom_bytes_max:
            for file in self._files.starting_from(self._blooms_from):
                if cache.bloom_bytes <= cache.bloom_bytes_max and file.start >= self._blooms_from:
                    break
                cache.set_bloom(file.name, None)
                self._blooms_from = file.start + 1

    async def _load_one(self, file: DataFile, page_room: int) -> None:
        """Load a Bloom filter, and also the pages and the data file's footer if there is room."""
        try:
            index = await self._reader.open(file)
            self._cache.set_bloom(file.name, await self._reader.bloom(file, index))
            if index.size <= page_room and self._copies.local.owns(file.name):
                await self._reader.pages(file, index, index.pages)
                await self._catalog.blocks(file)
        except FileError:
            # A missing or damaged index is built next. Reads report any other failure.
            if not self._cache.lacks(file):
                self._failed.add(file.name)
