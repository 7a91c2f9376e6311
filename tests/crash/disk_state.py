"""Model of what survives a crash on a disk, and enumeration of the resulting images.

The rules are those of `tools/lab/sim/machine/disk.py`, enumerated instead of drawn at random:

- Data persisted by `sync` survives. Each 512-byte sector written since then survives or is lost
  independently, and one that was written twice may also have its first content.
- A file that grew may have its old length, its new length or any in between. Unwritten parts read
  as zeros.
- Names persisted by `sync_folder` survive. Of later changes, either a prefix survives, or any
  subset of the creations and removals together with a prefix of the renames. Syncing a file does
  not persist its name.
"""

from __future__ import annotations

import functools
import itertools
import random
from collections.abc import Callable, Iterator, Mapping, Sequence

from corfu.ports import Allocate, Remove, Rename, Sync, SyncFolder, WriteAt
from tests.crash.trace import Image, PowerCut, Promises, Step

SECTOR = 512
_SUBSETS_OF_NAMES_MAX = 6


class _Inode:
    """One file: its cached content, its durable content, and intermediate sector versions."""

    __slots__ = ("content", "dirty", "durable")

    def __init__(self, content: bytes = b"") -> None:
        self.content = content
        self.durable = content
        self.dirty: dict[int, list[bytes]] = {}
        """For each unsynced sector, the contents that may survive besides the newest."""

    def write(self, position: int, data: bytes) -> None:
        first, last = position // SECTOR, -(-(position + len(data)) // SECTOR)
        for sector in range(first, last):
            self._remember(sector)
        old = self.content.ljust(position, b"\0")
        self.content = old[:position] + data + old[position + len(data) :]

    def allocate(self, length: int) -> None:
        for sector in range(-(-len(self.content) // SECTOR)):
            self._remember(sector)
        # Sectors that were never written need no entry: they read as zeros either way.
        self.content = bytes(length)

    def _remember(self, sector: int) -> None:
        now = _sector(self.content, sector)
        versions = self.dirty.get(sector)
        if versions is None:
            self.dirty[sector] = [_sector(self.durable, sector)]
            if now != self.dirty[sector][0]:
                self.dirty[sector].append(now)
        elif now not in versions:
            versions.append(now)

    def sync(self) -> None:
        self.durable = self.content
        self.dirty.clear()

    def copy(self) -> _Inode:
        clone = _Inode(self.content)
        clone.durable = self.durable
        clone.dirty = {sector: list(versions) for sector, versions in self.dirty.items()}
        return clone

    @property
    def clean(self) -> bool:
        return self.content == self.durable and not self.dirty

    def axes(self, rng: random.Random) -> tuple[list[int], list[tuple[int, list[bytes]]]]:
        """Return the possible lengths, and the possible contents of each unsynced sector."""
        lengths = {len(self.durable), len(self.content)}
        low, high = sorted((len(self.durable), len(self.content)))
        if high - low > 1:
            lengths.add(rng.randrange(low + 1, high))
        sectors = []
        for sector, versions in sorted(self.dirty.items()):
            newest = _sector(self.content, sector)
            choices = [newest, *(each for each in versions if each != newest)]
            if len(choices) > 1:
                sectors.append((sector, choices))
        return sorted(lengths, reverse=True), sectors

    def made_of(self, length: int, sectors: Sequence[tuple[int, bytes]]) -> bytes:
        data = bytearray(self.content.ljust(length, b"\0"))
        for sector, content in sectors:
            start = sector * SECTOR
            if start >= len(data):
                continue
            end = min(start + SECTOR, len(data))
            data[start:end] = content[: end - start]
        return bytes(data[:length])


def _sector(data: bytes, number: int) -> bytes:
    return data[number * SECTOR : (number + 1) * SECTOR].ljust(SECTOR, b"\0")


_Names = dict[str, _Inode]
_Pick = Callable[[int], int]
"""Chooses one of n alternatives; 0 means that the newest state survives."""


class DiskState:
    """The cached and durable state of a disk, from which crash images are derived."""

    def __init__(self, image: Mapping[str, bytes] | None = None) -> None:
        self._names: _Names = {name: _Inode(data) for name, data in (image or {}).items()}
        self._kept: _Names = dict(self._names)
        self._changes: list[Step] = []
        self._created: list[_Inode | None] = []

    def apply(self, step: Step) -> None:
        """Apply one step of a trace."""
        match step:
            case WriteAt(name, position, data):
                self._file(name).write(position, data)
            case Allocate(name, length):
                self._file(name).allocate(length)
            case Sync(name):
                self._names[name].sync()
            case SyncFolder():
                self._kept = dict(self._names)
                self._changes.clear()
                self._created.clear()
            case Rename() | Remove():
                _change(self._names, step, None)
                self._changes.append(step)
                self._created.append(None)
            case PowerCut(image):
                self._names = {name: _Inode(data) for name, data in image.items()}
                self._kept = dict(self._names)
                self._changes.clear()
                self._created.clear()
            case Promises():
                pass

    def _file(self, name: str) -> _Inode:
        inode = self._names.get(name)
        if inode is None:
            inode = self._names[name] = _Inode()
            self._changes.append(Allocate(name, 0))
            self._created.append(inode)
        return inode

    def copy(self) -> DiskState:
        """Return a copy with the same cached and durable state."""
        clone = DiskState()
        inodes: dict[int, _Inode] = {}

        def of(inode: _Inode) -> _Inode:
            return inodes.setdefault(id(inode), inode.copy())

        clone._names = {name: of(inode) for name, inode in self._names.items()}
        clone._kept = {name: of(inode) for name, inode in self._kept.items()}
        clone._changes = list(self._changes)
        clone._created = [None if inode is None else of(inode) for inode in self._created]
        return clone

    @property
    def settled(self) -> bool:
        """True if every operation is durable."""
        return not self._changes and all(inode.clean for inode in self._names.values())

    def cached(self) -> Image:
        """Return the image that a running process reads, with nothing lost."""
        return {name: inode.content for name, inode in self._names.items()}

    def images(self, rng: random.Random, limit: int) -> Iterator[Image]:
        """Yield the images that a crash can leave now, or a sample if there are more than `limit`.

        Images may repeat, because different losses can have the same result.
        """
        variants = list(self._name_variants(rng))
        axes = [_Axes(names, rng) for names in variants]
        if sum(each.count for each in axes) <= limit:
            for each in axes:
                yield from each.every()
            return
        # First the extreme cases of each folder listing, then random ones. The newest listings have
        # the most to lose.
        for each in axes:
            yield each.picked(lambda count: 0)
            yield each.picked(lambda count: count - 1)
        for _ in range(limit - 2 * len(axes)):
            each = axes[-1] if rng.random() < 0.7 else rng.choice(axes)
            share = rng.choice((0.1, 0.5, 0.5, 0.5, 0.9))
            yield each.picked(functools.partial(_pick, rng, share))

    def _name_variants(self, rng: random.Random) -> Iterator[_Names]:
        changes = list(zip(self._changes, self._created, strict=True))
        seen: set[tuple[tuple[str, int], ...]] = set()
        masks: Iterator[tuple[bool, ...]]
        prefixes = [
            tuple(place < kept for place in range(len(changes))) for kept in range(len(changes) + 1)
        ]
        others = [place for place, (step, _) in enumerate(changes) if not isinstance(step, Rename)]
        renames = [place for place, (step, _) in enumerate(changes) if isinstance(step, Rename)]
        if len(changes) <= _SUBSETS_OF_NAMES_MAX:
            masks = (
                _mask(len(changes), [*renames[:kept], *chosen])
                for kept in range(len(renames) + 1)
                for size in range(len(others) + 1)
                for chosen in itertools.combinations(others, size)
            )
        else:
            masks = (
                _mask(
                    len(changes),
                    [
                        *renames[: rng.randint(0, len(renames))],
                        *(place for place in others if rng.random() < 0.5),
                    ],
                )
                for _ in range(8)
            )
        for mask in itertools.chain(masks, prefixes):
            names = dict(self._kept)
            for survives, (step, created) in zip(mask, changes, strict=True):
                if survives:
                    _change(names, step, created)
            key = tuple(sorted((name, id(inode)) for name, inode in names.items()))
            if key not in seen:
                seen.add(key)
                yield names


class _Axes:
    """The independent choices of file contents for one folder listing."""

    def __init__(self, names: _Names, rng: random.Random) -> None:
        self._fixed: Image = {}
        self._inodes: list[tuple[str, _Inode, list[int], list[tuple[int, list[bytes]]]]] = []
        self.count = 1
        for name, inode in sorted(names.items()):
            if inode.clean:
                self._fixed[name] = inode.content
                continue
            lengths, sectors = inode.axes(rng)
            self._inodes.append((name, inode, lengths, sectors))
            self.count *= len(lengths)
            for _, choices in sectors:
                self.count *= len(choices)

    def every(self) -> Iterator[Image]:
        each = [
            [
                inode.made_of(length, list(zip((at for at, _ in sectors), contents, strict=True)))
                for length in lengths
                for contents in itertools.product(*(choices for _, choices in sectors))
            ]
            for _, inode, lengths, sectors in self._inodes
        ]
        for contents in itertools.product(*each):
            image = dict(self._fixed)
            for (name, _, _, _), content in zip(self._inodes, contents, strict=True):
                image[name] = content
            yield image

    def picked(self, pick: _Pick) -> Image:
        image = dict(self._fixed)
        for name, inode, lengths, sectors in self._inodes:
            chosen = [(at, choices[pick(len(choices))]) for at, choices in sectors]
            image[name] = inode.made_of(lengths[pick(len(lengths))], chosen)
        return image


def _pick(rng: random.Random, share: float, count: int) -> int:
    """Return 0 (the newest state survives) with a given probability, else another choice."""
    return 0 if count == 1 or rng.random() < share else rng.randrange(1, count)


def _mask(length: int, places: Sequence[int]) -> tuple[bool, ...]:
    chosen = set(places)
    return tuple(place in chosen for place in range(length))


def _change(names: _Names, step: Step, created: _Inode | None) -> None:
    """Apply one folder operation. It has no effect if its file is missing."""
    match step:
        case Allocate(name, _):
            assert created is not None
            names[name] = created
        case Rename(old, new):
            inode = names.pop(old, None)
            if inode is not None:
                names[new] = inode
        case Remove(name):
            names.pop(name, None)
        case _:
            raise AssertionError(step)
