"""Jobs of `corfu bench disk`: raw writes and syncs, or a storage unit without a network."""

from __future__ import annotations

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path

from corfu.core.effects import Send
from corfu.runtime.committer import Committer
from corfu.runtime.disk import FileDisk
from corfu.runtime.disk_worker import ThreadDiskWorker
from corfu.runtime.portability import sync_data
from corfu.storage_units.process import UnsyncedWorker
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.types import Offset

from .base import Counters, JobSpec
from .standalone_unit import StandaloneUnit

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
                    self._fill(descriptor, group, add_sample, stopped)
                finally:
                    os.close(descriptor)

    def _fill(
        self,
        descriptor: int,
        group: bytes,
        add_sample: Callable[[int], None],
        stopped: Callable[[], bool],
    ) -> None:
        for position in range(0, self._file_bytes - len(group) + 1, len(group)):
            if stopped():
                return
            started = time.monotonic_ns()
            written = os.pwrite(descriptor, group, position)
            assert written == len(group)
            if self._spec.sync:
                sync_data(descriptor)
            add_sample(time.monotonic_ns() - started)


_RETAINED_BYTES = 64 << 20
"""Bytes of the newest entries that a unit retains with `--trimmed`."""


class UnitWriteJob:
    """Drives a real storage unit's journal, index and commits at full speed, with no network.

    Two groups of entries are kept in flight, so that one is written while the other is synced. As
    in a unit's server process, commits run one at a time in a thread, housekeeping runs alongside
    them, and an entry counts when its reply is released.
    """

    def __init__(self, spec: JobSpec) -> None:
        self._spec = spec
        self._settings = UnitSettings()
        # Use random bytes, because a disk may optimise writes of zeros.
        self._entry = os.urandom(spec.size)
        self._start_times: deque[int] = deque()
        self._add_sample: Callable[[int], None] = _discard_sample
        self._stopped = False
        self._drained = asyncio.Event()
        self._failure: Exception | None = None
        self._indexing = False

    async def open(self) -> None:
        """Format the folder, and start the unit and its disk thread."""
        loop = self._loop = asyncio.get_running_loop()
        self._standalone = await asyncio.to_thread(StandaloneUnit.make, Path(self._spec.folder))
        self._worker = ThreadDiskWorker(
            self._standalone.disk, loop.call_soon_threadsafe, self._fail
        )
        self._committer = Committer(
            self._standalone.unit.journal,
            self._worker if self._spec.sync else UnsyncedWorker(self._worker),
            loop,
            release=self._released,
            flush=self._refill,
            guarded=self._guarded,
        )

    def meter(self) -> Meter:
        """Return a meter that counts each entry as a record."""
        return Meter(1, self._spec.size)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Write entries until `stop` is set, then wait for those in flight."""
        self._add_sample = meter.samples.append
        self._guarded(self._refill)
        self._guarded(self._housekeep)
        await stop.wait()
        self._stopped = True
        self._guarded(self._refill)
        await self._drained.wait()
        if self._failure is not None:
            raise self._failure

    def counters(self) -> Counters:
        """Return the number of completed commits."""
        return {"commits": self._standalone.unit.journal.commits_done}

    async def close(self) -> None:
        """Stop the disk thread and close the files. The parent removes the folder."""
        self._committer.stop()
        self._worker.close()
        self._standalone.disk.close()

    def _refill(self) -> None:
        """Refill the in-flight entries. The committer calls this after each commit."""
        # First commit the entries written during the last sync, so that the disk is not idle.
        self._committer.work()
        wrote = False
        for _ in range(2):
            wrote = self._write_group() or wrote
            self._committer.work()
        if self._stopped and not self._start_times:
            self._drained.set()
        elif wrote and not self._standalone.unit.journal.committing:
            # Without syncs a write completes at once, so no pending commit will call back.
            self._loop.call_soon(self._guarded, self._refill)

    def _write_group(self) -> bool:
        """Start up to one group, keeping at most two in flight. Return True if it did."""
        standalone, group = self._standalone, self._spec.batch
        wanted = min(group, 2 * group - len(self._start_times))
        for _ in range(wanted):
            if self._stopped or not standalone.unit.store.has_room(len(self._entry), reserve=False):
                return False
            self._start_times.append(time.monotonic_ns())
            for effect in standalone.write(self._entry):
                if isinstance(effect, Send):
                    self._committer.send_when_durable(effect)
        return wanted > 0

    def _released(self, _: object) -> None:
        self._add_sample(time.monotonic_ns() - self._start_times.popleft())

    def _housekeep(self) -> None:
        if self._stopped:
            return
        standalone, entry_bytes = self._standalone, len(self._entry)
        standalone.close_until(standalone.next_offset)
        if self._spec.trimmed:
            standalone.trim_to(
                Offset(max(0, standalone.next_offset - _RETAINED_BYTES // entry_bytes))
            )
        standalone.unit.maintain(0.0)
        if not self._indexing:
            self._index_next()
        # Writes that wait for a spare journal file have no pending commit to resume them.
        self._refill()
        pause_s = self._settings.housekeeping_s
        self._loop.call_later(pause_s, lambda: self._guarded(self._housekeep))

    def _index_next(self) -> None:
        work = None if self._stopped else self._standalone.unit.store.files.next_index()
        self._indexing = work is not None
        if work is not None:
            serial, operations = work
            self._worker.background(operations, lambda error: self._indexed(serial, error))

    def _indexed(self, serial: int, error: OSError | None) -> None:
        self._standalone.unit.store.files.index_done(serial, error)
        self._guarded(self._index_next)

    def _guarded(self, step: Callable[[], None]) -> None:
        if self._failure is not None:
            return
        try:
            step()
        except Exception as error:  # noqa: BLE001 - raised by `work`
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._failure = error
        self._drained.set()


def _discard_sample(_: int) -> None:
    """Discard a latency sample that arrives before the meter exists."""
