"""A simulated disk that loses unsynced names and sectors at a power cut.

Current file contents are kept in a folder of the host, which is the only I/O. For unsynced changes,
each node remembers the durable state: old sectors, the old length and a folder's old names. A power
cut restores all of that state, or a random part of it, so that only some sectors of a write or a
prefix of the renames survive.
"""

from __future__ import annotations

import errno
import itertools
import os
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

SECTOR = 512


class File:
    """A regular file: its current contents, and the durable version of unsynced parts."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC)
        self.size = 0
        self._durable_size = 0
        self._old: dict[int, bytes] = {}
        """Durable contents of the sectors written since the last sync, below `_durable_size`."""

    @property
    def clean(self) -> bool:
        """True if the whole file is durable."""
        return not self._old and self.size == self._durable_size

    def read(self, position: int, length: int) -> bytes:
        """Return the contents as they are now."""
        return os.pread(self._descriptor, length, position)

    def write(self, position: int, data: bytes) -> None:
        """Write to the file without making the change durable."""
        end = position + len(data)
        # Include any gap between the old end and this write, which becomes zeros.
        self._remember(min(position, self.size), end)
        assert os.pwrite(self._descriptor, data, position) == len(data)
        self.size = max(self.size, end)

    def truncate(self, length: int) -> None:
        """Change the length without making the change durable."""
        self._remember(min(length, self.size), max(length, self.size))
        os.ftruncate(self._descriptor, length)
        self.size = length

    def sync(self) -> None:
        """Make the whole file durable."""
        self._old.clear()
        self._durable_size = self.size

    def cut(self, rng: random.Random | None, did: Counter[str]) -> None:
        """Lose all unsynced data or, with `rng`, a random subset of its sectors."""
        if self.clean:
            return
        length = self._durable_size
        if rng is None:
            os.ftruncate(self._descriptor, min(length, self.size))
        elif self.size > length:
            self._lose_new_sectors(rng, did)
            length = rng.choice((length, self.size, rng.randint(length, self.size)))
        elif rng.random() < 0.5:
            length = self.size
        for sector, old in self._old.items():
            if rng is None or rng.random() < 0.5:
                did["sectors"] += 1
                os.pwrite(self._descriptor, old, sector * SECTOR)
            else:
                did["sectors kept"] += 1
        os.ftruncate(self._descriptor, length)
        self.size = length
        self.sync()

    def _lose_new_sectors(self, rng: random.Random, did: Counter[str]) -> None:
        begin = -(-self._durable_size // SECTOR)
        count = -(-self.size // SECTOR) - begin
        if count <= 0:
            return
        data = bytearray(os.pread(self._descriptor, count * SECTOR, begin * SECTOR))
        lost = rng.getrandbits(count)
        for number in range(count):
            if lost >> number & 1:
                position = number * SECTOR
                length = min(SECTOR, len(data) - position)
                data[position : position + length] = bytes(length)
        did["sectors"] += lost.bit_count()
        did["sectors kept"] += count - lost.bit_count()
        os.pwrite(self._descriptor, data, begin * SECTOR)

    def _remember(self, begin: int, end: int) -> None:
        """Save the durable contents of [begin, end), unless they are already saved."""
        end = min(end, self._durable_size)
        for sector in range(begin // SECTOR, -(-end // SECTOR)):
            if sector not in self._old:
                length = min(SECTOR, self._durable_size - sector * SECTOR)
                old = os.pread(self._descriptor, length, sector * SECTOR)
                self._old[sector] = old + bytes(length - len(old))


@dataclass(slots=True)
class Folder:
    """A folder: its current names, its durable names, and the operations in between."""

    names: dict[str, Node] = field(default_factory=dict)
    durable: dict[str, Node] = field(default_factory=dict)
    steps: list[dict[str, Node | None]] = field(default_factory=list)
    """Each step atomically sets names, or removes them (None)."""

    def step(self, changed: dict[str, Node | None]) -> None:
        """Change names without making the change durable."""
        self.steps.append(changed)
        _apply(self.names, changed)

    def sync(self) -> None:
        """Make the names durable, but not the files' contents."""
        self.durable = dict(self.names)
        self.steps.clear()

    def cut(self, rng: random.Random | None, did: Counter[str]) -> None:
        """Recursively lose unsynced changes. With `rng`, a prefix of the steps may survive."""
        kept = 0 if rng is None else rng.randint(0, len(self.steps))
        did["steps"] += len(self.steps) - kept
        for changed in self.steps[:kept]:
            _apply(self.durable, changed)
        self.names = dict(self.durable)
        self.steps.clear()
        for _, node in sorted(self.names.items()):
            node.cut(rng, did)


