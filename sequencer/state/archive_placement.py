"""The directory row that lists the archivers on which files are placed. No I/O.

Without the row, every archiver keeps every file.
"""

from __future__ import annotations

from functools import lru_cache

from msgspec.structs import replace

from corfu.formats import schema
from corfu.messages import ARCHIVE_IS_OFF, ARCHIVERS_MAX, ArchivePlacement

from .archive import config_of
from .departures import record_departures
from .directory import ARCHIVE_CONFIG, Directory, DirectoryCommand, Kind

_PLACEMENT, _ACCEPTED_COPIES = b"placement", b"accepted-copies"


def placement_of(directory: Directory) -> ArchivePlacement | None:
    """Return the placement; None if every archiver keeps every file, or all share a store."""
    row = directory.get(Kind.ARCHIVE, _PLACEMENT)
    if row is None or (config := config_of(directory)) is None or config.store:
        return None
    return _decode(row)


@lru_cache(maxsize=4)
def _decode(row: bytes) -> ArchivePlacement:
    """Decode the row. It is cached, because each read of the archive needs it."""
    return schema.unpack(ArchivePlacement, row)


def has_placement(directory: Directory) -> bool:
    """Return True if the files are placed whenever the archive is on, and in folders."""
    return directory.get(Kind.ARCHIVE, _PLACEMENT) is not None


def store_placement(directory: Directory, placement: ArchivePlacement) -> None:
    """Replace the placement."""
    directory.put(Kind.ARCHIVE, _PLACEMENT, schema.pack(placement))


def enable_placement(directory: Directory) -> None:
    """Have the files of a new archive placed. The leader adds the members."""
    store_placement(directory, ArchivePlacement(revision=1))


def copies_min(directory: Directory, min_replicas: int) -> int:
    """Return the copies without which no file is committed. Members count while they are down."""
    config, placement = config_of(directory), placement_of(directory)
    assert config is not None
    return min(min_replicas, max(config.copies, 0 if placement is None else placement.owner_count))


def required_copies(directory: Directory, chain_copies: int) -> int:
    """Return the archivers that rule `one-number-of-copies` asks for."""
    return min(chain_copies, directory.number(Kind.ARCHIVE, _ACCEPTED_COPIES) or chain_copies)


class AcceptCopies(DirectoryCommand, frozen=True):
    """Command for `ChooseArchiveCopies`. With 0, the archive needs the copies of a chain again.

    It needs `ClusterFeature.RELEASE_0_6`.
    """

    copies: int

    def apply(self, directory: Directory) -> str | None:
        """Store the operator's choice."""
        directory.put_number(Kind.ARCHIVE, _ACCEPTED_COPIES, self.copies)
        return None


class ReplacePlacement(DirectoryCommand, frozen=True):
    """Command that stores the placement's next revision. It needs `ClusterFeature.RELEASE_0_5`.

    It also sets `ArchiveConfig.copies`, unless `copies` is 0.
    """

    placement: ArchivePlacement
    copies: int = 0

    def apply(self, directory: Directory) -> str | None:
        """Store the placement, unless another change has come first."""
        new, old = self.placement, placement_of(directory) or ArchivePlacement()
        if (config := config_of(directory)) is None:
            return ARCHIVE_IS_OFF
        if config.store:
            return f"the archive is in {config.store}, so the archivers store no files"
        if new.revision != old.revision + 1:
            return "the archivers have just changed: try again"
        ids, seeds = {each.id for each in new.members}, {each.seed for each in new.members}
        if not len(new.members) == len(ids) == len(seeds) <= ARCHIVERS_MAX:
            return f"a placement has up to {ARCHIVERS_MAX} members, with distinct ids and seeds"
        if not new.copies or self.copies > ARCHIVERS_MAX or (old.members and not new.active):
            return f"an archive has 1 to {ARCHIVERS_MAX} copies, and at least one active archiver"
        record_departures(directory, placement_of(directory) or ArchivePlacement(), self.placement)
        store_placement(directory, new)
        if self.copies not in (0, config.copies):
            config = replace(config, revision=config.revision + 1, copies=self.copies)
            directory.put(Kind.ARCHIVE, ARCHIVE_CONFIG, schema.pack(config))
        return None
