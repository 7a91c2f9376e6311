"""Empties an archiver's folder after the archive has moved to an object store."""

from __future__ import annotations

from corfu.archiver.files.follower import StateFollower
from corfu.archiver.files.manifest import check_digest, number_in
from corfu.archiver.stores.store import BadFileError, FolderStore
from corfu.messages import StoredFile

from .copies import Copies


class OldFolder:
    """The files that an archiver still has in its folder.

    Attributes:
        files_left: Their number.
    """

    def __init__(
        self, folder: FolderStore, files_left: int, copies: Copies, follower: StateFollower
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

        Rule `move-keeps-a-copy`. May raise StoreError and UnavailableError.
        """
        copies, names = self._copies, await self.names()
        self.files_left = len(names)
        if not names:
            return
        await self._follower.current()
        moved_at = max((each.number for each in self._follower.members.move), default=0)
        await copies.list_files()
        await self._folder.release_reserve()
        for name in names:
            # Only a move makes it certain that the store has the same archive.
            if 0 < (number_in(name, copies.cluster) or 0) <= moved_at:
                file = copies.local.listed(name)
                if file is not None and not copies.local.has(file):
                    await self._restore(file)
                await self._folder.delete(name)
                self.files_left -= 1

    async def _restore(self, file: StoredFile) -> None:
        """Copy a file that the store has lost since the move, unless it is damaged here."""
        try:
            check_digest(file, data := await self._folder.get(file.name, 0, file.size))
        except BadFileError:
            return
        await self._copies.store_new(file, data, 1, frees_space=False)
