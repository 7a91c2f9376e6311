"""Empties an archiver's folder after the archive has moved to an object store."""

from __future__ import annotations

from corfu.archiver.files.follower import StateFollower
from corfu.archiver.files.manifest import number_in
from corfu.archiver.stores.store import ArchiveStore, FileError

from .copies import Copies
from .handover import FileHandover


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

    async def empty(self, handover: FileHandover) -> None:
        """Hand the listed files over to the store, and delete those that no manifest can list.

        May raise StoreError and UnavailableError.
        """
        copies, names = self._copies, await self.names()
        self.files_left = len(names)
        if not names:
            return
        await self._follower.current()
        moved_at = max((each.number for each in self._follower.members.move), default=0)
        failure = None
        for name in names:
            # Only a move makes it certain that the store has the same archive.
            if not 0 < (number_in(name, copies.cluster) or 0) <= moved_at:
                continue
            try:
                if (file := copies.local.listed(name)) is None:
                    await self._folder.delete(name)
                elif not await handover.drop_copy(file, self._folder):
                    continue
                self.files_left -= 1
            except FileError as error:
                failure = error
        if failure is not None:
            raise failure
