"""The job interface, and the job spec and schedule that a worker receives as JSON."""

from __future__ import annotations

import asyncio
import enum
import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import NamedTuple, Protocol

from msgspec import structs

import corfu
from corfu.client.log_client import LogClient
from corfu.client.settings import ClientSettings
from corfu.config import Scalar
from corfu.runtime.driver import Driver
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
    READ = "read"
    FOLLOW = "follow"
    TOKENS = "tokens"
    CURSORS = "cursors"
    CONDITIONAL = "conditional"
    TRANSACT = "transact"
    DISK = "disk"
    UNIT = "unit"


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSpec:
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
        sessions: Number of token clients, each with its own socket, of group members, or of
            connections that commit.
        trimmed: Whether a unit job trims its log behind the newest entries.
        once: Whether a scan stops at the tail instead of starting over.
        timeout_s: Timeout of each call.
        settings: Client settings that override the defaults.
        enter: Command prefix that runs the worker on an emulated host.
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
    one_row: bool = False
    """Whether all transactions increment the same row."""
    sessions: int = 1
    trimmed: bool = False
    once: bool = False
    timeout_s: float = 30.0
    settings: Mapping[str, Scalar] = field(default_factory=dict)
    enter: tuple[str, ...] = ()

    def encode(self) -> str:
        """Encode the spec as JSON, for use as a command-line argument."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> JobSpec:
        """Decode the output of `encode`."""
        known = cls(**json.loads(text))
        return replace(known, kind=JobKind(known.kind), enter=tuple(known.enter))


@dataclass(frozen=True, slots=True)
class Schedule:
    """Timing of a run: a warm-up from `start_ns` on the monotonic clock, then the window."""

    start_ns: int
    warmup_s: float
    seconds: float

    def encode(self) -> str:
        """Encode the schedule as one line of JSON, without a newline."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> Schedule:
        """Decode the output of `encode`."""
        return cls(**json.loads(text))

    @property
    def begin_ns(self) -> int:
        """Time at which the warm-up ends and the measurement window begins."""
        return self.start_ns + int(self.warmup_s * 1e9)


def client_settings(overrides: Mapping[str, Scalar]) -> ClientSettings:
    """Return the default client settings with overrides. Raises ValueError for a bad value."""
    return structs.replace(ClientSettings(), **overrides)


Counters = dict[str, int]


class JobReport(NamedTuple):
    """What a job has done in the measurement window, and the CPU time that it took."""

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
        spec = self._spec
        self._log = await corfu.connect(
            spec.cluster, timeout=spec.timeout_s, settings=client_settings(spec.settings)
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
