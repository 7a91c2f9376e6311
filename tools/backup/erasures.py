"""Makes a restore repeat the erasures of the backup's newest point (rule `erased-stays-erased`).

A backup's files never change, and only the archivers may have the dictionaries of their entries.
The new cluster therefore gets the files as they are, and admits clients once it has erased again.
"""

from __future__ import annotations

from itertools import dropwhile, takewhile
from typing import NamedTuple

from msgspec.structs import replace

from corfu.archiver.files.manifest import Manifest, ManifestRoot
from corfu.archiver.stores.store import ArchiveStore
from corfu.cluster.features import ClusterFeature
from corfu.messages import Erasure
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.erasures import erasures_of, finished_erasures

from .archive_reader import ArchiveReader
from .catalog import read_catalog
from .files import BackupFileError, RestorePoint, read_checked, read_image


class LaterErasures(NamedTuple):
    """What a later restore point knows of the erasures that an earlier one lacks.

    Attributes:
        directory: The later point's directory.
        listed: The later point's manifest, without its data files.
        after: The number of the earlier point's manifest.
        last: The last erasure that was listed after that manifest, if there is one.
        unlisted: The erasures that points have seen unfinished before the cluster had a list.
        has_unknown: Whether others may have finished then. The backup lacks their keys.
    """

    directory: Directory
    listed: Manifest
    after: int
    last: Erasure | None
    unlisted: list[Erasure]
    has_unknown: bool

    @staticmethod
    async def read(store: ArchiveStore, point: RestorePoint, later: RestorePoint) -> LaterErasures:
        """Read them from a backup. Raises StoreError."""
        own, listed = await _read_root(store, point), await _read_root(store, later)
        # The files of a point that follows a rebuild may still have the records of any erasure.
        after, last = own.number if own.repeats_after is None else own.repeats_after, None
        async for erasures in ArchiveReader(store, listed).erasures(after):
            last = erasures[-1]
        directory = await read_image(store, later.image)
        unlisted, has_unknown = await _read_unlisted(store, point, later, directory)
        return LaterErasures(directory, listed, after, last, unlisted, has_unknown)

    @property
    def unfinished(self) -> list[Erasure]:
        """The erasures for the new directory. The worker finishes none before the listed ones."""
        return [*erasures_of(self.directory).pending, *self.unlisted, *filter(None, [self.last])]

    def added_to(self, manifest: Manifest) -> Manifest:
        """Return a restored manifest with the later list, which the worker is to repeat."""
        if self.last is None:
            return manifest
        number = max(manifest.number, self.listed.number)
        return replace(
            manifest, number=number, erasures=self.listed.erasures, repeats_after=self.after
        )


async def _read_unlisted(
    store: ArchiveStore, point: RestorePoint, later: RestorePoint, newest: Directory
) -> tuple[list[Erasure], bool]:
    """Return `LaterErasures.unlisted` and `has_unknown`. `newest` is the directory of `later`."""

    def precedes_unlisted(directory: Directory) -> bool:
        has_list = directory.is_enabled(ClusterFeature.RELEASE_0_7)
        return not has_list and finished_erasures(directory) < finished_erasures(newest)

    unlisted, has_unknown = list[Erasure](), False
    if not precedes_unlisted(directory := await read_image(store, point.image)):
        return unlisted, has_unknown
    points = dropwhile(lambda each: each != point, (await read_catalog(store)).points())
    between = takewhile(lambda each: each != later, points)
    for image in dict.fromkeys([*(each.image for each in between), later.image]):
        before = erasures_of(directory)
        try:
            directory = await read_image(store, image)
        except BackupFileError:
            # The next image shows whether an erasure is unknown because of this.
            continue
        after = erasures_of(directory)
        pending = {each.key: each.tail for each in after.pending}
        ended = [each for each in before.pending if pending.get(each.key) != each.tail]
        unlisted += ended
        finished = [each for each in ended if each.key not in pending]
        # A second request for a key extends its erasure, and the two count as one.
        known_until = max([before.finished_until, *(each.tail for each in finished)])
        has_unknown |= after.finished > before.finished + len(finished)
        has_unknown |= after.finished_until > known_until
        if not precedes_unlisted(directory):
            break
    return unlisted, has_unknown


async def _read_root(store: ArchiveStore, point: RestorePoint) -> Manifest:
    if point.manifest is None:
        return Manifest()
    return ManifestRoot.decode(point.manifest, await read_checked(store, point.manifest)).fields
