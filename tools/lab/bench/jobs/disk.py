"""Jobs of `corfu bench disk`: raw writes and syncs, or a storage unit without a network."""

from __future__ import annotations

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path

from corfu.ports import Send
from corfu.runtime.committer import Committer
from corfu.runtime.disk import FileDisk, ThreadDiskWorker
from corfu.storage_units.process import UnsyncedWorker
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.types import Offset

from .base import Assignment, Counters
from .standalone_unit import LoneUnit

FILES = 8
"""Number of journal-sized files that each process overwrites in a cycle.

Together they are twice the size of a large disk cache, but take only a second or two to create.
"""


class DiskWriting:
    """Writes sequentially to preallocated files, with one sync per group of blocks.

    This is a storage unit's write pattern without its other costs: no network, index or digest.
    """

    def __init__(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self._file_bytes = UnitSettings().journal_file_bytes
        self._names = [f"file-{number}" for number in range(FILES)]

    async def open(self) -> None:
        """Preallocate the files."""
        await asyncio.to_thread(self._allocate)

    def meter(self) -> Meter:
        """Return a meter that counts each block of a group as a record."""
        return Meter(self._assignment.batch, self._assignment.size)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Write from a thread until `stop` is set."""
        await asyncio.to_thread(self._write, meter.samples.append, stop.is_set)

    def counters(self) -> Counters:
        """Return an empty mapping, since this job has no counters."""
        return {}

    async def close(self) -> None:
        """Do nothing. The parent process removes the folder."""

    def _allocate(self) -> None:
        disk = FileDisk(Path(self._assignment.folder))
        try:
            for name in self._names:
                disk.allocate(name, self._file_bytes)
                disk.sync(name)
            disk.sync_folder()
        finally:
            disk.close()

    def _write(self, note: Callable[[int], None], stopped: Callable[[], bool]) -> None:
        told = self._assignment
        # Use random bytes, because a disk may optimise writes of zeros.
        group = os.urandom(told.size * told.batch)
        while not stopped():
            for name in self._names:
                descriptor = os.open(Path(told.folder) / name, os.O_RDWR | os.O_CLOEXEC)
                try:
                    self._fill(descriptor, group, note, stopped)
                finally:
                    os.close(descriptor)

    def _fill(
        self,
        descriptor: int,
        group: bytes,
        note: Callable[[int], None],
        stopped: Callable[[], bool],
    ) -> None:
        for position in range(0, self._file_bytes - len(group) + 1, len(group)):
            if stopped():
                return
            begun = time.monotonic_ns()
            written = os.pwrite(descriptor, group, position)
            assert written == len(group)
            if self._assignment.sync:
                os.fdatasync(descriptor)
            note(time.monotonic_ns() - begun)


_KEPT_BYTES = 64 << 20
"""Bytes of the newest entries that a unit retains with `--trimmed`."""


class UnitWriting:
    """Drives a real storage unit's journal, index and commits at full speed, with no network.

    Two groups of entries are kept in flight, so that one is written while the other is synced. As
    in a unit's server process, commits run one at a time in a thread, housekeeping runs alongside
    them, and an entry counts when its reply is released.
    """

    def __init__(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self._settings = UnitSettings()
        # Use random bytes, because a disk may optimise writes of zeros.
        self._entry = os.urandom(assignment.size)
        self._begun: deque[int] = deque()
        self._note: Callable[[int], None] = _nowhere
        self._stopped = False
        self._drained = asyncio.Event()
        self._failure: Exception | None = None
        self._commits = 0
        self._indexing = False

    async def open(self) -> None:
        """Format the folder, and start the unit and its disk thread."""
        loop = self._loop = asyncio.get_running_loop()
        self._lone = await asyncio.to_thread(LoneUnit.make, Path(self._assignment.folder))
        self._worker = ThreadDiskWorker(self._lone.disk, loop.call_soon_threadsafe, self._fail)
        self._committer = Committer(
            self._lone.unit.journal,
            self._worker if self._assignment.sync else UnsyncedWorker(self._worker),
            loop,
            release=self._released,
            flush=self._pump,
            guarded=self._guarded,
        )

    def meter(self) -> Meter:
        """Return a meter that counts each entry as a record."""
        return Meter(1, self._assignment.size)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Write entries until `stop` is set, then wait for those in flight."""
        self._note = meter.samples.append
        self._guarded(self._pump)
        self._guarded(self._housekeep)
        await stop.wait()
        self._stopped = True
        self._guarded(self._pump)
        await self._drained.wait()
        if self._failure is not None:
            raise self._failure

    def counters(self) -> Counters:
        """Return the number of completed commits."""
        return {"commits": self._lone.unit.journal.commits_done}

    async def close(self) -> None:
        """Stop the disk thread and close the files. The parent removes the folder."""
        self._committer.stop()
        self._worker.close()
        self._lone.disk.close()

    def _pump(self) -> None:
        """Refill the in-flight entries. The committer calls this after each commit."""
        # First commit the entries written during the last sync, so that the disk is not idle.
        self._committer.work()
        wrote = False
        for _ in range(2):
            wrote = self._write_group() or wrote
            self._committer.work()
        if self._stopped and not self._begun:
            self._drained.set()
        elif wrote and not self._lone.unit.journal.committing:
            # Without syncs a write completes at once, so no pending commit will call back.
            self._loop.call_soon(self._guarded, self._pump)

    def _write_group(self) -> bool:
        """Start up to one group, keeping at most two in flight. Return True if it did."""
        lone, group = self._lone, self._assignment.batch
        wanted = min(group, 2 * group - len(self._begun))
        for _ in range(wanted):
            if self._stopped or not lone.unit.store.has_room(len(self._entry), reserve=False):
                return False
            self._begun.append(time.monotonic_ns())
            for effect in lone.write(self._entry):
                if isinstance(effect, Send):
                    self._committer.send_when_durable(effect)
        return wanted > 0

    def _released(self, _: Send) -> None:
        self._note(time.monotonic_ns() - self._begun.popleft())

    def _housekeep(self) -> None:
        if self._stopped:
            return
        lone, entry_bytes = self._lone, len(self._entry)
        lone.close_until(lone.next_offset)
        if self._assignment.trimmed:
            lone.trim_to(Offset(max(0, lone.next_offset - _KEPT_BYTES // entry_bytes)))
        lone.unit.maintain(0.0)
        work = None if self._indexing else lone.unit.next_index()
        if work is not None:
            serial, operations = work
            self._indexing = True
            self._worker.background(operations, lambda error: self._indexed(serial, error))
        # Writes that wait for a spare journal file have no pending commit to resume them.
        self._pump()
        pause_s = self._settings.housekeeping_s
        self._loop.call_later(pause_s, lambda: self._guarded(self._housekeep))

    def _indexed(self, serial: int, error: OSError | None) -> None:
        self._indexing = False
        self._lone.unit.index_done(serial, error)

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


def _nowhere(_: int) -> None:
    """Discard a latency sample that arrives before the meter exists."""
