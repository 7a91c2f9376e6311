"""Books of a journal's files: live ones, spares, and those on their way back to being spares.

Pure books; `planner` asks them and lays out what they want done.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct, field

from corfu.journal.format import (
    JournalSettings,
    journal_name,
    spare_name,
)
from corfu.journal.state import (
    InDoubtTail,
)
from corfu.ports import Allocate, DiskOperation, Remove, Rename, Sync, SyncFolder

_FREED_PER_CUT_MAX = 4
"""Removing a file takes long on some file systems, and commits wait behind it."""

_SPARES_EXTRA = 1
"""Freed files are kept as spares up to this many above the number wanted."""

LARGE_COMMIT_BYTES = 128 << 10
"""Where commits are as large, the space of new spares is reserved, not written.

A commit into space that was only reserved has to note that it was written: it takes 1.5 times as
long, of 4 KB as of 1 MB. But to write all of a file before costs the disk, and the processor, as
much as what is to be kept there. Measured with three units on one disk, files and commits together:
32 KB a commit 45 MB/s written and 50 reserved, 128 KB 81 and 101, 1 MB 79 and 145. So only a unit
that gets more than a few entries with each commit gains by it: throughput is what it needs, and a
disk that has no time.
"""


class LiveFile(Struct, frozen=True):
    """A finished journal file: what is needed to check its records and to free it.

    `file_bytes` is 0 for a file that is missing: then there is nothing to free.
    """

    end: int | None
    seed: int
    file_bytes: int


class JournalStart(Struct, frozen=True):
    """What a journal starts from; made by recovery only."""

    next_serial: int = 1
    live: Mapping[int, LiveFile] = field(default_factory=dict)
    spares: Sequence[str] = ()
    next_spare: int = 2**63
    doubt: InDoubtTail = field(default_factory=InDoubtTail)
    doubt_serials: tuple[int, int] | None = None


class Spares:
    """Empty files, ready to become journal files."""

    def __init__(self, settings: JournalSettings, names: Sequence[str], next_number: int) -> None:
        self._settings = settings
        self.names = list(names)
        """Always this one list."""
        self._next_number = next_number
        self._allocating = False
        self.refused: OSError | None = None
        """Why the last try to make one failed; None if it did not."""
        self.written = True
        """Whether the next one is to be written, or its space only reserved."""

    def __len__(self) -> int:
        return len(self.names)

    def take(self) -> str:
        """Return the name of a spare, which then is none any more."""
        return self.names.pop(0)

    def add(self, name: str) -> None:
        """Take a file of the right length."""
        self.names.append(name)
        self.refused = None

    @property
    def enough(self) -> bool:
        """A freed file need not be kept."""
        return len(self.names) >= self._settings.spares_wanted + _SPARES_EXTRA

    def wanted(self) -> tuple[DiskOperation, ...] | None:
        """Return the operations that allocate one more, None if none is wanted now.

        They may run beside those of the journal, in another thread. Then call `ready` or `failed`;
        until then no other is wanted.
        """
        if self._allocating or len(self.names) >= self._settings.spares_wanted:
            return None
        self._allocating = True
        name = spare_name(self._next_number)
        allocate = Allocate(name, self._settings.file_bytes, self.written)
        return allocate, Sync(name), SyncFolder()

    def ready(self) -> None:
        """Note that the one last wanted is durable."""
        assert self._allocating
        self._allocating = False
        self.refused = None
        self.names.append(spare_name(self._next_number))
        self._next_number += 1

    def failed(self, error: OSError) -> None:
        """Note that the one last wanted could not be made, and why; the next try uses its name."""
        assert self._allocating
        self._allocating = False
        self.refused = error


class Releases:
    """Files that were released, on their way: stated, committed, then freed.

    A file may be freed only after a commit of a state record without it; and after the next mark,
    so that the state record stands before one.
    """

    def __init__(self) -> None:
        self.stale = False
        """The last state laid out does not say what is released or settled by now."""
        self.freed_files = 0
        self.freed_bytes = 0
        """What the operations handed out by `free` have freed."""
        self.pending: dict[int, int] = {}
        """Released files that no operation handed out has freed, and their sizes."""
        self._released: list[int] = []
        self._stated: list[int] = []
        self._in_commit: list[int] = []
        self._freed: list[int] = []

    @property
    def due(self) -> bool:
        """The next cut or mark can free some."""
        return bool(self._freed)

    def add(self, serial: int, file_bytes: int) -> None:
        """Take a file that is no longer live; `file_bytes` 0 if it is not there."""
        self.pending[serial] = file_bytes
        self._released.append(serial)
        self.stale = True

    def stated(self) -> None:
        """Note that a state record was laid out."""
        self.stale = False
        self._stated += self._released
        self._released = []

    def committing(self) -> None:
        """Note that all that was laid out is on its way to the disk."""
        self._in_commit, self._stated = self._stated, []

    def committed(self) -> None:
        """Note that it is durable."""
        self._freed += self._in_commit
        self._in_commit = []

    def free(self, settings: JournalSettings, spares: Spares) -> list[DiskOperation]:
        """Return what frees some of the files whose release is committed.

        To be carried out after the sync of a batch, or mark, laid out after that commit.
        """
        operations: list[DiskOperation] = []
        freed, self._freed = self._freed[:_FREED_PER_CUT_MAX], self._freed[_FREED_PER_CUT_MAX:]
        for serial in freed:
            size = self.pending.pop(serial)
            if not size:
                continue
            self.freed_files += 1
            self.freed_bytes += size
            if size == settings.file_bytes and not spares.enough:
                operations.append(Rename(journal_name(serial), spare_name(serial)))
                spares.add(spare_name(serial))
            else:
                operations.append(Remove(journal_name(serial)))
        return operations
