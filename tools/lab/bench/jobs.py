"""What a client process of a benchmark is told to do, and does: append, scan, read or follow."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import itertools
import json
import math
import os
import random
import time
from collections import deque
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import aclosing
from dataclasses import asdict, dataclass, field, replace
from itertools import cycle, islice
from typing import Protocol

from msgspec import structs

import corfu
from corfu.client.log_client import LogClient
from corfu.client.packing import Submitted
from corfu.client.settings import ClientSettings
from corfu.config import Scalar
from corfu.errors import AppendError, CorfuError, JunkError
from corfu.runtime.driver import Driver
from corfu.tools.cli.failure import CommandError, Status
from corfu.tools.cli.reading import Batches
from corfu.types import Offset

from .figures import Meter
from .target import udp_drops

# What it is told; this crosses the process boundary as JSON.

TAG_BYTES = 8
STAMP_BYTES = 8
STAMPED_BYTES_MIN = TAG_BYTES + STAMP_BYTES


class JobKind(enum.StrEnum):
    """Type of job that a worker process runs."""

    APPEND = "append"
    SCAN = "scan"
    READ = "read"
    FOLLOW = "follow"
    TOKENS = "tokens"
    CURSORS = "cursors"
    DISK = "disk"
    UNIT = "unit"


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """Parameters of one worker process's job, passed to the process as JSON.

    Attributes:
        kind: Type of job.
        row: Name of the job's row in the result. If empty, the name of `kind` is used.
        cluster: Cluster to connect to. Empty for disk jobs.
        folder: Folder in which a disk job writes.
        sync: Whether a disk job syncs its writes.
        size: Size of each appended record in bytes.
        inflight: Number of calls to keep in flight.
        batch: Number of records per append call.
        submit: Use `submit` instead of `append`. Requires a batch of 1, and no rate or tag.
        stream: Stream to append to, scan or follow. If empty, the job uses the whole log.
        keys: Number of distinct record keys, used round-robin. 0 means no keys.
        rate: Maximum calls per second. With 0, a call starts as soon as another finishes.
        limit: Number of records after which the job ends. 0 means no limit.
        tag: Hex of the `TAG_BYTES` bytes that start each record, followed by the time of the call.
            A follower counts only records with this tag. If empty, records are all random.
        sessions: Number of token clients, each with its own socket, or of group members.
        trimmed: Whether a unit job trims its log behind the newest entries.
        once: Whether a scan stops at the tail instead of starting over.
        timeout_s: Timeout of each call.
        settings: Client settings that override the defaults.
    """

    kind: JobKind
    row: str = ""
    cluster: str = ""
    folder: str = ""
    sync: bool = True
    size: int = 1024
    inflight: int = 1
    batch: int = 1
    submit: bool = False
    stream: str = ""
    keys: int = 0
    rate: float = 0.0
    limit: int = 0
    tag: str = ""
    sessions: int = 1
    trimmed: bool = False
    once: bool = False
    timeout_s: float = 30.0
    settings: Mapping[str, Scalar] = field(default_factory=dict)

    def encode(self) -> str:
        """Encode the spec as JSON, for use as a command-line argument."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> Assignment:
        """Decode the output of `encode`."""
        known = cls(**json.loads(text))
        return replace(known, kind=JobKind(known.kind))


@dataclass(frozen=True, slots=True)
class WorkTime:
    """Timing of a run: a warm-up from `start_ns` on the monotonic clock, then the window."""

    start_ns: int
    warmup_s: float
    seconds: float

    def encode(self) -> str:
        """Encode the schedule as one line of JSON, without a newline."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> WorkTime:
        """Decode the output of `encode`."""
        return cls(**json.loads(text))

    @property
    def begin_ns(self) -> int:
        """Time at which the warm-up ends and the measurement window begins."""
        return self.start_ns + int(self.warmup_s * 1e9)


def client_settings(chosen: Mapping[str, Scalar]) -> ClientSettings:
    """Return the default client settings with overrides. Raises ValueError for a bad value."""
    return structs.replace(ClientSettings(), **chosen)


Counters = dict[str, int]


class Job(Protocol):
    """Workload that a worker process runs between `open` and `close`."""

    async def open(self) -> None:
        """Connect, and do all preparation that must not be measured."""
        ...

    def meter(self) -> Meter:
        """Return a new meter configured for this job's records per sample and record size."""
        ...

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Run until `stop` is set or the job is complete, then finish the calls in flight."""
        ...

    def counters(self) -> Counters:
        """Return the link and kernel counters so far."""
        ...

    async def close(self) -> None:
        """Disconnect."""
        ...


class LogJob:
    """Base class of jobs that connect to the log through the public client API."""

    def __init__(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self._log: LogClient | None = None

    @property
    def log(self) -> LogClient:
        """The open log."""
        assert self._log is not None
        return self._log

    async def open(self) -> None:
        """Connect to the cluster."""
        told = self._assignment
        self._log = await corfu.connect(
            told.cluster, timeout=told.timeout_s, settings=client_settings(told.settings)
        )

    def counters(self) -> Counters:
        """Return the counters of the client's link and socket."""
        endpoint = self.log.endpoint
        assert isinstance(endpoint, Driver)
        return driver_counters([endpoint])

    async def close(self) -> None:
        """Close the connection."""
        await self.log.close()


