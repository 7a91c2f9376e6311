"""Crash subject: an embedded log with a table, deletions, and therefore a manifest and segments.

The subject's "offsets" are the serial numbers of stream records and of table rows.
"""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace

from corfu.errors import CorruptionError, LostError, UsageError
from tests.crash.disk_state import DiskState
from tests.crash.subject import Promised, Subject, View, WriteHistory
from tests.crash.trace import PowerCut, RecordingDisk
from tests.sim.embedded.logs import Folder

_FILE_BYTES = 8192
_STREAMS = ("a", "b")

_ROWS = 80
"""A row's absence is a value at its number plus this, since a damaged tombstone is a lost value."""


def _mark(number):
    return b"<%06d>" % number


def _number(data):
    return int(data[1:7])


class CleanerSubject(Subject):
    """The embedded log, read through its public calls."""

    name = "cleaner"
    refusals = (CorruptionError, UsageError)
    names_files = False

    def record(self, seed):
        """See `Subject`."""
        recorder = _Recorder(seed)
        trace = recorder.folder.disk.trace
        try:
            recorder.folder.loop.run(recorder.live())
        except Exception as error:  # noqa: BLE001 - a finding: no fault explains it
            trace.failure = f"{type(error).__name__}: {error}"
        recorder.folder.loop.close()
        trace.ever = recorder.ever
        return trace

    def recover(self, disk):
        """See `Subject`."""
        return Folder(disk, file_bytes=_FILE_BYTES).play(_view)

    def covers(self, found, wanted):
        """A row may have a later version. A record has only one."""
        return found >= wanted

    def excused(self, found):
        """A reader that has chosen to skip a reported loss may get an older row."""
        return found.unknown


async def _view(folder):
    log = folder.open()
    # The campaign compares the recoveries themselves.
    log.internals.backend._writer.cleaner.stop()
    rows = await log.table("t", on_lost="skip").items()
    values = {_number(key): (data,) for key, data in rows}
    values |= {_ROWS + row: () for row in range(_ROWS) if row not in values}
    async for record in log.scan(streams=_STREAMS, on_lost="skip"):
        values[_number(record.data)] = (record.stream, record.key, record.data)
    try:
        async for _ in log.scan():
            pass
    except LostError:
        return View(values, {}, unknown=True)
    return View(values, {})


class _Recorder:
    """A user who deletes in every way, and is occasionally killed or loses power."""

    def __init__(self, seed):
        self.folder = Folder(RecordingDisk(), file_bytes=_FILE_BYTES, seed=seed)
        self.ever = WriteHistory({_ROWS + row: {()} for row in range(_ROWS)})
        self._rng = self.folder.rng
        self._numbers = itertools.count(2 * _ROWS)
        self._rows = [0, 1, 2]
        self._records = {}
        self._promised = Promised(formatted=True)

    async def live(self):
        folder, disk, rng = self.folder, self.folder.disk, self._rng
        async with folder.open() as log:
            await log.table("t").create()
            for name in _STREAMS:
                await log.stream(name).create()
        # `LocalSubject` covers the formatting.
        disk.power_cut(rng)
        assert isinstance(disk.trace.steps[-1], PowerCut)
        del disk.trace.steps[:-1]
        self._promise()
        for life in range(3):
            group = folder.loop.group(f"life {life}")
            task = group.run(folder.loop.create_task, self._use(group.run(folder.open)))
            await asyncio.sleep(rng.uniform(0.05, 0.6))
            if task.done():
                task.result()
            folder.worker.stop()
            group.kill()
            disk.kill()
            if rng.random() < 0.6:
                disk.power_cut(rng)

    async def _use(self, log):
        steps = (self._append, self._put, self._delete_row, self._delete_records, self._purge)
        for step in self._rng.choices(steps, (6, 6, 1, 3, 1), k=25):
            await step(log)

    def _data(self):
        return _mark(next(self._numbers)) + bytes(self._rng.choice((0, 200, 900)))

    async def _append(self, log):
        rng = self._rng
        new = [(rng.choice(_STREAMS), b"k%d" % rng.randrange(3), self._data()) for _ in range(3)]
        values = {_number(each[2]): each for each in new}
        for number, value in values.items():
            self.ever.note(number, value)
        first, *_ = await log.append_many([log.stream(s).record(d, key=k) for s, k, d in new])
        self._records |= {n: (*value[:2], first.offset) for n, value in values.items()}
        self._promise(values)

    async def _put(self, log):
        row, data = self._rng.choice(self._rows), self._data()
        self.ever.note(row, (data,))
        await log.table("t").put(_mark(row), data)
        self._promise({row: (data,)})

    async def _delete_row(self, log):
        row = self._rows.pop(0)
        self._rows.append(self._rows[-1] + 1)
        self._promise(withdrawn={row})
        await log.table("t").delete(_mark(row))
        self._promise({_ROWS + row: ()})

    async def _delete_records(self, log):
        rng = self._rng
        stream, key = log.stream(rng.choice(_STREAMS)), b"k%d" % rng.randrange(3)
        end = rng.randrange(await log.tail() + 1)
        call, deletes = rng.choice(
            (
                (stream.delete, lambda s, _k, _at: s == stream.name),
                (lambda: stream.trim(end), lambda s, _k, at: s == stream.name and at < end),
                (lambda: stream.erase_key(key), lambda s, k, _at: (s, k) == (stream.name, key)),
                (lambda: log.trim(end), lambda _s, _k, at: at < end),
            )
        )
        numbers = {number for number, each in self._records.items() if deletes(*each)}
        self._promise(withdrawn=numbers)
        await call()
        self._promise(gone=numbers)

    async def _purge(self, log):
        await log.purge()
        state = DiskState()
        for step in self.folder.disk.trace.steps:
            state.apply(step)
        for image in state.images(self._rng, 8):
            data = b"".join(image.values())
            left = [n for n in self._promised.gone if _mark(n) in data]
            assert not left, f"a purge has left the records {left}"

    def _promise(self, values=None, withdrawn=(), gone=()):
        old = self._promised
        kept = {number: value for number, value in old.values.items() if number not in withdrawn}
        self._promised = replace(old, values=kept | (values or {}), gone=old.gone.union(gone))
        self.folder.disk.promise(self._promised)
