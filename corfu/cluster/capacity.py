"""Disk space: the definitions that servers and tools share. No I/O."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import NamedTuple

FILE_BYTES_COUNTER = "journal_file_bytes"
"""Counter of a unit: the size of its journal files."""

_OLDER_FILE_BYTES = 32 << 20
"""The default of the releases that lack that counter."""

JOURNAL_ROOM_COUNTER = "journal_room_bytes"
"""Counter of a unit: the unused space in its allocated journal files, including the reserve.

The spare that a unit keeps on a full disk does not count.
"""

FULL_COUNTER = "is_full"
"""Counter of a unit: 1 if it refuses even the smallest entries, because its disk is full."""

JOURNAL_USED_COUNTER = "journal_used_bytes"
"""Counter of a unit: its finished journal files, and the written part of the current one."""

KEPT_SPACE_COUNTER = "kept_bytes_missing"
"""Counter of a unit: how much is missing of the space that appends leave free. It is never 0."""

ROOM_COUNTER = "room_bytes"
"""Counter of the leader: the bytes that the chains can still take, counting one copy."""

GROWTH_COUNTER = "growth_bytes_per_hour"
"""Counter of the leader: the recent growth net of trims, or 0. It is absent until it is known."""


COPY_SPACE_COUNTER = "copy_bytes_missing"
"""Counter of the leader: the space that the emptiest chain lacks for mirrors. It is never 0."""

SEGMENTS_MAX = 128
"""With this many segments in the layout, no chain leaves the open segment for lack of space.

From half as many, a chain leaves only when it is full, and returns only when it is half empty or
all open chains are full.
"""

_LOW_SHARE = 0.02
"""A chain is low on space with less than this share of a unit's capacity left."""

_LOW_HYSTERESIS = 0.05
_FULL_HYSTERESIS = 0.01
"""The further shares that a read-only chain needs until it is no longer low, or full."""

_KEPT_FREE_BYTES_MAX = 256 << 20


def kept_from_appends(disk_bytes: int) -> int:
    """Return the space of a disk that only deletions and replicas may use (`space-in-order`)."""
    return min(_KEPT_FREE_BYTES_MAX, disk_bytes // 8)


def missing_for_copy(size: int, free_bytes: int, disk_bytes: int) -> int:
    """Return how much a disk lacks for a background copy, which leaves as much again to appends."""
    return max(0, size + 2 * kept_from_appends(disk_bytes) - free_bytes)


class SpaceLevel(enum.IntEnum):
    """How full a unit or a chain is. Only the chains with the lowest level take appends."""

    NORMAL = 0
    LOW = 1
    FULL = 2


class DiskSpace(NamedTuple):
    """The space of one unit, in bytes.

    Attributes:
        capacity: The journal's size plus `free`. Other files on the disk do not count.
        free: The free space of the file system and of the journal's files, without the reserve.
        file_bytes: The size of a journal file.
    """

    capacity: int
    free: int
    file_bytes: int

    @property
    def used(self) -> int:
        """The approximate size of the journal."""
        return max(0, self.capacity - self.free)

    @property
    def room(self) -> int:
        """The bytes that certainly fit. Free space for less than a whole file may be unusable."""
        return max(0, self.free - self.file_bytes)

    @property
    def missing_for_mirror(self) -> int:
        """How much the unit lacks for a mirror's records, which leave room for other appends."""
        return max(0, kept_from_appends(self.capacity) - self.room)

    def after_copying(self, chain_bytes: int) -> DiskSpace:
        """Return the space that is left once the unit has all entries of a chain of this size."""
        return self._replace(free=max(0, min(self.free, self.capacity - chain_bytes)))

    def missing_for_rebuild(self, sources: Sequence[DiskSpace]) -> int:
        """Return how much the unit lacks to store the entries of `sources` and go on appending.

        It needs no more room than they have. The sizes are accurate to about two files.
        """
        if not sources:
            return 0
        # A unit may also store entries of a chain that it has left, so the smallest is the closest.
        left = min(self.free, self.capacity - min(each.used for each in sources))
        room = min(each.room for each in sources) - 2 * self.file_bytes
        return max(0, min(kept_from_appends(self.capacity), room) - left)

    def missing_for_move(self, size: int) -> int:
        """Return how much the unit lacks to store `size` more bytes, and not be low on space."""
        return max(0, size + self.file_bytes + self._low_room(is_open=False) + 1 - self.free)

    @property
    def move_step(self) -> int:
        """The bytes that a move may copy before the space must be measured again.

        The rest of the room is for its last batch, the journal's overhead and concurrent appends.
        """
        return max(0, self.room - self._low_room(is_open=True)) // 4

    def level(self, *, is_open: bool) -> SpaceLevel:
        """Return the level, with higher thresholds if the unit's chain is read-only."""
        if self.room <= (0 if is_open else _FULL_HYSTERESIS * self.capacity):
            return SpaceLevel.FULL
        return SpaceLevel.LOW if self.room <= self._low_room(is_open=is_open) else SpaceLevel.NORMAL

    def _low_room(self, *, is_open: bool) -> int:
        low = max(_LOW_SHARE * self.capacity, self.file_bytes)
        if not is_open:
            low += max(_LOW_HYSTERESIS * self.capacity, 2 * self.file_bytes)
        return int(low)


def disk_space(counters: Mapping[str, int], free_bytes: int) -> DiskSpace:
    """Return a unit's space, from its counters and the free bytes in its latest `Probed`."""
    capacity = counters.get("journal_bytes", 0) + counters.get("disk_free_bytes", 0)
    file_bytes = counters.get(FILE_BYTES_COUNTER, _OLDER_FILE_BYTES)
    # The room in the journal includes the reserve, and a part of the current file.
    capacity += max(0, counters.get(JOURNAL_ROOM_COUNTER, 0) - file_bytes)
    return DiskSpace(max(capacity, free_bytes, file_bytes), free_bytes, file_bytes)
