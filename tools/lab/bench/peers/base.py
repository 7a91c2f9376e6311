"""Base classes of every contender's servers and client, and the data that they exchange."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from msgspec import Struct

from corfu.histogram import Histogram
from corfu.types import SyncMode

from .meters import DeliveryMeter, PeerMeter, RecordPool, ScanMeter

Workload = Literal[
    "producer", "serial", "backlog", "everyday", "group", "latency",
    "serial-fsync", "producer-fsync", "parallel", "parallel-latency",
    "deliver", "idle", "kill", "cut",
]  # fmt: skip

FSYNC_WORKLOADS: dict[Workload, Workload] = {"serial-fsync": "serial", "producer-fsync": "producer"}
"""Workloads that always run with fsync, and what the client does in each."""

PARALLEL_WORKLOADS: tuple[Workload, ...] = ("parallel", "parallel-latency")

PARALLEL_CLIENTS, PARALLEL_PARTITIONS = 8, 100
"""Number of producers, and of consumers, in those workloads, and the partitions of their topic."""

PARALLEL_RATE = 400
"""Default records per second in `parallel-latency`, which is meant to leave two CPUs partly idle.

With 100 partitions, librdkafka sends each record in its own request until requests queue up.
"""

DRAIN_S_MAX, BUSY_PERCENT_MAX = 0.25, 85
"""Limits of a sustained load: see `LoadResult`."""

INSTALL_HINT = "pip install 'corfu-log[bench]'"
"""Command that installs the peers' client libraries and servers."""

TIMEOUT_S = 60.0
"""Timeout of one call. A contender that takes longer counts as failed."""


@dataclass(frozen=True, slots=True)
class Host:
    """A server's host: its address, and the command prefix that runs a program on it."""

    address: str
    enter: tuple[str, ...] = ()


LOCAL_HOST = Host("127.0.0.1")


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """Settings for starting a contender's servers."""

    sync: SyncMode = SyncMode.OS
    hosts: tuple[Host, ...] = (LOCAL_HOST,) * 3
    """One host for each of three servers. Storage units are distributed round robin over them."""

    chains: int = 1
    gateways: int = 1
    java: tuple[str, ...] = ()
    """Command that runs a class of Kafka."""


class PeerError(Exception):
    """A contender's server or client failed. The message is a single line."""


class PeerJob(Struct, frozen=True, kw_only=True):
    """Parameters of one client process, passed to it as JSON."""

    peer: str = ""
    target: dict[str, Any] = {}
    work: Workload | Literal["paced"] = "serial"
    size: int = 1024
    seconds: float = 1.0
    warm_s: float = 0.0
    count: int = 0
    """Number of records to read, or after which a producer stops. 0 means no limit."""

    inflight: int | None = None
    """Number of records in flight, or None for the value at which the contender performs best."""

    rate: int = 1000
    """Records per second in `latency` and `parallel-latency`."""

    needs_fsync: bool = False

    partitions: int = 1
    settings: dict[str, str] = {}
    """Settings of a Kafka producer that override the defaults."""

    def group_records(self, records_max: int) -> int:
        """Return how many records a client handles at a time: about 1 MiB at most."""
        return max(1, min(records_max, (1 << 20) // self.size))


class LoadResult(Struct, frozen=True):
    """How a system handled a fixed load. The field names are JSON keys."""

    drain_s: float
    """Time from the scheduled end of the load until all its records were delivered."""

    busy_percent: float
    """Utilization of the usable CPUs by all processes of the machine."""

    @property
    def is_sustained(self) -> bool:
        """Whether the system kept up with the load, with CPU time to spare."""
        return self.drain_s <= DRAIN_S_MAX and self.busy_percent <= BUSY_PERCENT_MAX


class ClientReport(Struct, frozen=True, kw_only=True):
    """Measurements of one client process: `records` completed in `seconds` after the warm-up."""

    records: int
    seconds: float
    latency: Histogram
    """Latencies in nanoseconds."""

    total: int
    """Number of records completed in the whole run, including outside the window."""

    cpu_s: float
    """CPU time that the client used for those `total` records."""

    fixed_load: LoadResult | None = None


@dataclass
class PeerServers:
    """A contender's servers, which keep data and logs in `folder`. Methods raise PeerError."""

    setup: Setup
    folder: Path
    durability: str = ""
    """Durability of an acknowledged record, in terms of the contender's own settings."""

    version: str = field(default="", kw_only=True)
    """The release of a peer's servers, if they were started here."""

    target: dict[str, Any] = field(default_factory=dict)
    """The client's connection parameters, as JSON data."""

    async def start(self, stack: AsyncExitStack) -> None:
        """Start the servers, and register with `stack` whatever stops them."""
        raise NotImplementedError

    def pids(self) -> Mapping[str, list[int]]:
        """Return the ids of the server processes that were started here, by role."""
        raise NotImplementedError

    async def prepare(self, job: PeerJob) -> None:
        """Create what a trial needs, and update `target`. By default it needs nothing."""

    async def clean_up(self, job: PeerJob) -> None:
        """Delete the records of a trial, so that the next one starts with an empty log."""
        raise NotImplementedError


class PeerClient:
    """A connection to a contender. It implements the methods that its workloads need."""

    def __init__(self, job: PeerJob) -> None:
        self.job = job

    async def connect(self, stack: AsyncExitStack) -> None:
        """Connect, and register with `stack` whatever disconnects."""
        raise NotImplementedError

    async def append(self, record: bytes) -> None:
        """Append one record, and return when it is acknowledged."""
        raise NotImplementedError

    async def produce(self, records: RecordPool, meter: PeerMeter) -> None:
        """Append with many records in flight until `meter` is done, then wait for them."""
        raise NotImplementedError

    async def scan(self, meter: ScanMeter) -> None:
        """Read from the first record, without a client-side cache, until `meter` is done."""
        raise NotImplementedError

    async def send(self, record: bytes) -> None:
        """Send a record immediately, without waiting for its acknowledgement."""
        raise NotImplementedError

    async def send_keyed(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Send pairs of a record and a key, in order. Wait only if the client's queue is full."""
        raise NotImplementedError

    async def consume_share(self, meter: DeliveryMeter, has_share: asyncio.Event) -> None:
        """Consume batches as one of `PARALLEL_CLIENTS` group members, until cancelled."""
        raise NotImplementedError

    async def flush(self) -> None:
        """Wait until all records that were sent are acknowledged."""
        raise NotImplementedError

    async def follow(self, meter: DeliveryMeter) -> None:
        """Pass each new record to `meter` until it is done."""
        raise NotImplementedError

    def produce_events(self, events: RecordPool, meter: PeerMeter) -> None:
        """Like `produce`, with blocking calls, a key and a header per record, zstd, in order."""
        raise NotImplementedError

    def consume_in_group(self, meter: ScanMeter) -> None:
        """Like `scan`, as a group member that takes one record per blocking call."""
        raise NotImplementedError

    def survive_kill(self, record: bytes, meter: DeliveryMeter) -> None:
        """Produce and consume while the leader is killed, and verify the order of delivery."""
        raise NotImplementedError
