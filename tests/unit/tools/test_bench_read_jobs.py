"""Scan and follow jobs, without a cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator

import pytest

import corfu
from corfu.client.log_client import LogClient
from corfu.read_batch import EntrySlice
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.jobs.follow import FollowJob
from corfu.tools.lab.bench.jobs.read import ScanJob
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.types import Offset, Position, Record

TAG = "0011223344556677"
FOLLOWING = JobSpec(kind=JobKind.FOLLOW, tag=TAG)
SCANNING = JobSpec(kind=JobKind.SCAN)


def _batch(offset: int, *data: bytes) -> tuple[Record, ...]:
    return tuple(Record(Position(Offset(offset), i), each) for i, each in enumerate(data))


class FakeLog(LogClient):
    """In-memory log whose reads never suspend. An entry of None is a filled hole."""

    def __init__(self, *entries: tuple[Record, ...] | None) -> None:
        self.entries = entries

    async def _all(self) -> AsyncGenerator[corfu.Batch, None]:
        for entry in self.entries:
            if entry:
                yield corfu.Batch(
                    [EntrySlice(entry[0].position.offset, 0, [record.data for record in entry])]
                )

    def scan_batches(self, *_: object, **__: object) -> AsyncGenerator[corfu.Batch, None]:
        return self._all()

    async def _all_and_wait(self) -> AsyncGenerator[corfu.Batch, None]:
        async for entry in self._all():
            yield entry
        await asyncio.Event().wait()

    def follow_batches(self, *_: object, **__: object) -> AsyncGenerator[corfu.Batch, None]:
        return self._all_and_wait()


class OpenScanJob(ScanJob):
    """A scanner over a fake log."""

    def __init__(self, spec: JobSpec, log: FakeLog) -> None:
        super().__init__(spec)
        self._log = log


class OpenFollowJob(FollowJob):
    """A follower over a fake log."""

    def __init__(self, log: FakeLog) -> None:
        super().__init__(FOLLOWING)
        self._log = log


def _started(meter: Meter) -> Meter:
    meter.begin(time.monotonic_ns())
    return meter


async def _counted(meter: Meter, records: int) -> None:
    while meter.records < records:  # noqa: ASYNC110 - a count sets no event
        await asyncio.sleep(0)


async def test_scanner_repeats_until_it_is_stopped() -> None:
    job = OpenScanJob(SCANNING, FakeLog(_batch(0, b"one", b"two"), None, _batch(2, b"three")))
    meter, stop = _started(job.meter()), asyncio.Event()
    work = asyncio.create_task(job.work(meter, stop))
    await _counted(meter, 30)
    stop.set()
    await work
    assert meter.bytes == meter.records // 3 * 11 + (6 if meter.records % 3 else 0)


async def test_scanner_that_reads_once_ends_by_itself() -> None:
    job = OpenScanJob(
        JobSpec(kind=JobKind.SCAN, once=True), FakeLog(_batch(0, b"one"), _batch(1, b"two"))
    )
    meter = _started(job.meter())
    await job.work(meter, asyncio.Event())
    assert (meter.records, meter.bytes, len(meter.samples)) == (2, 6, 2)


async def test_log_with_nothing_to_read_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async def connect(*_: object, **__: object) -> FakeLog:
        return FakeLog(None)

    monkeypatch.setattr(corfu, "connect", connect)
    with pytest.raises(CommandError, match="nothing to read") as refused:
        await ScanJob(SCANNING).open()
    assert refused.value.status is Status.NO


async def test_follower_counts_only_tagged_records_and_stops_while_waiting() -> None:
    started = time.monotonic_ns() - 5_000_000
    tagged = bytes.fromhex(TAG) + started.to_bytes(8, "little") + b"rest"
    other = bytes.fromhex(TAG)[::-1] + tagged[8:]
    job = OpenFollowJob(FakeLog(_batch(0, tagged, other), _batch(1, b"short", tagged[:15], tagged)))
    meter, stop = _started(job.meter()), asyncio.Event()
    work = asyncio.create_task(job.work(meter, stop))
    await _counted(meter, 2)
    await asyncio.sleep(0)
    assert not work.done()
    stop.set()
    await work
    assert (meter.records, meter.bytes) == (2, 2 * len(tagged))
    assert all(5_000_000 <= delay < 60_000_000_000 for delay in meter.samples)
