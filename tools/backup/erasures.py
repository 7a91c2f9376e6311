"""Makes a restore repeat the erasures of the backup's newest point (rule `erased-stays-erased`).

A backup's files never change, and only the archivers may have the dictionaries of their entries.
The new cluster therefore gets the files as they are, and admits clients once it has erased again.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from corfu.archiver.files.manifest import Manifest, ManifestRoot
from corfu.archiver.stores.store import ArchiveStore
from corfu.messages import Erasure
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.erasures import erasures_of

from .archive_reader import ArchiveReader
from .files import RestorePoint, read_checked, read_image


class LaterErasures(NamedTuple):
    """What a later restore point knows of the erasures that an earlier one lacks.

    Attributes:
        directory: The later point's directory.
        listed: The later point's manifest, without its data files.
        after: The number of the earlier point's manifest.
        last: The last erasure that was listed after that manifest, if there is one.
    """

    directory: Directory
    listed: Manifest
    after: int
    last: Erasure | None

    @staticmethod
    async def read(store: ArchiveStore, point: RestorePoint, later: RestorePoint) -> LaterErasures:
        """Read them from a backup. Raises StoreError."""
        own, listed = await _read_root(store, point), await _read_root(store, later)
        # The files of a point that follows a rebuild may still have the records of any erasure.
        after, last = own.number if own.repeats_after is None else own.repeats_after, None
        async for erasures in ArchiveReader(store, listed).erasures(after):
            last = erasures[-1]
        return LaterErasures(await read_image(store, later.image), listed, after, last)

    @property
    def unfinished(self) -> list[Erasure]:
        """The erasures for the new directory. The worker finishes none before the listed ones."""
        return [*erasures_of(self.directory).pending, *filter(None, [self.last])]

    def added_to(self, manifest: Manifest) -> Manifest:
        """Return a restored manifest with the later list, which the worker is to repeat."""
        if self.last is None:
            return manifest
        number = max(manifest.number, self.listed.number)
        return replace(
            manifest, number=number, erasures=self.listed.erasures, repeats_after=self.after
        )


async def _read_root(store: ArchiveStore, point: RestorePoint) -> Manifest:
    if point.manifest is None:
        return Manifest()
    return ManifestRoot.decode(point.manifest, await read_checked(store, point.manifest)).fields
