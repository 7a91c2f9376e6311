"""Verifies an archiver's files before their offsets are evicted (rule `evict-only-intact`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from corfu.archiver.files.data_file import BlockRows, decode_footer
from corfu.archiver.files.file_tree import DataFile, FileTree
from corfu.archiver.files.follower import StateFollower
from corfu.archiver.files.manifest import check_digest
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import BadFileError, DiskFullError, StoreError
from corfu.formats.archive_results import VerifiedRange
from corfu.messages import StoredFile
from corfu.types import Offset, Range

from .copies import Copies

_STEP_BYTES, _STEP_FILES = 128 << 20, 32
"""A verification ends at the next file's start once it includes this much."""


def first_step(files: FileTree, offsets: Range) -> Range:
    """Return the beginning of a range that one request verifies."""
    size = 0
    for count, file in enumerate(files.overlapping(*offsets)):
        if file.start > offsets.start and (size >= _STEP_BYTES or count >= _STEP_FILES):
            return Range(offsets.start, file.start)
        size += file.stored.size
    return offsets


class RangeVerification:
    """Answers one `VerifyArchive`. A bad file is recorded as missing, which starts its repair."""

    def __init__(
        self, copies: Copies, follower: StateFollower, is_superseded: Callable[[], bool]
    ) -> None:
        self._copies = copies
        self._follower = follower
        self._is_superseded = is_superseded
        self._intact: set[str] = set()

    async def run(self, offsets: Range) -> VerifiedRange:
        """Verify the beginning of a range. May raise StoreError and UnavailableError.

        It keeps to one manifest, because the leader adds up only results about the same one.
        """
        view = await self._follower.current()
        offsets = first_step(view.manifest.files, offsets)
        return VerifiedRange(
            view.manifest.number, offsets.end, await self._unverified(view, offsets)
        )

    async def _unverified(self, view: ArchiveView, offsets: Range) -> dict[str, Offset]:
        files, root, unverified = view.manifest.files, view.status.manifest, {}
        if root is not None and not await self._has_root(view, root):
            unverified[root.name] = offsets.start
        for page in files.root.overlapping_pages(*offsets):
            if not await self._is_intact(page, partial(self._copies.verify, page)):
                unverified[page.name] = offsets.start
        # A root or a page that was replaced meanwhile has a successor that was just read back.
        unverified = {
            name: at for name, at in unverified.items() if self._copies.local.listed(name)
        }
        for file in files.overlapping(*offsets):
            if not await self._is_intact(file.stored, partial(self._read, view, file, offsets)):
                unverified[file.name] = file.start
        return unverified

    async def _has_root(self, view: ArchiveView, root: StoredFile) -> bool:
        """Verify the manifest's root. A bad one is stored again from memory, if possible."""
        copies = self._copies
        read = partial(copies.verify, root)
        if not await self._is_intact(root, read) and copies.local.listed(root.name):
            # Another version may have encoded the manifest differently.
            with suppress(BadFileError, DiskFullError):
                check_digest(root, data := view.manifest.encode())
                async with copies.locked(root.name):
                    await copies.put(root, data, frees_space=True)
        return await self._is_intact(root, read)

    async def _is_intact(self, file: StoredFile, read: Callable[[], Awaitable[None]]) -> bool:
        """Read a file, unless the result is already known."""
        copies, local = self._copies, self._copies.local
        if self._is_superseded():
            raise StoreError("it has received a later request to verify files")
        if file.name in self._intact:
            return True
        if file.name in local.missing or not (copies.is_shared or local.has(file)):
            return False
        try:
            await read()
        except BadFileError as error:
            await copies.report_damage(error, self._follower.current)
            return False
        self._intact.add(file.name)
        return True

    async def _read(self, view: ArchiveView, file: DataFile, offsets: Range) -> None:
        """Raise BadFileError unless the store returns a file's entries at these offsets."""
        if max(file.start, view.status.log_start) >= offsets.start:
            # After this eviction, the file can no longer be cut again, so all of it must be intact.
            await self._copies.verify(file.stored)
            return
        get = partial(self._copies.store.get, file.name)
        footer = await get(file.footer_at, file.stored.size - file.footer_at, fresh=True)
        for block in decode_footer(file, footer):
            if block.contents.first < offsets.end and offsets.start <= block.contents.last:
                BlockRows(file.name, block, await get(block.position, block.length))
