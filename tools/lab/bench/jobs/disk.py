"""The job of `corfu bench disk`: raw writes and syncs."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path

from corfu.runtime.disk import FileDisk
from corfu.runtime.portability import sync_data
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.bench.stats.meter import Meter

from .base import Counters, JobSpec

FILES = 8
"""Number of journal-sized files that each process overwrites in a cycle.

Together they are twice the size of a large disk cache, but take only a second or two to create.
"""


class DiskWriteJob:
    """Writes sequentially to preallocated files, with one sync per group of blocks.

    This is a storage unit's write pattern without its other costs: no network, index or digest.
    """

    def __init__(self, spec: JobSpec) -> None:
        self._spec = spec
        self._file_bytes = UnitSettings().journal_file_bytes
        self._names = [f"file-{number}" for number in range(FILES)]

    async def open(self) -> None:
        """Preallocate the files."""
        await asyncio.to_thread(self._allocate)

    def meter(self) -> Meter:
        """Return a meter that counts each block of a group as a record."""
        return Meter(self._spec.batch, self._spec.size)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Write from a thread until `stop` is set."""
        await asyncio.to_thread(self._write, meter.samples.append, stop.is_set)

    def counters(self) -> Counters:
        """Return an empty mapping, since this job has no counters."""
        return {}

    async def close(self) -> None:
        """Do nothing. The parent process removes the folder."""

    def _allocate(self) -> None:
        disk = FileDisk(Path(self._spec.folder))
        try:
            for name in self._names:
                disk.allocate(name, self._file_bytes)
                disk.sync(name)
            disk.sync_folder()
        finally:
            disk.close()

    def _write(self, add_sample: Callable[[int], None], stopped: Callable[[], bool]) -> None:
        spec = self._spec
        # Use random bytes, because a disk may optimise writes of zeros.
        group = os.urandom(spec.size * spec.batch)
        while not stopped():
            for name in self._names:
                descriptor = os.open(Path(spec.folder) / name, os.O_RDWR | os.O_CLOEXEC)
                try:
                    for position in range(0, self._file_bytes - len(group) + 1, len(group)):
                        if stopped():
                            return
                        started = time.monotonic_ns()
                        written = os.pwrite(descriptor, group, position)
                        assert written == len(group)
                        if spec.sync:
                            sync_data(descriptor)
                        add_sample(time.monotonic_ns() - started)
                finally:
                    os.close(descriptor)
