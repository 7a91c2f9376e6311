"""Crash subject: the embedded log, which one process keeps in one folder."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from dataclasses import replace

from corfu.embedded.folder import open_store
from corfu.embedded.local_log import LocalLog
from corfu.embedded.store import KIND_STATE, STATE, LocalStore
from corfu.errors import CorruptionError, UsageError
from corfu.formats.entry import decode_entry, encode_entry
from corfu.formats.entry_ids import ClientId
from corfu.journal.format import (
    RECORD_MAGIC,
    JournalSettings,
    Origin,
    RecordHeader,
    body_of,
    decode_record_header,
    file_seed,
    journal_serial,
)
from corfu.ports import Disk, WriteAt
from corfu.storage_units.storage.records import RecordKind
from corfu.storage_units.storage.state import UnitState
from corfu.tools.lab.sim.machine.disk import Crashed
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency, SimDiskWorker
from corfu.tools.lab.sim.machine.loop import ProcessTasks, VirtualLoop
from corfu.types import ClusterId, Incarnation, Offset, SyncMode, UnitId
from tests.crash.subject import TRIMMED, Promised, Subject, Value, View, WriteHistory
from tests.crash.trace import RecordingDisk, Trace
from tests.unit.corfu.first_local_log import FirstLocalLog

SETTINGS = JournalSettings(file_bytes=8192, spares_wanted=2)
_RECORD_BYTES = (0, 10, 200, 900, 2500)


def _incarnation(seed: int) -> bytes:
    """Return an incarnation that differs per seed, so that no two images are equal."""
    return b"%016x" % seed


def _bring_back(disk: Disk, seed: int) -> tuple[LocalStore, View]:
    store = open_store(disk, "folder", SETTINGS, lambda count: _incarnation(seed)[:count])
    values: dict[int, Value] = {}
    lost: set[int] = set()
    for offset in map(Offset, range(store.trim_mark, store.next)):
        (cell,) = store.run([offset], 1)
        place = store.place([cell])
        data, start = (b"", 0) if place is None else (disk.read(*place), place[1])
        entry = store.entry(offset, cell, memoryview(data), start)
        if entry is None:
            lost.add(offset)
        else:
            values[offset] = tuple(decode_entry(entry).records)
    marks = {TRIMMED: (store.trim_mark - 1,), "next": (int(store.next),)}
    # Errors name the lost offset, not the file.
    return store, View(values, marks, frozenset(lost))


class LocalSubject(Subject):
    """The embedded log."""

    name = "local"
    refusals = (CorruptionError, UsageError)
    names_files = False
    # No other process knows the trim mark, and an unidentifiable record may have been a trim.
    trim_may_be_forgotten = True

    def __init__(self) -> None:
        self._seed = 0

    def record(self, seed: int) -> Trace:
        """See `Subject`."""
        self._seed = seed
        recorder = _Recorder(seed)
        loop, trace = recorder.loop, recorder.disk.trace
        try:
            loop.run(recorder.live())
        except Exception as error:  # noqa: BLE001 - a finding: no fault explains it
            trace.failure = f"{type(error).__name__}: {error}"
        loop.close()
        trace.ever = _ever(trace, _incarnation(seed))
        return trace

    def recover(self, disk: Disk) -> View:
        """See `Subject`."""
        return _bring_back(disk, self._seed)[1]


def _ever(trace: Trace, incarnation: bytes) -> WriteHistory:
    """Return every value ever written, parsed from the bytes that were sent to the disk."""
    ever = WriteHistory()
    ever.note_mark(TRIMMED, (-1,))
    ever.note_mark("next", (0,))
    for step in trace.steps:
        for header, body in _records_in(step, incarnation) if isinstance(step, WriteAt) else ():
            if header.kind == RecordKind.DATA:
                ever.note(header.offset, tuple(decode_entry(body).records))
            elif header.kind == RecordKind.TRIM:
                ever.note_mark(TRIMMED, (header.offset - 1,))
            elif header.kind in (KIND_STATE, RecordKind.STATE):
                trim_mark, reserved = _state_in(header, body)
                ever.note_mark(TRIMMED, (trim_mark - 1,))
                # A log that is unsure of its last write may skip this many offsets.
                ever.note_mark("next", (reserved + 256,))
    return ever


def _state_in(header: RecordHeader, body: bytes) -> tuple[int, int]:
    """Return the trim mark and the end of the reserved window from a state record."""
    if header.kind == KIND_STATE:
        trim_mark, _, reserved = STATE.unpack(body)
        return trim_mark, reserved
    unit_state = UnitState(ClusterId(bytes(8)), UnitId(0), Incarnation(bytes(16)), SyncMode.ALWAYS)
    unit_state.merge_state_record(body)
    return unit_state.trim_mark, unit_state.window_end


def _records_in(step: WriteAt, incarnation: bytes) -> Iterator[tuple[RecordHeader, bytes]]:
    serial = journal_serial(step.name)
    if serial is None:
        return
    view = memoryview(step.data)
    seeds = [file_seed(incarnation, serial, origin) for origin in Origin]
    at = step.data.find(RECORD_MAGIC)
    while at >= 0:
        for seed in seeds:
            header = decode_record_header(view, at, step.position + at, seed)
            body = None if header is None else body_of(view, at, header)
            if header is not None and body is not None:
                yield header, bytes(body)
        at = step.data.find(RECORD_MAGIC, at + 1)


class _Recorder:
    """A user of the log that is occasionally killed or loses power."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(f"local-{seed}")
        self._seed = seed
        self.loop = VirtualLoop()
        self.disk = RecordingDisk()
        self._promised = Promised()
        self._log: LocalLog | None = None

    async def live(self) -> None:
        rng = self.rng
        if rng.random() < 0.5:
            self._live_in_first_version()
        for life in range(rng.randint(2, 4)):
            group = self.loop.group(f"life {life}")
            worker = group.run(self._open)
            ended: asyncio.Future[None] = self.loop.create_future()
            group.run(self.loop.create_task, self._use(ended))
            if rng.random() < 0.5:
                await asyncio.sleep(rng.uniform(0.0005, 0.03))
            else:
                await ended
            self._kill(group, worker)
            if rng.random() < 0.6:
                self.disk.power_cut(rng)

    def _live_in_first_version(self) -> None:
        """Start with a folder in format version 1."""
        rng = self.rng
        log = FirstLocalLog.fresh(self.disk, _incarnation(self._seed), SETTINGS)
        self._promise(Promised(formatted=True, marks={TRIMMED: (-1,), "next": (0,)}))
        for _ in range(rng.randint(1, 20)):
            records = [rng.randbytes(rng.choice(_RECORD_BYTES)) for _ in range(rng.randint(1, 3))]
            offsets = log.append(*(encode_entry([record], 0) for record in records))
            values = {at: (record,) for at, record in zip(offsets, records, strict=True)}
            self._note(values, next=(offsets[-1] + 1,))
            if rng.random() < 0.2:
                log.trim(rng.randrange(log.trim_mark, log.next + 1))
                self._note({}, **{TRIMMED: (log.trim_mark - 1,)})
            if rng.random() < 0.3:
                log.mark()
        self.disk.kill()
        if rng.random() < 0.6:
            self.disk.power_cut(rng)

    def _open(self) -> SimDiskWorker:
        store, found = _bring_back(self.disk, self._seed)
        # Everything recovered must stay readable, and everything lost must stay lost.
        self._promise(
            replace(
                self._promised,
                formatted=True,
                values=found.values,
                marks=found.marks,
                gone=self._promised.gone | found.suspected,
            )
        )
        worker = SimDiskWorker(self.disk, self.loop, self.rng, DiskLatency(), self._fatal)
        self._log = LocalLog(
            store,
            worker,
            loop=self.loop,
            client_id=ClientId(b"client"),
            pid=lambda: 1,
            wall_us=lambda: 1_700_000_000_000_000,
            on_close=lambda: None,
        )
        return worker

    def _fatal(self, error: OSError | Crashed) -> None:
        raise error

    def _kill(self, group: ProcessTasks, worker: SimDiskWorker) -> None:
        worker.stop()
        group.kill()
        self.disk.kill()

    async def _use(self, ended: asyncio.Future[None]) -> None:
        log, rng = self._log, self.rng
        assert log is not None
        for _ in range(rng.randint(2, 6)):
            records = [rng.randbytes(rng.choice(_RECORD_BYTES)) for _ in range(rng.randint(1, 3))]
            appends = [self._append(log, record) for record in records]
            await asyncio.gather(*appends)
            if rng.random() < 0.3:
                mark = await log.trim(rng.randrange(await log.tail() + 1))
                self._note({}, **{TRIMMED: (mark - 1,)})
            if rng.random() < 0.3:
                # Long enough for a mark.
                await asyncio.sleep(0.1)
        if rng.random() < 0.5:
            await log.close()
        ended.set_result(None)

    async def _append(self, log: LocalLog, record: bytes) -> None:
        position = await log.append(record)
        # The entry may hold more records than this one; its last append then records the promise.
        entry = await log.read(position.offset)
        self._note(
            {position.offset: tuple(each.data for each in entry)}, next=(position.offset + 1,)
        )

    def _note(self, values: dict[int, Value], **marks: tuple[int, ...]) -> None:
        before = self._promised
        raised = dict(before.marks)
        for name, mark in marks.items():
            raised[name] = max(raised.get(name, mark), mark)
        self._promise(replace(before, values={**before.values, **values}, marks=raised))

    def _promise(self, promised: Promised) -> None:
        if promised != self._promised:
            self._promised = promised
            self.disk.promise(promised)
