"""Faults and copies of a `SimDisk`, for tests that run without the simulator."""

import errno
import random

from corfu.tools.lab.sim.machine.disk import SECTOR_BYTES, Crashed, FolderCopy, SimDisk


class CrashingDisk(SimDisk):
    """Raises `Crashed` after `crash_in` more changes. A last write or allocation may be partial."""

    def __init__(self):
        super().__init__()
        self.crash_in = None
        self.rng = random.Random(0)
        self.before_operation = self._count_down

    def write(self, name, position, data):
        if self.crash_in == 0:
            sectors = self.rng.randrange(len(data) // SECTOR_BYTES + 1)
            self.crash_in = 1
            super().write(name, position, data[: sectors * SECTOR_BYTES])
        super().write(name, position, data)

    def allocate(self, name, length, *, written=True):
        if self.crash_in == 0:
            self.crash_in = 1
            super().allocate(name, self.rng.randrange(length + 1))
        super().allocate(name, length)

    def _count_down(self, _operation, _name):
        if self.crash_in == 0:
            raise Crashed
        if self.crash_in is not None:
            self.crash_in -= 1


def durable_copy(disk):
    """Return a disk of the same type and content, all of it durable."""
    copy = type(disk)()
    copy.restore(disk.copy())
    return copy


def make_unreadable(disk, bad_name, bad_position):
    """Fail every read that covers one byte of a file."""
    read = disk.read

    def failing_read(name, position, length):
        if name == bad_name and position <= bad_position < position + length:
            raise OSError(errno.EIO, "unreadable")
        return read(name, position, length)

    disk.read = failing_read


def truncate(disk, name, length):
    """Shorten a file. This also makes the whole folder durable."""
    files = disk.copy().files
    disk.restore(FolderCopy({**files, name: files[name][:length]}))
