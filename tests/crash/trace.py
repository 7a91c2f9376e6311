"""Traces of a process's disk operations, interleaved with the promises that it made."""

from __future__ import annotations

import errno
import random
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from corfu.ports import Allocate, DiskOperation, Remove, Rename, Sync, SyncFolder, WriteAt
from corfu.tools.lab.sim.machine.disk import SimDisk

Image = dict[str, bytes]
"""The contents of a disk, by file name."""


@dataclass(frozen=True, slots=True)
class PowerCut:
    """A power cut, with the disk image that survived it."""

    image: Mapping[str, bytes]


@dataclass(slots=True)
class Promises:
    """A promise that holds from this step on. `what` is defined by the subject."""

    what: object


Step = DiskOperation | PowerCut | Promises


@dataclass(slots=True)
class Trace:
    """The steps of one recording, in order.

    `ever` is the subject's summary of the whole recording. `failure` is the reason if the process
    exited without an injected fault to explain it.
    """

    steps: list[Step] = field(default_factory=list)
    ever: object = None
    failure: str | None = None

    @property
    def promises(self) -> int:
        """Number of promise steps."""
        return sum(isinstance(step, Promises) for step in self.steps)


def touched(step: Step) -> str:
    """Return the name of the file that a step affects, or "" if there is none."""
    match step:
        case WriteAt(name, _, _) | Sync(name) | Remove(name) | Allocate(name, _):
            return name
        case Rename(_, new):
            return new
        case _:
            return ""


def kind_of(name: str) -> str:
    """Return the kind of file that a name stands for."""
    base = name.removesuffix(".tmp")
    embedded = "manifest", "segment"
    for prefix in ("journal", "spare", "index", "identity", "snapshot", "directory", *embedded):
        if base.startswith(prefix):
            return prefix
    return "folder"


class RecordingDisk(SimDisk):
    """A simulated disk that records every operation."""

    def __init__(self) -> None:
        super().__init__()
        self.trace = Trace()

    def promise(self, what: object) -> None:
        """Record a promise that holds from now on."""
        self.trace.steps.append(Promises(what))

    def write(self, name: str, position: int, data: bytes) -> None:
        super().write(name, position, data)
        self.trace.steps.append(WriteAt(name, position, bytes(data)))

    def allocate(self, name: str, length: int, *, written: bool = True) -> None:
        super().allocate(name, length, written=written)
        self.trace.steps.append(Allocate(name, length))

    def sync(self, name: str) -> None:
        super().sync(name)
        self.trace.steps.append(Sync(name))

    def sync_folder(self) -> None:
        super().sync_folder()
        self.trace.steps.append(SyncFolder())

    def rename(self, old: str, new: str) -> None:
        super().rename(old, new)
        self.trace.steps.append(Rename(old, new))

    def remove(self, name: str) -> None:
        super().remove(name)
        self.trace.steps.append(Remove(name))

    def power_cut(self, rng: random.Random) -> None:
        super().power_cut(rng)
        self.trace.steps.append(PowerCut(self.copy().files))


class ImageDisk:
    """An in-memory `Disk` over an image. It must be fast, because every state needs one.

    If `steps` is given, operations are appended to it.
    """

    __slots__ = ("files", "steps")

    is_hung = False

    def __init__(self, image: Mapping[str, bytes], steps: list[Step] | None = None) -> None:
        self.files = dict(image)
        self.steps = steps

    def names(self) -> list[str]:
        return sorted(self.files)

    def size(self, name: str) -> int:
        return len(self._of(name))

    def read(self, name: str, position: int, length: int) -> bytes:
        data = self._of(name)
        if position == 0 and length >= len(data):
            return data
        return data[position : position + length]

    def drop_cache(self, name: str) -> None:
        self._of(name)

    def write(self, name: str, position: int, data: bytes) -> None:
        old = self.files.get(name, b"")
        if len(old) < position:
            old += bytes(position - len(old))
        self.files[name] = old[:position] + data + old[position + len(data) :]
        self._note(WriteAt(name, position, data))

    def allocate(self, name: str, length: int, *, written: bool = True) -> None:
        self.files[name] = bytes(length)
        self._note(Allocate(name, length))

    def sync(self, name: str) -> None:
        self._of(name)
        self._note(Sync(name))

    def sync_folder(self) -> None:
        self._note(SyncFolder())

    def rename(self, old: str, new: str) -> None:
        self.files[new] = self._of(old)
        del self.files[old]
        self._note(Rename(old, new))

    def remove(self, name: str) -> None:
        self._of(name)
        del self.files[name]
        self._note(Remove(name))

    def total_bytes(self) -> int:
        return 1 << 40

    def free_bytes(self) -> int:
        return 1 << 40

    def _of(self, name: str) -> bytes:
        try:
            return self.files[name]
        except KeyError:
            raise FileNotFoundError(errno.ENOENT, "no such file", name) from None

    def _note(self, step: Step) -> None:
        if self.steps is not None:
            self.steps.append(step)


def differences(image: Mapping[str, bytes], other: Mapping[str, bytes]) -> Iterator[str]:
    """Describe how one image differs from another, sector by sector."""
    for name in sorted({*image, *other}):
        mine, yours = image.get(name), other.get(name)
        if mine is None or yours is None:
            yield f"{name} is {'missing' if mine is None else 'there'}"
            continue
        if len(mine) != len(yours):
            yield f"{name} has {len(mine)} bytes instead of {len(yours)}"
        sectors = [
            at // 512
            for at in range(0, min(len(mine), len(yours)), 512)
            if mine[at : at + 512] != yours[at : at + 512]
        ]
        if sectors:
            yield f"{name} differs in sectors {sectors}"
