"""The move of an active archive from the archivers' folders to an object store. No I/O.

The archive stays in the folders while its files are copied. One commit then changes both the
manifest and the store (rule `store-changes-by-commit`). The commands need
`ClusterFeature.RELEASE_0_6`.
"""

from __future__ import annotations

from msgspec.structs import replace

from corfu.formats import schema
from corfu.messages import ARCHIVE_IS_OFF, ArchiveMember, ArchiveMove, ArchivePlacement

from .archive import ReplaceManifest, config_of, limits_problem, progress_of
from .archive_placement import placement_of
from .departures import record_departures
from .directory import ARCHIVE_CONFIG, Directory, DirectoryCommand, Kind

_MOVE = b"move"


def move_of(directory: Directory) -> ArchiveMove | None:
    """Return the move that is in progress or finished, if any."""
    row = directory.get(Kind.ARCHIVE, _MOVE)
    return None if row is None else schema.unpack(ArchiveMove, row)


def is_moving(directory: Directory) -> bool:
    """Return True while the archive's files are being copied to an object store."""
    move = move_of(directory)
    return move is not None and not move.number


def forget_move(directory: Directory) -> None:
    """Remove the row, because the move is cancelled or belongs to another cluster."""
    directory.remove(Kind.ARCHIVE, _MOVE)


def finish_move(directory: Directory, store: str, archivers: tuple[ArchiveMember, ...]) -> None:
    """Record that the current manifest is in `store`.

    The members, or else `archivers`, count as departed until their folders are empty, so that a
    purge waits for them.
    """
    config = config_of(directory)
    assert config is not None
    assert not config.store
    old = placement_of(directory) or ArchivePlacement(members=archivers)
    # A retiring member may not have handed over its files.
    members = tuple(replace(each, is_retiring=False) for each in old.members)
    record_departures(directory, replace(old, members=members), ArchivePlacement())
    # Without a placement, only this setting says how many archivers should run.
    copies = max(config.copies, old.owner_count)
    config = replace(config, revision=config.revision + 1, store=store, copies=copies)
    directory.put(Kind.ARCHIVE, ARCHIVE_CONFIG, schema.pack(config))
    move = ArchiveMove(store, progress_of(directory).number)
    directory.put(Kind.ARCHIVE, _MOVE, schema.pack(move))


class StartArchiveMove(DirectoryCommand, frozen=True):
    """Command for `MoveArchive`."""

    revision: int
    store: str

    def apply(self, directory: Directory) -> str | None:
        """Store the move in place of an unfinished one, or remove that."""
        if (config := config_of(directory)) is None:
            return ARCHIVE_IS_OFF
        move = move_of(directory)
        if self.store == (config.store if move is None else move.store):
            return None
        if config.store:
            return f"the archive is in {config.store}, and cannot leave that store"
        if self.revision != config.revision + 1:
            return "somebody else has just changed the archive's settings: see corfu archive show"
        if problem := limits_problem(replace(config, store=self.store)):
            return problem
        config = replace(config, revision=self.revision)
        directory.put(Kind.ARCHIVE, ARCHIVE_CONFIG, schema.pack(config))
        if self.store:
            directory.put(Kind.ARCHIVE, _MOVE, schema.pack(ArchiveMove(self.store)))
        else:
            forget_move(directory)
        return None


class FinishArchiveMove(ReplaceManifest, frozen=True):
    """Command for `CommitArchiveMove`. `archivers` are those that the leader has heard from."""

    store: str
    archivers: tuple[ArchiveMember, ...]

    def apply(self, directory: Directory) -> str | None:
        """Replace the manifest and the store, unless the manifest or the move has changed."""
        move, number = move_of(directory), progress_of(directory).number
        if move == ArchiveMove(self.store, self.commit.number):
            return None
        if move != ArchiveMove(self.store):
            return f"the archive is no longer moving to {self.store}"
        # Even an equal manifest does not count: its worker would go on in the folders.
        if self.commit.number != number + 1:
            return f"the current manifest is number {number}"
        if problem := super().apply(directory):
            return problem
        finish_move(directory, self.store, self.archivers)
        return None
