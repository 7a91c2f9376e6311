"""Bookkeeping of a journal's files: live files, spares, and files being freed.

There is no I/O here. `planner` includes the operations returned here in its commits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence

from msgspec import Struct, field

from corfu.journal.format import (
    SPARE_ALLOCATED,
    JournalSettings,
    journal_name,
    spare_name,
)
from corfu.journal.state import (
    InDoubtTail,
)
from corfu.ports import Allocate, DiskOperation, Remove, Rename, Sync, SyncFolder

_FREED_PER_CUT_MAX = 4
"""Most files freed per commit. Removal is slow on some file systems and delays commits."""

_SPARES_EXTRA = 1
"""Freed files are kept as spares, up to this many more than the number wanted."""

_BULK_SPARES_MAX = 8
_BULK_SPARE_BYTES = 128 << 20
"""While commits are large, the pool grows to this many files or bytes, whichever is less.

An allocation syncs twice, which takes hundreds of milliseconds on a busy disk. A unit that runs out
of spares meanwhile refuses writes.
"""

LARGE_COMMIT_BYTES = 128 << 10
"""Average commit size from which new spares are only reserved, not filled with zeros.

A commit into reserved space must also update file metadata, so it takes 1.5 times as long, at 4 KB
as at 1 MB. But zero-filling a file costs as much disk and CPU time as the data itself. Measured
with three units on one disk, zero-filled against reserved: 45 and 50 MB/s at 32 KB per commit, 81
and 101 at 128 KB, 79 and 145 at 1 MB. Reserving therefore helps only a unit with large commits,
which needs throughput and has a busy disk.
"""


class LiveFile(Struct, frozen=True, gc=False):
    """A finished journal file: what is needed to verify its records and to free it.

    `file_bytes` is 0 if the file is missing, in which case there is nothing to free.
    """

    end: int | None
    seed: int
    file_bytes: int


class JournalStart(Struct, frozen=True):
    """The initial state of a `Journal`, built by recovery."""

    next_serial: int = 1
    live: Mapping[int, LiveFile] = field(default_factory=dict)
    spares: Sequence[str] = ()
    next_spare: int = SPARE_ALLOCATED
    doubt: InDoubtTail = field(default_factory=InDoubtTail)
    doubt_serials: tuple[int, int] | None = None
    has_version_file: bool = False


class Spares:
    """The pool of preallocated empty files that can become journal files."""

    def __init__(
        self,
        settings: JournalSettings,
        names: Sequence[str],
        next_number: int,
        version_wanted: Callable[[], tuple[DiskOperation, ...]] = tuple,
    ) -> None:
        self._version_wanted = version_wanted
        self.writes_version = False
        """Whether the last allocation also wrote the version file. Unlike a commit, it may fail."""
        self._settings = settings
        self.names = list(names)
        """File names. The list is shared, so it is changed in place and never replaced."""
        self._next_number = next_number
        self._allocating = False
        self.refused: OSError | None = None
        """The error of the last allocation, or None if it succeeded."""
        self.written = True
        """Whether the next spare is filled with zeros or only has its space reserved."""
        self.grows = True
        """Whether the pool grows while commits are large."""
        self.is_paused = False
        """Whether the pool gets no file beyond its first, because the owner needs the space."""
        self.is_needed = False
        """Set by the owner while it cannot do without one more spare."""
        self.check_space: Callable[[], None] = lambda: None
        """Called before and after each allocation, so that the owner measures the free space.

        It can then still pause the pool, and does not count the new spare's space twice.
        """
        self.replaces_recycled = False
        """Whether new spares are allocated as if the recycled ones did not exist."""
        self.recycles_from = 0
        """Freed files with a lower serial are removed durably, and not recycled."""

    def __len__(self) -> int:
        return len(self.names)

    def take(self) -> str:
        """Remove a spare from the pool and return its name."""
        return self.names.pop(0)

    def add(self, name: str) -> None:
        """Add a file of the right size to the pool."""
        self.names.append(name)
        self.refused = None
        self.is_needed = False

    @property
    def can_grow(self) -> bool:
        """Whether a missing spare is only waiting for its allocation, and not for disk space."""
        return self.refused is None and not self.is_paused

    @property
    def has_stopped_growing(self) -> bool:
        """Whether the pool is paused, and its last allocation has ended."""
        return self.is_paused and not self._allocating

    @property
    def unused(self) -> list[str]:
        """The spares that were never journal files. The others still hold old records."""
        return [name for name in self.names if name >= spare_name(SPARE_ALLOCATED)]

    def remove_recycled(self) -> list[DiskOperation]:
        """Take the recycled spares out of the pool, and return the operations that remove them."""
        unused, self.replaces_recycled = self.unused, False
        operations: list[DiskOperation] = [Remove(n) for n in self.names if n not in unused]
        self.names[:] = unused
        return operations

    @property
    def _count_wanted(self) -> int:
        if self.is_paused:
            return 0
        settings = self._settings
        # After a failed allocation the disk may be nearly full, so ask only for what is needed.
        if self.written or self.refused is not None or not self.grows:
            return settings.spares_wanted
        bulk = min(_BULK_SPARES_MAX, _BULK_SPARE_BYTES // settings.file_bytes)
        return max(settings.spares_wanted, bulk)

    @property
    def enough(self) -> bool:
        """Whether the pool is full, so that a freed file should be removed."""
        return len(self.names) >= self._count_wanted + _SPARES_EXTRA

    def wanted(self) -> tuple[DiskOperation, ...] | None:
        """Return the operations that allocate another spare, or None if none is needed now.

        They may run in another thread, concurrently with commits. Call `ready` or `failed`
        afterwards; until then no further allocation is returned.
        """
        ready = self.unused if self.replaces_recycled else self.names
        if self._allocating or len(ready) >= self._count_wanted:
            return None
        self.check_space()
        if self.is_paused:
            return None
        self._allocating = True
        name = spare_name(self._next_number)
        allocate = Allocate(name, self._settings.file_bytes, self.written)
        version = self._version_wanted()
        self.writes_version = bool(version)
        return allocate, Sync(name), SyncFolder(), *version

    def ready(self) -> None:
        """Record that the spare being allocated is durable."""
        assert self._allocating
        self._allocating = False
        self.refused = None
        self.is_needed = False
        self.names.append(spare_name(self._next_number))
        self._next_number += 1
        self.check_space()

    def failed(self, error: OSError) -> None:
        """Record that the allocation failed. The next attempt reuses the file name."""
        assert self._allocating
        self._allocating = False
        self.refused = error


class Releases:
    """Tracks released files through three stages: recorded, committed and freed.

    A file may be freed only after a state record that omits it has been committed and a further
    mark has been written, so that the state record precedes a mark.
    """

    def __init__(self) -> None:
        self.stale = False
        """Whether the last state record lacks a release or a settled doubt."""
        self.freed_files = 0
        self.freed_bytes = 0
        """Totals of the files freed by the operations that `free` has returned."""
        self.pending: dict[int, int] = {}
        """Sizes of the released files that `free` has not handled yet, by serial."""
        self._released: list[int] = []
        self._stated: list[int] = []
        self._in_commit: list[int] = []
        self._freed: deque[int] = deque()

    @property
    def due(self) -> bool:
        """Whether the next commit or mark can free a file."""
        return bool(self._freed)

    def add(self, serial: int, file_bytes: int) -> None:
        """Add a file that is no longer live. `file_bytes` is 0 if it is missing."""
        self.pending[serial] = file_bytes
        self._released.append(serial)
        self.stale = True

    def stated(self) -> None:
        """Record that a state record was added to the next batch."""
        self.stale = False
        self._stated += self._released
        self._released = []

    def committing(self) -> None:
        """Record that a commit has started."""
        self._in_commit, self._stated = self._stated, []

    def committed(self) -> None:
        """Record that the commit in flight is durable."""
        self._freed += self._in_commit
        self._in_commit = []

    def free(self, settings: JournalSettings, spares: Spares) -> list[DiskOperation]:
        """Return operations that free some of the files whose release is committed.

        They must run after the sync of a batch or mark that was planned after that commit.
        """
        operations: list[DiskOperation] = []
        for _ in range(min(len(self._freed), _FREED_PER_CUT_MAX)):
            serial = self._freed.popleft()
            size = self.pending.pop(serial)
            if not size:
                continue
            self.freed_files += 1
            self.freed_bytes += size
            if serial < spares.recycles_from:
                operations += Remove(journal_name(serial)), SyncFolder()
            elif size == settings.file_bytes and not spares.enough:
                operations.append(Rename(journal_name(serial), spare_name(serial), size))
                spares.add(spare_name(serial))
            else:
                operations.append(Remove(journal_name(serial)))
        return operations
