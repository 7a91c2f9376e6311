"""Copies the archive from the archivers' folders to an object store, and commits the move.

The archive works as usual meanwhile, so the files are copied in passes. Only the last pass keeps
this worker from committing. It reads every file back, also those that were already in the store.
"""

from __future__ import annotations

import asyncio
import io
import math
from collections.abc import Iterator
from contextlib import suppress

from corfu.archiver.copies.copies import Copies
from corfu.archiver.copies.key_indexer import stored_index
from corfu.archiver.copies.peers import CHUNK_BYTES
from corfu.archiver.copies.shared_store import check_shared_store
from corfu.archiver.files.follower import StateFollower
from corfu.archiver.files.key_index_file import build_key_index
from corfu.archiver.files.manifest import DataFile, check_digest, is_placeholder, key_index_name
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import BadFileError, FileError
from corfu.client.log_client import LogClient
from corfu.errors import ConflictError
from corfu.formats.compression import EntryCodec
from corfu.messages import MOVE_BYTES_COUNTER, MOVE_PASSES_COUNTER

from .publisher import OutdatedError, Publisher

_LAST_PASS_FILES = 4
"""A pass is the last if it has at most the size of this many full files."""

_LAST_PASS_COUNT_MAX = 64

_CONCURRENT_FILES, _CONCURRENT_COUNT_MAX = 2, 16
"""Files are copied together up to the size of this many full ones, and up to this number.

Each copy takes several round trips, which would limit the rate of small files.
"""

_CLEANUP_S = 10.0
"""Replaced files are deleted from the store this often, because a purge waits for that."""


class ArchiveMover:
    """One move, for as long as this archiver is the worker."""

    def __init__(
        self,
        target: Copies,
        source: Copies,
        follower: StateFollower,
        publisher: Publisher,
        codec: EntryCodec,
        log: LogClient,
        file_bytes: int,
    ) -> None:
        assert target.is_shared
        assert not source.is_shared
        self._target, self._source = target, source
        self._follower = follower
        self._publisher = publisher
        self._codec = codec
        self._log = log
        self._now = log.endpoint.now
        self._last_pass_bytes = _LAST_PASS_FILES * file_bytes
        self._concurrent_bytes = _CONCURRENT_FILES * file_bytes
        self._verified: set[str] = set()
        self._bytes_left = 0
        self._finished_pass_bytes = math.inf
        self._passes_without_progress = 0

    def counts(self) -> dict[str, int]:
        """Return the counters from which an operator's command shows the progress."""
        return {
            MOVE_BYTES_COUNTER: self._bytes_left,
            MOVE_PASSES_COUNTER: self._passes_without_progress,
        }

    async def run_pass(self, url: str) -> bool:
        """Copy the files that the store at `url` lacks. Return True if the move is committed.

        May raise ConflictError, StoreError and UnavailableError.
        """
        await self._target.list_files()
        view = await self._follower.current()
        await self._target.delete_garbage(view)
        lacking = self._lacking(view)
        size = sum(file.stored.size for file in lacking)
        if size <= self._last_pass_bytes and len(lacking) <= _LAST_PASS_COUNT_MAX:
            await check_shared_store(self._log, self._target.store, url, self._target.own_id)
            try:
                await self._publisher.publish_move(url, self._target, self._copy_rest)
            except OutdatedError as error:
                # Unlike an outdated step, a refusal can last, so the operator must see it.
                raise ConflictError(str(error)) from error
            return True
        is_smaller = size < self._finished_pass_bytes
        self._passes_without_progress = 0 if is_smaller else self._passes_without_progress + 1
        # A pass that fails says nothing about the speed.
        self._finished_pass_bytes = math.inf
        await self._copy_all(lacking)
        self._finished_pass_bytes = size
        return False

    def _lacking(self, view: ArchiveView) -> list[DataFile]:
        stored = self._target.local
        return [
            file
            for file in view.manifest.files
            if not is_placeholder(file.stored)
            and not (stored.has(file.stored) and file.name in self._verified)
        ]

    async def _copy_rest(self, view: ArchiveView) -> None:
        await self._copy_all(self._lacking(view))
        if self._lacking(view):
            raise OutdatedError("another worker has replaced a file")
        pages = {page: await self._source.read_whole(page) for page in view.manifest.pages()}
        await self._target.put_pages(pages, frees_space=False)

    async def _copy_all(self, files: list[DataFile]) -> None:
        """Copy the files that are still listed. One that cannot be read does not stop the rest."""
        failures: list[FileError] = []
        cleaned_at = self._now()
        self._bytes_left = sum(file.stored.size for file in files)
        for batch in _batches(files, self._concurrent_bytes):
            results = await asyncio.gather(*map(self._copy, batch), return_exceptions=True)
            for file, error in zip(batch, results, strict=True):
                if error is None:
                    self._bytes_left -= file.stored.size
                elif isinstance(error, FileError):
                    failures.append(error)
                else:
                    raise error
            if self._now() - cleaned_at >= _CLEANUP_S:
                await self._target.delete_garbage(await self._follower.current())
                cleaned_at = self._now()
        if failures:
            await self._follower.current()
        for failure in failures:
            if self._source.local.listed(failure.name):
                raise failure

    async def _copy(self, file: DataFile) -> None:
        target = self._target
        if not self._source.local.listed(file.name):
            return
        if target.local.has(file.stored) and key_index_name(file.name) in target.local.sizes:
            with suppress(BadFileError):
                await target.verify_or_repair(file.stored)
                self._verified.add(file.name)
                return
        # A purge waits for the lock, since the file may be replaced before it is in the store.
        async with target.locked(file.name):
            if not self._source.local.listed(file.name):
                return
            data = await self._read(file)
            await target.store_new(file.stored, data, 1, frees_space=False)
        index = await build_key_index(file, data, self._codec)
        await target.put(stored_index(file, index), index, frees_space=False)
        self._verified.add(file.name)

    async def _read(self, file: DataFile) -> bytes:
        buffer, size = io.BytesIO(), file.stored.size
        try:
            for at in range(0, size, CHUNK_BYTES):
                length = min(CHUNK_BYTES, size - at)
                buffer.write(await self._source.reader.get(file.name, at, length))
            check_digest(file.stored, data := buffer.getvalue())
        except BadFileError as error:
            self._source.on_damage(error)
            raise
        return data


def _batches(files: list[DataFile], bytes_max: int) -> Iterator[list[DataFile]]:
    """Divide files into lists that are copied concurrently. A larger file is alone in its list."""
    batch, size = list[DataFile](), 0
    for file in files:
        if batch and (size + file.stored.size > bytes_max or len(batch) == _CONCURRENT_COUNT_MAX):
            yield batch
            batch, size = [], 0
        batch.append(file)
        size += file.stored.size
    if batch:
        yield batch
