"""Simulated in-memory disk that distinguishes process kills from power cuts.

The disk has two layers. The page cache survives a killed process. Stable storage survives a power
cut, and is guaranteed to hold only what `sync` and `sync_folder` have flushed to it.
"""

from __future__ import annotations

import errno
import random
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from corfu.ports import FolderRemovedError, Remove, Rename

SECTOR_BYTES = 512
"""Unit of atomic writes: a sector is written completely or not at all."""

_FREE_BYTES_UNBOUNDED = 1 << 50


class Crashed(BaseException):
    """Raised to crash the simulated process or machine at a disk operation.

    It is not an `Exception`, so that handlers in the program under test cannot catch it.
    """


@dataclass(slots=True)
class DiskCounters:
    """Counts of the operations of one disk."""

    writes: int = 0
    bytes_written: int = 0
    syncs: int = 0
    folder_syncs: int = 0
    kills: int = 0
    damages: int = 0
    """The faults that may have destroyed data: power cuts, flipped bits and replaced contents."""


@dataclass(frozen=True, slots=True)
class FolderCopy:
    """Snapshot of all files in a folder, as a backup would hold them."""

    files: Mapping[str, bytes]


@dataclass(slots=True, eq=False)
class _File:
    """One file: its content in the page cache, and the sectors where stable storage differs.

    `dirty` and `stuck` map a sector number to its content on stable storage (None for zeros). The
    next sync writes the dirty sectors. Stuck sectors were dirty when a sync failed: the kernel has
    marked them clean, so no later sync writes them.
    """

    content: bytearray = field(default_factory=bytearray)
    durable_length: int = 0
    dirty: dict[int, bytes | None] = field(default_factory=dict)
    stuck: dict[int, bytes | None] = field(default_factory=dict)

    def mark_dirty(self, position: int, length: int) -> None:
        """Save the durable content of the sectors overlapping `[position, position + length)`."""
        for sector in range(position // SECTOR_BYTES, -(-(position + length) // SECTOR_BYTES)):
            if sector in self.dirty:
                continue
            if sector in self.stuck:
                self.dirty[sector] = self.stuck.pop(sector)
                continue
            start = sector * SECTOR_BYTES
            inside = start < self.durable_length
            self.dirty[sector] = (
                bytes(self.content[start : start + SECTOR_BYTES]) if inside else None
            )

    def put(self, position: int, data: bytes) -> None:
        self.mark_dirty(position, len(data))
        if position > len(self.content):
            self.content.extend(bytes(position - len(self.content)))
        self.content[position : position + len(data)] = data

    def synced(self) -> None:
        self.dirty.clear()
        self.durable_length = len(self.content)

    def lose_power(self, rng: random.Random, kept_share: float | None) -> None:
        """Revert a random subset of the unsynced sectors."""
        # A share of 0 or 1 loses or keeps everything. Otherwise sectors survive independently.
        if kept_share is None:
            kept_share = rng.choice((0.0, 1.0, 0.5, rng.random()))
        for sector, before in sorted((self.dirty | self.stuck).items()):
            if rng.random() >= kept_share:
                self._restore(sector, before)
        longest = len(self.content)
        if longest > self.durable_length:
            length = rng.choice(
                (self.durable_length, longest, rng.randint(self.durable_length, longest))
            )
            del self.content[length:]
        self.dirty.clear()
        self.stuck.clear()
        self.durable_length = len(self.content)

    def _restore(self, sector: int, before: bytes | None) -> None:
        start = sector * SECTOR_BYTES
        end = min(start + SECTOR_BYTES, len(self.content))
        if end > start:
            old = (before or b"").ljust(SECTOR_BYTES, b"\0")
            self.content[start:end] = old[: end - start]

    def flip(self, position: int, bit: int) -> None:
        """Flip one bit, both in the page cache and on stable storage."""
        self.content[position] ^= 1 << bit
        sector, place = divmod(position, SECTOR_BYTES)
        for layer in (self.dirty, self.stuck):
            before = layer.get(sector)
            if before is not None and place < len(before):
                damaged = bytearray(before)
                damaged[place] ^= 1 << bit
                layer[sector] = bytes(damaged)


@dataclass(frozen=True, slots=True)
class _Create:
    name: str
    file: _File


_NameOperation = _Create | Rename | Remove


class SimDisk:
    """In-memory implementation of `corfu.ports.Disk`. Every call takes effect immediately.

    Args:
        capacity_bytes: Limit on the total size of all files, or None. It can be changed later.

    Attributes:
        before_operation: Hook called with the operation name and the file name before each
            modifying call ("write", "allocate", "sync", "sync_folder", "rename", "remove"). If it
            raises `Crashed`, the operation has no effect.
        counters: Operations so far.
    """

    def __init__(self, capacity_bytes: int | None = None) -> None:
        self.capacity_bytes = capacity_bytes
        self.unsynced_kept_share: float | None = None
        """The share of unsynced sectors that survive a power cut; None draws it for each file."""
        self.reports_full = False
        """Whether `free_bytes` returns 0, although files can still be created."""
        self.is_removed = False
        """Whether the folder has left its path. The running process can still use its files."""
        self.is_hung = False
        """Whether a worker's operations wait. Calls outside of a worker are not affected."""
        self.before_operation: Callable[[str, str], None] | None = None
        self.counters = DiskCounters()
        self._files: dict[str, _File] = {}
        self._durable_names: dict[str, _File] = {}
        self._unsynced_names: list[_NameOperation] = []
        self._used_bytes = 0
        self._sync_errors: deque[int] = deque()

    # The `Disk` interface.

    def names(self) -> list[str]:
        """Return the names of all files in the folder, sorted."""
        return sorted(self._files)

    def size(self, name: str) -> int:
        """Return a file's length in bytes; raises FileNotFoundError."""
        return len(self._file(name).content)

    def read(self, name: str, position: int, length: int) -> bytes:
        """Return up to `length` bytes from `position`; fewer only at the end of the file."""
        return bytes(self._file(name).content[position : position + length])

    def drop_cache(self, name: str) -> None:
        """Do nothing: `flip` corrupts both layers, so there is no cached copy to drop."""
        self._file(name)

    def write(self, name: str, position: int, data: bytes) -> None:
        """Write `data`. On a full disk, write the part that fits and raise ENOSPC."""
        self._begin("write", name)
        file = self._files.get(name) or self._create(name)
        self.counters.writes += 1
        growth = position + len(data) - len(file.content)
        free = self._unused_bytes()
        if growth > free:
            # Like pwrite, which writes what fits and fails only on the next call.
            data = data[: max(0, len(data) - (growth - free))]
        if data:
            length = len(file.content)
            file.put(position, data)
            self._used_bytes += len(file.content) - length
            self.counters.bytes_written += len(data)
        if growth > free:
            raise self._no_space(name)

    def allocate(self, name: str, length: int, *, written: bool = True) -> None:
        """Create (or overwrite) a file of `length` zero bytes; on ENOSPC nothing has changed."""
        self._begin("allocate", name)
        old = self._files.get(name)
        if length - (len(old.content) if old else 0) > self._unused_bytes():
            raise self._no_space(name)
        file = old or self._create(name)
        self._used_bytes += length - len(file.content)
        # Sectors that were never written need no tracking: they read as zeros either way.
        file.mark_dirty(0, min(len(file.content), length))
        file.content = bytearray(length)
        file.durable_length = min(file.durable_length, length)

    def sync(self, name: str) -> None:
        """Make the file's content durable, unless `fail_next_sync` has scheduled a failure."""
        self._begin("sync", name)
        file = self._file(name)
        self.counters.syncs += 1
        if self._sync_errors:
            file.stuck.update(file.dirty)
            file.dirty.clear()
            raise OSError(self._sync_errors.popleft(), "simulated sync failure", name)
        file.synced()

    def sync_folder(self) -> None:
        """Make the folder's list of names durable."""
        self._begin("sync_folder", "")
        self.counters.folder_syncs += 1
        for operation in self._unsynced_names:
            _apply_name(self._durable_names, operation)
        self._unsynced_names.clear()

    def rename(self, old: str, new: str) -> None:
        """Rename atomically, replacing `new`."""
        self._begin("rename", old)
        self._file(old)
        self._change_name(Rename(old, new))

    def remove(self, name: str) -> None:
        """Remove a file."""
        self._begin("remove", name)
        self._file(name)
        self._change_name(Remove(name))

    def check_folder(self, name: str) -> None:
        """Raise FolderRemovedError if the folder or its file `name` was removed."""
        if self.is_removed or name not in self._files:
            raise FolderRemovedError("the data folder was removed while the server ran")

    @property
    def used_bytes(self) -> int:
        """Total size of all files."""
        return self._used_bytes

    def total_bytes(self) -> int:
        """Return the size of the file system: used bytes plus free bytes."""
        return self._used_bytes + self.free_bytes()

    def free_bytes(self) -> int:
        """Return the free space of the file system, in bytes."""
        return 0 if self.reports_full else self._unused_bytes()

    def _unused_bytes(self) -> int:
        if self.capacity_bytes is None:
            return _FREE_BYTES_UNBOUNDED
        return max(0, self.capacity_bytes - self._used_bytes)

    # Faults.

    def kill(self) -> None:
        """Record a process kill. The page cache survives, but a removed folder does not."""
        self.counters.kills += 1
        if self.is_removed:
            self.is_removed = False
            self.wipe()

    def power_cut(self, rng: random.Random) -> None:
        """Drop the page cache. Each unsynced sector and name change may or may not survive."""
        names = self._surviving_names(rng)
        for name in sorted(names):
            names[name].lose_power(rng, self.unsynced_kept_share)
        self._replace_folder(names)

    def fail_next_sync(self, error: int = errno.EIO, times: int = 1) -> None:
        """Make the next `times` calls of `sync` raise OSError(error)."""
        self._sync_errors.extend([error] * times)

    def clear_sync_failures(self) -> None:
        """Cancel the failures scheduled by `fail_next_sync`."""
        self._sync_errors.clear()

    def flip(self, name: str, position: int, bit: int) -> None:
        """Simulate bit rot: flip one bit (0 to 7) in the page cache and on stable storage."""
        self.counters.damages += 1
        self._file(name).flip(position, bit)

    def copy(self) -> FolderCopy:
        """Return a snapshot of the folder as a process would read it now."""
        return FolderCopy({name: bytes(self._files[name].content) for name in self.names()})

    def restore(self, copy: FolderCopy) -> None:
        """Durably replace the folder's content with `copy`, as when restoring a backup."""
        restored = {name: _File(bytearray(data), len(data)) for name, data in copy.files.items()}
        self._replace_folder(restored)

    def is_durable(self, name: str) -> bool:
        """Return True if a file exists, and its name and content would survive a power cut."""
        file = self._files.get(name)
        if file is None or file.dirty or file.stuck or file.durable_length < len(file.content):
            return False
        # A file that replaces another of the same name leaves one of the two.
        return name in self._durable_names

    def wipe(self) -> None:
        """Durably remove all files, as when the disk is replaced."""
        self._replace_folder({})

    # Directory entries.

    def _begin(self, operation: str, name: str) -> None:
        if self.before_operation is not None:
            self.before_operation(operation, name)

    def _file(self, name: str) -> _File:
        try:
            return self._files[name]
        except KeyError:
            raise FileNotFoundError(errno.ENOENT, "no such file", name) from None

    def _create(self, name: str) -> _File:
        if self.is_removed:
            raise FileNotFoundError(errno.ENOENT, "no such folder", name)
        file = _File()
        self._change_name(_Create(name, file))
        return file

    def _change_name(self, operation: _NameOperation) -> None:
        replaced = _apply_name(self._files, operation)
        if replaced is not None:
            self._used_bytes -= len(replaced.content)
        self._unsynced_names.append(operation)

    def _surviving_names(self, rng: random.Random) -> dict[str, _File]:
        """Return a random set of directory entries that could survive a power cut.

        Usually a prefix of the unsynced operations survives, as in a journaling file system.
        Otherwise each creation and removal survives independently. The surviving renames are always
        a prefix of all renames, because file systems keep renames in order.
        """
        names = dict(self._durable_names)
        operations = self._unsynced_names
        kept = rng.randint(0, len(operations))
        in_order = rng.random() < 0.75
        for place, operation in enumerate(operations):
            survives = place < kept
            if not in_order and not isinstance(operation, Rename):
                survives = rng.random() < 0.5
            if survives:
                _apply_name(names, operation)
        return names

    def _replace_folder(self, names: dict[str, _File]) -> None:
        """Make `names` the folder's content, in the page cache and on stable storage."""
        self.counters.damages += 1
        self._files = names
        self._durable_names = dict(names)
        self._unsynced_names.clear()
        self._sync_errors.clear()
        self._used_bytes = sum(len(file.content) for file in names.values())

    def _no_space(self, name: str) -> OSError:
        return OSError(errno.ENOSPC, "no space left on the simulated disk", name)


def _apply_name(names: dict[str, _File], operation: _NameOperation) -> _File | None:
    """Apply a create, rename or remove, and return the file that it unlinked, if any.

    After a power cut the source file may be missing. The operation then does nothing.
    """
    match operation:
        case _Create(name, file):
            replaced = names.get(name)
            names[name] = file
            return replaced
        case Rename(old, new):
            file_or_none = names.pop(old, None)
            if file_or_none is None:
                return None
            replaced = names.get(new)
            names[new] = file_or_none
            return replaced
        case Remove(name):
            return names.pop(name, None)
