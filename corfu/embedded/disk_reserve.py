"""Disk space that an embedded log sets aside, so that it can delete records on a full disk."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from typing import TypeVar

from corfu.embedded.store import LocalStore
from corfu.ports import Allocate, DiskWorker, Remove
from corfu.runtime.background_disk import execute

RESERVE_NAME = "reserve"

_FREE_FILES_MIN = 32
"""The reserve is allocated once the disk has room for fewer journal files than this."""

_FULL = (errno.ENOSPC, errno.EDQUOT)

T = TypeVar("T")


class DiskReserve:
    """A file that is removed when a segment or the manifest does not fit.

    Until it is restored, the journal gets no spare files, or appends would use up its space.
    """

    def __init__(self, store: LocalStore, worker: DiskWorker) -> None:
        self._store = store
        self._worker = worker
        self._size = store.file_bytes * 5 // 4
        self._exists = store.has_reserve
        self.is_in_use = False

    async def restore(self) -> None:
        """Allocate the reserve if it is needed and fits. Raises OSError."""
        if self._exists:
            return
        store, free = self._store, self._store.free_bytes()
        # The journal needs another file before the cleaner can free its first.
        if free < self._size + (0 if self.is_in_use else 2 * store.file_bytes):
            return
        if free < _FREE_FILES_MIN * store.file_bytes:
            await execute(self._worker, Allocate(RESERVE_NAME, self._size, False))
            self._exists = True
        self.is_in_use = store.journal.spare_pool.is_paused = False

    async def call(self, write: Callable[[], Awaitable[T]]) -> T:
        """Call `write`. If the disk is full, release the reserve and call it again."""
        try:
            return await write()
        except OSError as error:
            if error.errno not in _FULL or not self._exists:
                raise
        self._exists = False
        self.is_in_use = self._store.journal.spare_pool.is_paused = True
        await execute(self._worker, Remove(RESERVE_NAME))
        return await write()
