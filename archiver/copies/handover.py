"""Hands surplus copies over to their owners or to the object store, and then deletes them.

Rule `owners-confirm`: an archiver deletes a copy only while its placement is the one in which every
owner has confirmed the file. An archiver's placement never goes back, so those owners can delete
their copies only in a later placement, whose owners must confirm in turn. The owners in the latest
placement in which anybody has deleted the file therefore have it, however much the archivers
disagree.
"""

from __future__ import annotations

from collections.abc import Callable

from corfu.archiver.files.manifest import DATA, check_digest, digest_in, key_index_name, number_in
from corfu.archiver.files.placement import FilePlacement
from corfu.archiver.stores.store import ArchiveStore, BadFileError, StoreError
from corfu.messages import StoredFile
from corfu.types import Incarnation

from .copies import PASS_S, Copies
from .damaged_copies import assemble_file

_RETRY_S = 3.0
"""An owner that has failed to confirm a file is not asked again for this long."""

_WARNING_FAILURES = 5
"""Fewer failures in a row are normal while a new placement reaches the archivers."""


class FileHandover:
    """Both sides of the handover at one archiver. Every call may raise StoreError."""

    def __init__(
        self, copies: Copies, now: Callable[[], float], warn: Callable[[str], None]
    ) -> None:
        self._copies = copies
        self._now = now
        self._warn = warn
        self._retry_at: dict[Incarnation, float] = {}
        self._failures = 0

    @property
    def files_left(self) -> int:
        """The number of files that this archiver has yet to hand over."""
        return len(self._copies.local.surplus) + len(self._uncommitted())

    def _uncommitted(self) -> list[StoredFile]:
        """Return the data files of a retiring archiver that a later manifest may list."""
        copies, local = self._copies, self._copies.local
        names = local.unlisted if copies.is_retiring else ()
        return [
            StoredFile(name, local.sizes[name], digest_in(name))
            for name in names
            if name.endswith(DATA) and (number_in(name, copies.cluster) or 0) > local.number
        ]

    async def step(self) -> None:
        """Hand files over, for a limited time."""
        copies, local, began = self._copies, self._copies.local, self._now()
        # An archiver that returns after its removal is about to own most of its files again.
        if not (placement := copies.placement).is_member(copies.own_id):
            return
        self._retry_at = {id_: at for id_, at in self._retry_at.items() if at > began}
        while copies.suspects:
            # The owners verify the file, and repair it or report it as missing.
            await self._owners_confirm(copies.suspects.popitem()[1], placement)
        for file in [*local.surplus.values(), *self._uncommitted()]:
            if copies.placement is not placement or self._now() - began > PASS_S:
                return
            if file.name in local.sizes:
                await self.drop_copy(file, copies.store)

    async def drop_copy(self, file: StoredFile, folder: ArchiveStore) -> bool:
        """Delete a file from this archiver's folder. Return False if it must stay for now.

        Rule `verified-before-dropped`: no other function deletes a file that is needed. The copies
        that remain are first read in full, and a bad one is repaired, if necessary from this one.
        """
        copies, placement = self._copies, self._copies.placement
        if copies.is_shared:
            await self._verify_or_repair_in_store(file, folder)
        elif not await self._owners_confirm(file, placement):
            return False
        async with copies.locked(file.name):
            if copies.placement is not placement:
                return False
            index = [key_index_name(file.name)] if file.name.endswith(DATA) else []
            for name in (*index, file.name):
                await folder.delete(name)
                if folder is copies.store:
                    copies.local.on_deleted(name)
        return True

    async def _verify_or_repair_in_store(self, file: StoredFile, folder: ArchiveStore) -> None:
        copies = self._copies
        try:
            await copies.verify(file)
        except BadFileError:
            if (listed := copies.local.data_file(file.name)) is not None:
                data = await assemble_file(listed, [folder.get, copies.store.get])
            else:
                check_digest(file, data := await folder.get(file.name, 0, file.size))
            # The worker deletes the files that it replaces, and a purge waits for the lock.
            async with copies.locked(file.name):
                if copies.local.listed(file.name) is not None:
                    await copies.store_new(file, data, 1, frees_space=False)
                    self._warn(
                        f"{file.name} was missing or damaged in the store, and is repaired from "
                        "this archiver's folder; check the store if this repeats"
                    )

    async def _owners_confirm(self, file: StoredFile, placement: FilePlacement) -> bool:
        copies, owners = self._copies, placement.owners(file.name)
        live = [each for each in copies.remote.ranked(file.name) if each.id in owners]
        if not owners or len(live) < len(owners) or not self._retry_at.keys().isdisjoint(owners):
            return False
        # An owner that lacks files is the most likely to fail, which saves the others a read.
        for owner in sorted(live, key=lambda each: not each.missing_files):
            problem = await copies.remote.ask_to_copy(owner, [file], as_owner_in=placement.digest)
            if problem is not None:
                self._on_failure(file, owner.id, problem)
                return False
        self._failures = 0
        return True

    def _on_failure(self, file: StoredFile, owner: Incarnation, problem: str) -> None:
        self._retry_at[owner] = self._now() + _RETRY_S
        self._failures += 1
        if self._failures == _WARNING_FAILURES:
            self._warn(
                f"cannot hand {file.name} over to its owners: {problem}; "
                "it stays here until they have confirmed their copies"
            )
        # The file moves to the end, so that it does not block the others.
        if (surplus := self._copies.local.surplus).pop(file.name, None) is not None:
            surplus[file.name] = file

    async def confirm(self, file: StoredFile, owner: tuple[Incarnation, int]) -> None:
        """Return once this archiver has a verified copy. See `CopyArchiveFiles.owner`."""
        copies = self._copies
        if owner != (copies.own_id, copies.placement.digest) or not copies.local.owns(file.name):
            raise StoreError("it has another placement of the archive's files")
        await copies.verify_or_repair(file)