def driver_counters(drivers: list[Driver]) -> Counters:
    """Return the link counters and kernel drops, summed over the drivers' sockets."""
    total: Counters = {}
    for driver in drivers:
        counted = structs.asdict(driver.counters())
        drops: dict[str, int] = counted.pop("drops")
        for name, value in (*counted.items(), ("unusable", sum(drops.values()))):
            total[name] = total.get(name, 0) + value
    lost = udp_drops([driver.address for driver in drivers])
    if lost is not None:
        total["kernel_drops"] = lost
    return total


# The producer: keeps calls of `append` under way, as an ordinary program would.

POOL_BYTES = 16 << 20
POOL_RECORDS = (64, 65_536)
"""Minimum and maximum number of distinct pregenerated records.

No entry contains the same record twice, so entries are as incompressible as random bytes.
"""

_GROUP_MAX = 32
"""Number of records submitted in a row before `drain` lets the client send them."""

PAUSE_S = 0.05
"""Pause after a failed append, which could otherwise fail thousands of times per second."""


class Producing(LogJob):
    """Appends records until it is stopped or reaches its record limit.

    Each in-flight call has one long-lived task, because a task per record would cost more than the
    append itself.
    """

    def __init__(self, assignment: Assignment) -> None:
        super().__init__(assignment)
        self._records: Iterator[bytes] = iter(())
        self._stream: corfu.Stream | None = None
        self._keys: Iterator[bytes | None] = itertools.repeat(None)
        self._left = assignment.limit or None
        self._group = min(_GROUP_MAX, assignment.inflight)
        self._next_at = 0.0

    async def open(self) -> None:
        """Connect and pregenerate all records, since generating them takes time."""
        await super().open()
        told = self._assignment
        self._records = cycle(_pool(told))
        if told.stream:
            self._stream = self.log.stream(told.stream)
            await self._stream.create()
        if told.keys:
            self._keys = cycle([b"%08d" % number for number in range(told.keys)])

    def meter(self) -> Meter:
        """Return a meter that counts one batch or submit group per latency sample."""
        told = self._assignment
        return Meter(self._group if told.submit else told.batch, told.size)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Run the append loop that matches the spec until `stop` is set."""
        told = self._assignment
        self._next_at = time.monotonic()
        if told.submit:
            await self._submit(meter, stop)
            return
        if told.tag or told.rate:
            step = self._append_paced
        elif told.batch > 1 or told.limit:
            step = self._append_batches
        else:
            step = self._append
        # Each task waits for its scheduled call even after `stop`, so schedule at most 1 s ahead.
        tasks = min(told.inflight, math.ceil(told.rate)) if told.rate else told.inflight
        async with asyncio.TaskGroup() as group:
            for _ in range(tasks):
                group.create_task(step(meter, stop))

    async def _append(self, meter: Meter, stop: asyncio.Event) -> None:
        """Append one record per call. This is a hot path, so lookups are cached in locals."""
        append, records, stopped = self.log.append, self._records, stop.is_set
        clock, note = time.monotonic_ns, meter.samples.append
        stream, keys = self._stream, self._keys
        while not stopped():
            record = next(records)
            begun = clock()
            try:
                await (append(record) if stream is None else stream.append(record, key=next(keys)))
            except AppendError as error:
                await _failed(meter, error)
            else:
                note(clock() - begun)

    async def _submit(self, meter: Meter, stop: asyncio.Event) -> None:
        """Submit one record per call, with a window in flight, and await results in order.

        Latency is measured per group of records, up to the group's last result. Reading the clock
        for each record would be a significant part of the cost being measured.
        """
        submit, drain = self.log.submit, self.log.drain
        stopped, clock, records, count = stop.is_set, time.monotonic_ns, self._records, self._group
        to_stream = None if self._stream is None else self._stream.submit
        pairs = zip(records, self._keys, strict=True)
        window: deque[tuple[int, list[Submitted]]] = deque()
        groups = self._assignment.inflight // count
        while window or not stopped():
            while len(window) < groups and not stopped():
                begun = clock()
                if to_stream is None:
                    group = [submit(each) for each in islice(records, count)]
                else:
                    group = [to_stream(each, key=key) for each, key in islice(pairs, count)]
                window.append((begun, group))
                await drain()
            begun, group = window.popleft()
            failed = 0
            for submitted in group:
                try:
                    await submitted
                except AppendError as error:
                    failed += 1
                    await _failed(meter, error)
            if failed:
                meter.add(count - failed, (count - failed) * self._assignment.size)
            else:
                meter.samples.append(clock() - begun)

    async def _append_batches(self, meter: Meter, stop: asyncio.Event) -> None:
        told = self._assignment
        while not stop.is_set() and self._left != 0:
            count = told.batch if self._left is None else min(told.batch, self._left)
            if self._left is not None:
                self._left -= count
            batch = list(islice(self._records, count))
            begun = time.monotonic_ns()
            try:
                await self._append_many(batch)
            except AppendError as error:
                await _failed(meter, error)
            else:
                meter.samples.append(time.monotonic_ns() - begun)

    async def _append_paced(self, meter: Meter, stop: asyncio.Event) -> None:
        """Append at no more than the spec's rate, stamping tagged records with call times."""
        told = self._assignment
        tag, batch = bytes.fromhex(told.tag), told.batch
        while not stop.is_set():
            begun = await self._turn()
            stamp = tag + begun.to_bytes(8, "little") if tag else b""
            records = [stamp + next(self._records) for _ in range(batch)]
            try:
                if batch > 1:
                    await self._append_many(records)
                elif self._stream is None:
                    await self.log.append(records[0])
                else:
                    await self._stream.append(records[0], key=next(self._keys))
            except AppendError as error:
                await _failed(meter, error)
            else:
                meter.samples.append(time.monotonic_ns() - begun)

    def _append_many(self, records: list[bytes]) -> Awaitable[object]:
        if (stream := self._stream) is None:
            return self.log.append_many(records)
        return stream.append_many([stream.record(each, key=next(self._keys)) for each in records])

    async def _turn(self) -> int:
        """Wait for the next scheduled call, and return the time its latency counts from."""
        if not self._assignment.rate:
            return time.monotonic_ns()
        at = self._next_at
        self._next_at += 1 / self._assignment.rate
        wait = at - time.monotonic()
        if wait > 0:
            await asyncio.sleep(wait)
            # Timer lateness is not the cluster's latency, so exclude it.
            return time.monotonic_ns()
        # Earlier calls put this one behind schedule, so its latency includes that delay.
        return int(at * 1e9)


