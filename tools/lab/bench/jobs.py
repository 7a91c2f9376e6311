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
    """What a client does."""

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
    """The work of one client process.

    Attributes:
        kind: What it does.
        row: Names its row of the result; empty: its kind does.
        cluster: Where; a process that only writes files has none.
        folder: Where that one writes.
        sync: Whether it syncs.
        size: Bytes of each record it appends.
        inflight: Calls that it keeps under way.
        batch: Records in each call that appends.
        submit: It appends by `submit`, not by `append`; with a batch of 1 and no rate or tag.
        stream: Which one it appends to, scans or follows; empty: none.
        keys: So many different keys its records of that stream have, by turns; 0: none.
        rate: Calls a second at most; 0: the next one as soon as one has ended.
        limit: Records that it appends at most, and then it ends; 0: no end.
        tag: Hex of `TAG_BYTES` bytes that its records begin with, followed by the time of the
            call; empty: records are random bytes throughout. A follower looks for this tag.
        sessions: Clients in this process, each with a socket of its own (tokens); or members.
        trimmed: A storage unit's log is trimmed behind what is written.
        once: A scan ends at the tail, and is not begun again.
        timeout_s: Longest wait for one call.
        settings: Of the client, where they are not the default ones.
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
        """Return it as an argument."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> Assignment:
        """Return what was encoded."""
        known = cls(**json.loads(text))
        return replace(known, kind=JobKind(known.kind))


@dataclass(frozen=True, slots=True)
class WorkTime:
    """When to work: from `start_ns` of the machine's clock on, at first without counting."""

    start_ns: int
    warmup_s: float
    seconds: float

    def encode(self) -> str:
        """Return it as a line, without its end."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> WorkTime:
        """Return what was encoded."""
        return cls(**json.loads(text))

    @property
    def begin_ns(self) -> int:
        """When counting begins."""
        return self.start_ns + int(self.warmup_s * 1e9)


def client_settings(chosen: Mapping[str, Scalar]) -> ClientSettings:
    """Return the settings of a client with some of them chosen; raises ValueError."""
    return structs.replace(ClientSettings(), **chosen)


Counters = dict[str, int]


class Job(Protocol):
    """Work that a client process does between `open` and `close`."""

    async def open(self) -> None:
        """Connect, and prepare all that is not to be measured."""
        ...

    def meter(self) -> Meter:
        """Return the meter that fits the work."""
        ...

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Work until `stop`, or until there is nothing left to do; ends what was begun."""
        ...

    def counters(self) -> Counters:
        """Return what the links and the kernel have counted so far."""
        ...

    async def close(self) -> None:
        """Disconnect."""
        ...


