"""Empties an archiver's folder after the archive has moved to an object store."""

from __future__ import annotations

from corfu.archiver.files.follower import StateFollower
from corfu.archiver.files.manifest import check_digest, number_in
from corfu.archiver.stores.store import ArchiveStore, BadFileError

from .copies import Copies


class OldFolder:
    """The files that an archiver still has in its folder.

    Attributes:
        files_left: Their number.
    """

    def __init__(
        self, folder: ArchiveStore, files_left: int, copies: Copies, follower: StateFollower
    ) -> None:
        assert copies.is_shared
        self._folder = folder
        self._copies = copies
        self._follower = follower
        self.files_left = files_left

    async def names(self) -> list[str]:
        """Return the names of the files."""
        return list(await self._folder.sizes(self._copies.cluster.hex()))

    async def empty(self) -> None:
        """Delete the files that the store has, or that no manifest can list again.

        Rule `new-store-is-verified`. May raise StoreError and UnavailableError.
        """
        copies, names = self._copies, await self.names()
        self.files_left = len(names)
        if not names:
            return
        await self._follower.current()
        moved_at = max((each.number for each in self._follower.members.move), default=0)
        await copies.list_files()
        failure = None
        for name in names:
            # Only a move makes it certain that the store has the same archive.
            if 0 < (number_in(name, copies.cluster) or 0) <= moved_at:
                try:
                    await self._delete(name)
                except BadFileError as error:
                    failure = error
        if failure is not None:
            raise failure

    async def _delete(self, name: str) -> None:
        """Delete a file, after copying it again if the store has lost it since the move."""
        copies = self._copies
        if (file := copies.local.listed(name)) is not None and not copies.local.has(file):
            check_digest(file, data := await self._folder.get(name, 0, file.size))
            await copies.store_new(file, data, 1, frees_space=False)
        await self._folder.delete(name)
        self.files_left -= 1