def _pool(told: Assignment) -> list[bytes]:
    """Return random records, shortened to leave room for the tag and timestamp if any."""
    size = told.size - (TAG_BYTES + 8 if told.tag else 0)
    least, most = POOL_RECORDS
    count = min(max(POOL_BYTES // max(size, 1), least), most)
    return [os.urandom(size) for _ in range(count)]


async def _failed(meter: Meter, error: AppendError) -> None:
    meter.error(error)
    await asyncio.sleep(PAUSE_S)


# Readers: scans from the first entry to the tail, and reads of single entries anywhere.

READ_PAUSE_S = 0.05
"""Pause after a failed read, which could otherwise fail thousands of times per second."""

LOOK_S = 0.5
FAIR_EVERY = 16


class _Reading(LogJob):
    """Base class of read jobs. It tracks the range of readable offsets."""

    def __init__(self, assignment: Assignment) -> None:
        super().__init__(assignment)
        self._trim_mark = self._tail = Offset(0)

    async def open(self) -> None:
        """Connect and find the range of readable offsets.

        Raises:
            CommandError: The log is empty.
        """
        await super().open()
        self._tail = await self.log.tail()
        self._trim_mark = await self._first()
        if self._trim_mark >= self._tail:
            raise CommandError("there is nothing to read in this log", Status.NO)

    async def _first(self) -> Offset:
        async with aclosing(self.log.scan_batches(corfu.EARLIEST)) as batches:
            async for batch in batches:
                return batch[0].position.offset
        return self._tail


class Scanning(_Reading):
    """Repeatedly scans the log from its first entry to its tail.

    Latency is the wait for the next batch, as seen by a program that does nothing else.
    """

    def meter(self) -> Meter:
        """Return a meter whose records are counted by `add`."""
        return Meter()

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Scan until `stop` is set, or only once if the spec has `once`."""
        while not stop.is_set():
            try:
                await self._scan(meter, stop)
            except CorfuError as error:
                meter.error(error)
                await asyncio.sleep(READ_PAUSE_S)
            if self._assignment.once:
                return

    async def _scan(self, meter: Meter, stop: asyncio.Event) -> None:
        name = self._assignment.stream
        batches: Batches = (self.log.stream(name) if name else self.log).scan_batches()
        async with aclosing(batches):
            begun = time.monotonic_ns()
            async for batch in batches:
                meter.samples.append(time.monotonic_ns() - begun)
                if stop.is_set():
                    return
                meter.add(len(batch), sum([len(record.data or b"") for record in batch]))
                # Prefetched batches arrive without suspending, so yield to other tasks.
                await asyncio.sleep(0)
                begun = time.monotonic_ns()


class PointReading(_Reading):
    """Reads entries at random offsets, with `inflight` concurrent reads."""

    def meter(self) -> Meter:
        """Return a meter whose records are counted by `add`."""
        return Meter()

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Read random entries until `stop` is set."""
        looking = asyncio.create_task(self._look())
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(self._assignment.inflight):
                    group.create_task(self._read(meter, stop))
        finally:
            looking.cancel()

    async def _look(self) -> None:
        """Poll the tail, so that entries appended during the run are read too."""
        while True:
            await asyncio.sleep(LOOK_S)
            try:
                self._tail = max(self._tail, await self.log.tail(linearizable=False))
            except CorfuError:
                # The reads will hit the same error and count it.
                continue

    async def _read(self, meter: Meter, stop: asyncio.Event) -> None:
        rng = random.Random()  # noqa: S311 - which offset, nothing more
        for turn in itertools.count():
            if stop.is_set():
                return
            if turn % FAIR_EVERY == 0:
                # Cached entries are returned without suspending, so yield to other tasks.
                await asyncio.sleep(0)
            offset = rng.randrange(self._trim_mark, self._tail)
            begun = time.monotonic_ns()
            try:
                records = await self.log.read(offset)
            except JunkError:
                # The offset is a filled hole, which is neither a record nor an error.
                continue
            except CorfuError as error:
                meter.error(error)
                await asyncio.sleep(READ_PAUSE_S)
            else:
                meter.samples.append(time.monotonic_ns() - begun)
                if not stop.is_set():
                    meter.add(len(records), sum([len(record.data) for record in records]))


# The follower: measures from the call of `append`, in another process, to the delivery here.


class Following(LogJob):
    """Follows the log from its tail, and measures the delay of records with this run's tag.

    Each record carries the time of its append call. All processes on a machine share the clock.
    """

    def __init__(self, assignment: Assignment) -> None:
        super().__init__(assignment)
        self._from = Offset(0)
        self._tag = bytes.fromhex(assignment.tag)
        assert len(self._tag) == TAG_BYTES

    async def open(self) -> None:
        """Connect and record the tail, where following will start."""
        await super().open()
        if self._assignment.stream:
            await self.log.stream(self._assignment.stream).create()
        # The producers start later, so none of their records is missed.
        self._from = await self.log.tail()

    def meter(self) -> Meter:
        """Return a meter whose records are counted by `add`."""
        return Meter()

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Follow until `stop` is set, then cancel the pending wait for records."""
        following = asyncio.create_task(self._follow(meter, stop))
        stopping = asyncio.create_task(stop.wait())
        await asyncio.wait((following, stopping), return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        if following.done():
            following.result()
            return
        following.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await following

    async def _follow(self, meter: Meter, stop: asyncio.Event) -> None:
        tag, samples, clock = self._tag, meter.samples, time.monotonic_ns
        name = self._assignment.stream
        batches: Batches = (self.log.stream(name) if name else self.log).follow_batches(self._from)
        try:
            async with aclosing(batches):
                async for batch in batches:
                    now = clock()
                    if stop.is_set():
                        return
                    for record in batch:
                        data = record.data or b""
                        if data[:TAG_BYTES] == tag and len(data) >= STAMPED_BYTES_MIN:
                            begun = data[TAG_BYTES : TAG_BYTES + STAMP_BYTES]
                            samples.append(now - int.from_bytes(begun, "little"))
                            meter.add(1, len(data))
        except CorfuError as error:
            meter.error(error)
