"""Disk access for the pages of the offset index: blocking in recovery, and asynchronous later."""

from __future__ import annotations

import errno
from array import array
from collections.abc import Callable
from typing import TypeVar

from corfu.journal.execute import execute_all
from corfu.ports import Disk, DiskWorker, Remove
from corfu.runtime.background_disk import execute, fetch

from .index import PagedOutError
from .index_pages import IndexPages, Page

T = TypeVar("T")

_WRITES_PER_STEP = 8


class BlockingIndex:
    """An offset index that waits for its pages. Its methods raise OSError if one is unreadable."""

    def __init__(self, pages: IndexPages, disk: Disk) -> None:
        self._pages = pages
        self._index = pages.index
        self._disk = disk

    def call(self, operation: Callable[[], T]) -> T:
        """Repeat an operation until it finds all the blocks that it needs."""
        pinned: list[Page] = []
        try:
            while True:
                try:
                    return operation()
                except PagedOutError as error:
                    missing = self._pages.pin(error)
                pinned += missing
                for page in missing:
                    if not self._pages.page_in(page, self._disk.read(*page.extent)):
                        raise OSError(errno.EIO, self._pages.damage)
        finally:
            self._pages.unpin(pinned)

    def get(self, offset: int) -> int:
        """See `OffsetIndex`."""
        try:
            return self._index.get(offset)
        except PagedOutError:
            return self.call(lambda: self._index.get(offset))

    def set(self, offset: int, cell: int) -> int:
        """See `OffsetIndex`."""
        try:
            return self._index.set(offset, cell)
        except PagedOutError:
            return self.call(lambda: self._index.set(offset, cell))

    def load(self, serial: int, offsets: array[int], cells: array[int]) -> None:
        """See `OffsetIndex`."""
        self.call(lambda: self._index.load(serial, offsets, cells))

    def shrink(self, free_bytes_min: int) -> None:
        """Page out the blocks beyond the limit, while the disk has that much free space."""
        while (writes := self._pages.next_writes()) and self._disk.free_bytes() >= free_bytes_min:
            try:
                execute_all(self._disk, list(writes.values()))
            except OSError as error:
                # A unit must start on a full disk. `IndexPager` tries again, and logs a failure.
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    return
                raise
            self._pages.written(writes)


class IndexPager:
    """Writes and removes the page files of a running unit, and reads pages for background tasks."""

    def __init__(self, pages: IndexPages, worker: DiskWorker, log: Callable[[str], None]) -> None:
        self._pages = pages
        self._worker = worker
        self._log = log
        self._logged_errno: int | None = None

    async def call(self, operation: Callable[[], T]) -> T:
        """Repeat an operation until it finds all the blocks that it needs.

        Raises:
            OSError: A page is missing or damaged.
        """
        pinned: list[Page] = []
        try:
            while True:
                try:
                    return operation()
                except PagedOutError as error:
                    missing = self._pages.pin(error)
                pinned += missing
                for page in missing:
                    if not self._pages.page_in(page, await fetch(self._worker, *page.extent)):
                        raise OSError(errno.EIO, self._pages.damage)
        finally:
            self._pages.unpin(pinned)

    async def step(self, *, is_reclaiming: bool, has_room: bool) -> bool:
        """Remove trimmed page files, and page out some blocks. Return True if it wrote any."""
        try:
            for name in () if is_reclaiming else self._pages.take_trimmed_files():
                await execute(self._worker, Remove(name))
            for count in range(_WRITES_PER_STEP):
                if not (writes := self._pages.next_writes()):
                    return count > 0
                if not has_room:
                    self._report(
                        OSError(errno.ENOSPC, "the remaining disk space is kept for entries")
                    )
                    return False
                await execute(self._worker, *writes.values())
                self._pages.written(writes)
                self._logged_errno = None
        except OSError as error:
            self._report(error)
            return False
        return True

    def _report(self, error: OSError) -> None:
        if error.errno != self._logged_errno:
            self._log(
                f"the offset index is not paged out, so it takes more memory: {error}; "
                "check the disk space"
            )
        self._logged_errno = error.errno
