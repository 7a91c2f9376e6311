"""Interfaces that every peer implements, and the data exchanged with client processes."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path
from typing import Any, Literal, Protocol

from corfu.histogram import Histogram
from corfu.types import SyncMode

Workload = Literal["producer", "serial", "read"]

READ_RECORDS = 20_000
"""Number of records in the stream that the `read` workload reads."""

INSTALL_HINT = "pip install 'corfu-log[bench]'"
"""Command that installs the peers' client libraries and servers."""

TIMEOUT_S = 30.0
"""Timeout of one append. A peer that takes longer counts as failed."""


@dataclass(frozen=True, slots=True)
class Host:
    """A server's host: its address, and the command prefix that runs a program on it."""

    address: str
    enter: tuple[str, ...] = ()


LOCAL_HOST = Host("127.0.0.1")


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """Settings for starting a peer's servers."""

    folder: Path
    """An empty folder, for data and logs."""

    sync: SyncMode
    hosts: tuple[Host, ...] = (LOCAL_HOST, LOCAL_HOST, LOCAL_HOST)
    """One host per server, for peers that have several servers."""

    chains: int = 1
    """Number of corfu chains; other systems use one stream. Always 1 on emulated hosts."""

    kafka: str | None = None
    """Address of a Kafka broker that is already running."""

    kafka_topic: str | None = None
    """An existing topic, or None to create a temporary one."""


class PeerUnavailableError(Exception):
    """A peer cannot run on this machine. The message names what is missing."""


class PeerError(Exception):
    """A peer's server or client failed. The message is a single line."""


class PeerServers(AbstractAsyncContextManager["PeerServers"], Protocol):
    """A peer's servers. Entering the context starts them, and leaving it stops them all.

    Entering raises `PeerUnavailableError` or `PeerError`.
    """

    @property
    def durability(self) -> str:
        """Durability of an acknowledged record, in terms of the peer's own settings."""

    def target(self) -> dict[str, object]:
        """Return the client's connection parameters as JSON data. Valid after entering."""

    def pids(self) -> list[int]:
        """Return the process ids of the servers started here. Valid after entering."""


class PeerClient(Protocol):
    """A connection to a peer, used from a dedicated client process."""

    async def append(self, record: bytes) -> None:
        """Append one record and return when it is acknowledged."""

    async def produce(self, records: RecordPool, meter: PeerMeter) -> None:
        """Append with many records in flight until `meter` is done, then wait for them.

        The meter is checked before taking each record, or each call's batch of records.
        """

    async def read(self, meter: PeerMeter) -> None:
        """Repeatedly read all records in order until `meter` is done.

        Repeated reads must not be served from a client-side cache.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerJob:
    """Parameters of one client process, passed to it as JSON."""

    peer: str
    target: dict[str, object]
    work: Workload | Literal["fill"]
    size: int
    seconds: float
    warm_s: float
    inflight: int | None
    """Number of records in flight, or None for the value at which the peer performs best."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientReport:
    """Measurements of one client process for the `seconds` after the warm-up."""

    records: int
    seconds: float
    latency: Histogram
    """Nanoseconds from each call to its acknowledgement."""

    total: int
    """Number of records acknowledged in the whole run, including outside the window."""

    cpu_s: float
    """CPU time that the client process used for those `total` records."""

    @property
    def rate(self) -> float:
        """Records acknowledged per second."""
        return self.records / self.seconds

    def as_json(self) -> dict[str, object]:
        """Return the report as JSON data for the parent process."""
        return {
            "records": self.records,
            "seconds": self.seconds,
            "latency": self.latency.as_json(),
            "total": self.total,
            "cpu_s": self.cpu_s,
        }

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> ClientReport:
        """Decode the output of `as_json`."""
        return cls(**{**stored, "latency": Histogram.from_json(stored["latency"])})


class RecordPool:
    """Cycle of random records, generated in advance so that generating them is not measured."""

    COUNT = 1024
    """Number of records, unless they would exceed `RANDOM_BYTES_MAX` in total."""

    RANDOM_BYTES_MAX = 512 << 20

    def __init__(self, random_bytes: bytes, size: int) -> None:
        """Split `random_bytes` into records of `size` bytes. There must be at least one."""
        count = len(random_bytes) // size
        assert count
        self._records = cycle([random_bytes[i * size : (i + 1) * size] for i in range(count)])
        self.taken = 0

    @classmethod
    def random(cls, size: int) -> RecordPool:
        """Return a pool of random records of `size` bytes each."""
        return cls(os.urandom(min(cls.COUNT, cls.RANDOM_BYTES_MAX // size) * size), size)

    def one(self) -> bytes:
        """Return the next record, wrapping around after the last one."""
        self.taken += 1
        return next(self._records)

    def many(self, count: int) -> list[bytes]:
        """Return the next `count` records."""
        self.taken += count
        return list(islice(self._records, count))


class PeerMeter:
    """Counts the records acknowledged between the end of the warm-up and the end of the run.

    Every peer uses this class, so that the measurement overhead is the same for all.
    """

    def __init__(
        self, warm_s: float, seconds: float, now: Callable[[], int] = time.perf_counter_ns
    ) -> None:
        self.now = now
        self.records = 0
        self.total = 0
        self._latencies: list[int] = []
        self._durations_ns = round(warm_s * 1e9), round(seconds * 1e9)
        self._begin = self._end = 0
        self.start()

    def start(self) -> None:
        """Restart the warm-up from the current time."""
        warm, window = self._durations_ns
        self._begin = self.now() + warm
        self._end = self._begin + window

    def is_done(self) -> bool:
        """Return True if the measurement window has ended."""
        return self.now() >= self._end

    def count_acknowledged(self, count: int, called: int) -> None:
        """Count `count` records just acknowledged, whose append call began at `called`."""
        now = self.now()
        self.total += count
        if self._begin <= now < self._end:
            self.records += count
            self._latencies.append(now - called)

    def read(self, count: int) -> None:
        """Count `count` records that were just read."""
        self.total += count
        if self._begin <= self.now() < self._end:
            self.records += count

    def latency(self) -> Histogram:
        """Return the histogram of call latencies, in nanoseconds."""
        latency = Histogram()
        latency.record_all(self._latencies)
        return latency


class FillMeter(PeerMeter):
    """Meter for filling a stream. It ends after a number of records rather than a duration."""

    def __init__(self, records: RecordPool, count: int) -> None:
        super().__init__(0.0, 0.0)
        self._pool = records
        self._count = count

    def is_done(self) -> bool:
        """Return True once `count` records have been taken from the pool."""
        return self._pool.taken >= self._count