Node = File | Folder


def _apply(names: dict[str, Node], changed: dict[str, Node | None]) -> None:
    for name, node in changed.items():
        if node is None:
            names.pop(name, None)
        else:
            names[name] = node


class PowerDisk:
    """The file tree. Errors are OSError with the errno that a file system would return."""

    def __init__(self, contents: Path, *, lies: bool = False) -> None:
        """Create an empty disk.

        Args:
            contents: Empty folder for the backing files.
            lies: Acknowledge syncs without making anything durable.
        """
        self.root = Folder()
        self._off: set[str] = set()
        self._contents = contents
        self._lies = lies
        self._numbers = itertools.count(1)

    def node(self, path: str) -> Node:
        """Return the file or folder at a path."""
        self.require_power(path)
        node: Node = self.root
        for name in _parts(path):
            if not isinstance(node, Folder):
                raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
            if name not in node.names:
                raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
            node = node.names[name]
        return node

    def file(self, path: str) -> File:
        """Return the file at a path."""
        node = self.node(path)
        if not isinstance(node, File):
            raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
        return node

    def folder(self, path: str) -> Folder:
        """Return the folder at a path."""
        node = self.node(path)
        if not isinstance(node, Folder):
            raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
        return node

    def make_file(self, path: str) -> File:
        """Make an empty file."""
        made = File(self._contents / str(next(self._numbers)))
        self._add(path, made)
        return made

    def make_folder(self, path: str) -> None:
        """Make an empty folder."""
        self._add(path, Folder())

    def remove(self, path: str) -> None:
        """Remove a name, of a file or of an empty folder."""
        parent, name = self._place(path)
        node = self.node(path)
        if isinstance(node, Folder) and node.names:
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY))
        parent.step({name: None})

    def rename(self, old: str, new: str) -> None:
        """Rename atomically within one folder."""
        node = self.node(old)
        from_, old_name = self._place(old)
        to, new_name = self._place(new)
        if from_ is not to:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        from_.step({old_name: None, new_name: node})

    def sync(self, node: Node) -> None:
        """Handle an fsync."""
        if not self._lies:
            node.sync()

    def settle(self) -> None:
        """Make everything durable, as after a long time without a power cut."""
        _settle(self.root)

    def cut(self, paths: Sequence[str], rng: random.Random | None) -> Counter[str]:
        """Cut the power of several folders at once, and return how much was lost.

        All operations in them then fail. Processes with open files there must exit.
        """
        did: Counter[str] = Counter()
        for path in paths:
            self.folder(path).cut(rng, did)
        self._off.update("/".join(_parts(path)) for path in paths)
        return did

    def restore_power(self) -> None:
        """Restore power to all folders."""
        self._off.clear()

    def require_power(self, path: str) -> None:
        """Raise if there is no power."""
        # The folders without power each belong to one process, and are not nested.
        parts = _parts(path)
        if self._off and any("/".join(parts[:n]) in self._off for n in range(1, len(parts) + 1)):
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def _add(self, path: str, node: Node) -> None:
        parent, name = self._place(path)
        if name in parent.names:
            raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
        parent.step({name: node})

    def _place(self, path: str) -> tuple[Folder, str]:
        *above, name = _parts(path)
        return self.folder("/".join(above)), name


def _settle(folder: Folder) -> None:
    folder.sync()
    for node in folder.names.values():
        if isinstance(node, Folder):
            _settle(node)
        else:
            node.sync()


def _parts(path: str) -> list[str]:
    return [part for part in path.split("/") if part]
