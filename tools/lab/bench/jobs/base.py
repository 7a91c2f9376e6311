"""The job interface, and the messages between a worker process and its parent."""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Mapping
from typing import Protocol

from msgspec import Struct, structs

import corfu
from corfu.client.log_client import LogClient
from corfu.client.settings import ClientSettings
from corfu.config import Scalar
from corfu.runtime.driver import Driver
from corfu.tools.cli.common.failure import Status
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.tools.lab.bench.stats.usage import udp_drops
from corfu.tools.lab.bench.stats.workload import WorkloadStats

TAG_BYTES = 8
STAMP_BYTES = 8
STAMPED_BYTES_MIN = TAG_BYTES + STAMP_BYTES


class JobKind(enum.StrEnum):
    """Type of job that a worker process runs."""

    APPEND = "append"
    SCAN = "scan"
    FOLLOW = "follow"
    TOKENS = "tokens"
    DISK = "disk"


class JobSpec(Struct, frozen=True, kw_only=True):
    """Parameters of one worker process's job, passed to the process as JSON.

    Attributes:
        kind: Type of job.
        role: Name under which the process's CPU time is reported.
        cluster: Cluster to connect to. Empty for disk jobs.
        folder: Folder in which a disk job writes.
        sync: Whether a disk job syncs its writes.
        size: Size of each appended record in bytes.
        inflight: Number of calls to keep in flight.
        batch: Number of records per append call.
        submit: Use `submit` instead of `append`. Requires a batch of 1, and no rate or tag.
        stream: Stream to append to or scan. If empty, the job uses the whole log.
        keys: Number of distinct record keys, used round-robin. 0 means no keys.
        rate: Maximum calls per second. With 0, a call starts as soon as another finishes.
        limit: Number of records after which the job ends. 0 means no limit.
        tag: Hex of the `TAG_BYTES` bytes that start each record, followed by the time of the call.
            A follower counts only records with this tag. If empty, records are all random.
        sessions: Number of token clients, each with its own socket.
        once: Whether a scan stops at the tail instead of starting over.
        settings: Client settings that override the defaults.
    """

    kind: JobKind
    role: str = "client"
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
    once: bool = False
    settings: dict[str, Scalar] = {}


class Schedule(Struct, frozen=True):
    """Timing of a run: a warm-up from `start_ns` on the monotonic clock, then the window."""

    start_ns: int
    warmup_s: float
    seconds: float

    @property
    def begin_ns(self) -> int:
        """Time at which the warm-up ends and the measurement window begins."""
        return self.start_ns + int(self.warmup_s * 1e9)


def client_settings(overrides: Mapping[str, Scalar]) -> ClientSettings:
    """Return the default client settings with overrides. Raises ValueError for a bad value."""
    return structs.replace(ClientSettings(), **overrides)


Counters = dict[str, int]


class Ready(Struct, tag=True):
    """A worker's first message: it has opened its job, and waits for the `Schedule`."""


class Failed(Struct, tag=True):
    """The error that has ended a worker."""

    text: str
    status: Status


class JobReport(Struct, tag=True):
    """What a job has done in the measurement window, and the CPU time that it took."""

    role: str
    stats: WorkloadStats
    counters: Counters
    cpu_s: float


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

    def __init__(self, spec: JobSpec) -> None:
        self._spec = spec
        self._log: LogClient | None = None

    @property
    def log(self) -> LogClient:
        """The open log."""
        assert self._log is not None
        return self._log

    async def open(self) -> None:
        """Connect to the cluster."""
        self._log = await corfu.connect(
            self._spec.cluster, settings=client_settings(self._spec.settings)
        )

    def meter(self) -> Meter:
        """Return a meter whose records are counted by `add`."""
        return Meter()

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