class LogJob:
    """The part of a job that opens the log as any program does."""

    def __init__(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self._log: LogClient | None = None

    @property
    def log(self) -> LogClient:
        """The open log."""
        assert self._log is not None
        return self._log

    async def open(self) -> None:
        """See `Job`."""
        told = self._assignment
        self._log = await corfu.connect(
            told.cluster, timeout=told.timeout_s, settings=client_settings(told.settings)
        )

    def counters(self) -> Counters:
        """See `Job`."""
        endpoint = self.log.endpoint
        assert isinstance(endpoint, Driver)
        return driver_counters([endpoint])

    async def close(self) -> None:
        """See `Job`."""
        await self.log.close()


def driver_counters(drivers: list[Driver]) -> Counters:
    """Return the sums of what the links of these sockets counted, and of the kernel's drops."""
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
"""Different records, at least and at most: an entry never holds one twice, so that it is as hard
to compress as random bytes are."""

_GROUP_MAX = 32
"""Records that a program submits in a row, before it lets them leave."""

PAUSE_S = 0.05
"""After a failed append: what fails at once would fail thousands of times a second."""


class Producing(LogJob):
    """Appends records until it is told to stop.

    So many calls as are to be under way have a task each, which lives as long as the work: a task
    for each record would cost more than the append.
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
        """See `Job`. Making records takes time, so all are made here."""
        await super().open()
        told = self._assignment
        self._records = cycle(_pool(told))
        if told.stream:
            self._stream = self.log.stream(told.stream)
            await self._stream.create()
        if told.keys:
            self._keys = cycle([b"%08d" % number for number in range(told.keys)])

    def meter(self) -> Meter:
        """See `Job`."""
        told = self._assignment
        return Meter(self._group if told.submit else told.batch, told.size)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """See `Job`."""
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
        # Each task waits for a turn of its own, also at the end: none lies over a second ahead.
        tasks = min(told.inflight, math.ceil(told.rate)) if told.rate else told.inflight
        async with asyncio.TaskGroup() as group:
            for _ in range(tasks):
                group.create_task(step(meter, stop))

    async def _append(self, meter: Meter, stop: asyncio.Event) -> None:
        """One record a call: the hot path, hence the local names."""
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
        """One record a call, and the verdicts in order, as a program does that keeps a window.

        What is timed is a group of them, up to the last verdict: to look at the clock for each
        would be a good part of what is measured.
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
        """No faster than a rate; the records tell when their call began."""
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
        """Wait for the time of the next call; return the time from which it counts."""
        if not self._assignment.rate:
            return time.monotonic_ns()
        at = self._next_at
        self._next_at += 1 / self._assignment.rate
        wait = at - time.monotonic()
        if wait > 0:
            await asyncio.sleep(wait)
            # What the timer was late is nobody's delay.
            return time.monotonic_ns()
        # Behind the plan, since the calls before took too long: the wait belongs to this one.
        return int(at * 1e9)


def _pool(told: Assignment) -> list[bytes]:
    """Return random records; what a stamp will take is left out."""
    size = told.size - (TAG_BYTES + 8 if told.tag else 0)
    least, most = POOL_RECORDS
    count = min(max(POOL_BYTES // max(size, 1), least), most)
    return [os.urandom(size) for _ in range(count)]


async def _failed(meter: Meter, error: AppendError) -> None:
    meter.error(error)
    await asyncio.sleep(PAUSE_S)


# Readers: scans from the first entry to the tail, and reads of single entries anywhere.

READ_PAUSE_S = 0.05
"""After a failed read: what fails at once would fail thousands of times a second."""

LOOK_S = 0.5
FAIR_EVERY = 16


class _Reading(LogJob):
    """Knows what there is to read."""

    def __init__(self, assignment: Assignment) -> None:
        super().__init__(assignment)
        self._trim_mark = self._tail = Offset(0)

    async def open(self) -> None:
        """See `Job`.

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
    """Reads the log from its beginning to its tail, again and again.

    What is timed is the wait for the next batch: what a program sees that does nothing else.
    """

    def meter(self) -> Meter:
        """See `Job`."""
        return Meter()

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """See `Job`."""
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
                # What was read ahead comes without ever waiting; others must have their turn.
                await asyncio.sleep(0)
                begun = time.monotonic_ns()


class PointReading(_Reading):
    """Reads entries at random offsets, one at a time or several at once."""

    def meter(self) -> Meter:
        """See `Job`."""
        return Meter()

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """See `Job`."""
        looking = asyncio.create_task(self._look())
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(self._assignment.inflight):
                    group.create_task(self._read(meter, stop))
        finally:
            looking.cancel()

    async def _look(self) -> None:
        """Know of new entries, if others append meanwhile."""
        while True:
            await asyncio.sleep(LOOK_S)
            try:
                self._tail = max(self._tail, await self.log.tail(linearizable=False))
            except CorfuError:
                # Whatever it is, the reads meet it too, and count it.
                continue

    async def _read(self, meter: Meter, stop: asyncio.Event) -> None:
        rng = random.Random()  # noqa: S311 - which offset, nothing more
        for turn in itertools.count():
            if stop.is_set():
                return
            if turn % FAIR_EVERY == 0:
                # What the client has in its cache it returns without ever waiting.
                await asyncio.sleep(0)
            offset = rng.randrange(self._trim_mark, self._tail)
            begun = time.monotonic_ns()
            try:
                records = await self.log.read(offset)
            except JunkError:
                # A hole that was filled: found, but not worth counting.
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
    """Follows the log from the tail on; counts the records that have this benchmark's tag.

    A record carries the time of its call. All processes of one machine share the clock.
    """

    def __init__(self, assignment: Assignment) -> None:
        super().__init__(assignment)
        self._from = Offset(0)
        self._tag = bytes.fromhex(assignment.tag)
        assert len(self._tag) == TAG_BYTES

    async def open(self) -> None:
        """See `Job`."""
        await super().open()
        if self._assignment.stream:
            await self.log.stream(self._assignment.stream).create()
        # The producers begin later: nothing of theirs is missed.
        self._from = await self.log.tail()

    def meter(self) -> Meter:
        """See `Job`."""
        return Meter()

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """See `Job`. A follower has no end of its own: it is ended where it waits."""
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
