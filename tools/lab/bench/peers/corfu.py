"""corfu-log as a contender: a local or multi-host cluster, and the standard client."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from types import TracebackType
from typing import Self

import corfu
from corfu.client.packing import Submitted
from corfu.log import Log
from corfu.storage_units.settings import JOURNAL_MB_DEFAULT
from corfu.tools.cli.failure import CommandError
from corfu.tools.cli.formatting import format_folders
from corfu.tools.cli.local_cluster import (
    LocalCluster,
    Shape,
    free_base_port,
    open_cluster,
    server_program,
    wait_until_serving,
)
from corfu.tools.cli.options import use_key
from corfu.tools.cli.processes import Process, Program, Role, stop_all
from corfu.types import Address, SyncMode

from .base import LOCAL_HOST, TIMEOUT_S, Host, PeerClient, PeerError, PeerMeter, RecordPool, Setup

SEQUENCERS = 3
REPLICAS = 3

INFLIGHT_DEFAULT = 8192
"""Default number of records in flight. `queue_bytes_max` also limits their total size."""

_GROUP = 32
"""Number of records submitted in a row before `drain`. It divides `READ_RECORDS` exactly."""

MANY_CALLS_INFLIGHT = 16
"""Number of `append_many` calls in flight."""

MANY_BYTES = 56_000
"""Record bytes per `append_many` call: about the largest entry that is sent in one burst."""


def unavailable_reason() -> str | None:
    """Return None, since corfu can always run."""
    return None


class CorfuServers:
    """A temporary cluster with three sequencer replicas and an empty log."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._cluster: LocalCluster | MultiHostCluster | None = None

    @property
    def durability(self) -> str:
        """Description of the chains and the sync mode."""
        chains = "1 chain" if self._setup.chains == 1 else f"{self._setup.chains} chains"
        return f"{chains} of {REPLICAS} units, --sync {self._setup.sync}"

    def target(self) -> dict[str, object]:
        """Return the cluster string."""
        assert self._cluster is not None
        return {"cluster": self._cluster.cluster}

    def pids(self) -> list[int]:
        """Return the process ids of the replicas and units."""
        assert self._cluster is not None
        return [process.pid for process in self._cluster.processes]

    async def __aenter__(self) -> Self:
        self._cluster = self._make()
        try:
            await self._cluster.start()
            await self._cluster.serving()
        except BaseException as error:
            await self._stop(self._cluster)
            if isinstance(error, CommandError):
                raise PeerError(str(error)) from error
            raise
        return self

    def _make(self) -> LocalCluster | MultiHostCluster:
        setup = self._setup
        use_key(None)
        if any(host != LOCAL_HOST for host in setup.hosts):
            return MultiHostCluster(setup.folder, setup.hosts, setup.sync)
        shape = Shape(
            base_port=free_base_port(SEQUENCERS + setup.chains * REPLICAS),
            sequencers=SEQUENCERS,
            chains=setup.chains,
            replicas=REPLICAS,
            sync=setup.sync,
            journal_mb=JOURNAL_MB_DEFAULT,
        )
        return open_cluster(setup.folder, lambda _: shape)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._cluster is not None
        await self._stop(self._cluster)

    async def _stop(self, cluster: LocalCluster | MultiHostCluster) -> None:
        try:
            await cluster.stop()
        finally:
            cluster.close()


class CorfuClient:
    """Client that appends one record per call."""

    def __init__(self, log: Log, cluster: str, outstanding: int) -> None:
        self._log = log
        self._cluster = cluster
        self._outstanding = outstanding

    async def append(self, record: bytes) -> None:
        """Append one record."""
        await self._log.append(record, timeout=TIMEOUT_S)

    async def produce(self, records: RecordPool, meter: PeerMeter) -> None:
        """Submit one record per call, and await the results in order.

        The clock is read once per group. At several hundred thousand records per second, reading it
        for each record would be a significant part of the cost being measured.
        """
        submit, drain, now = self._log.submit, self._log.drain, meter.now
        window: deque[tuple[int, list[Submitted]]] = deque()
        groups = max(1, self._outstanding // _GROUP)
        while window or not meter.is_done():
            while len(window) < groups and not meter.is_done():
                called = now()
                group = [submit(each, timeout=TIMEOUT_S) for each in records.many(_GROUP)]
                window.append((called, group))
                await drain()
            called, group = window.popleft()
            for submitted in group:
                await submitted
            meter.count_acknowledged(_GROUP, called)

    async def read(self, meter: PeerMeter) -> None:
        """Scan the log in batches, with a new client each time."""
        while not meter.is_done():
            async with (
                corfu.connect(self._cluster) as log,
                aclosing(log.scan_batches(corfu.EARLIEST, timeout=TIMEOUT_S)) as batches,
            ):
                async for batch in batches:
                    meter.read(len(batch))
                    if meter.is_done():
                        break


class CorfuManyClient(CorfuClient):
    """Client that appends a whole entry per call, as a program with batches of records would."""

    async def produce(self, records: RecordPool, meter: PeerMeter) -> None:
        """Append batches of one entry each, with one task per call in flight."""
        append, now = self._log.append_many, meter.now
        count = max(1, MANY_BYTES // len(records.one()))

        async def loop() -> None:
            while not meter.is_done():
                called = now()
                await append(records.many(count), timeout=TIMEOUT_S)
                meter.count_acknowledged(count, called)

        async with asyncio.TaskGroup() as group:
            for _ in range(self._outstanding):
                group.create_task(loop())


@asynccontextmanager
async def client(target: Mapping[str, object], inflight: int | None) -> AsyncIterator[PeerClient]:
    """Connect with the default client settings."""
    cluster = str(target["cluster"])
    async with corfu.connect(cluster) as log:
        yield CorfuClient(log, cluster, inflight or INFLIGHT_DEFAULT)


@asynccontextmanager
async def many_client(
    target: Mapping[str, object], inflight: int | None
) -> AsyncIterator[PeerClient]:
    """Connect for `append_many`. `inflight` is ignored, since it counts records, not calls."""
    cluster = str(target["cluster"])
    async with corfu.connect(cluster) as log:
        yield CorfuManyClient(log, cluster, MANY_CALLS_INFLIGHT)


_SEQUENCER_PORT, _STORAGE_PORT = 9700, 9710


class MultiHostCluster:
    """A cluster with one replica and one unit on each host. The units form one chain.

    The constructor formats the folders. Then call `start`, `serving` and `stop`.
    """

    def __init__(self, folder: Path, hosts: Sequence[Host], sync: SyncMode) -> None:
        self._folder = folder
        self._hosts = dict(enumerate(hosts, 1))
        self.processes: list[Process] = []
        sequencers = self._addresses(_SEQUENCER_PORT)
        self.cluster = ",".join(map(str, sequencers.values()))
        format_folders(
            folder,
            sequencers=sequencers,
            units=self._addresses(_STORAGE_PORT),
            chains=[list(self._hosts)],
            sync=sync,
            journal_mb=JOURNAL_MB_DEFAULT,
        )

    def _addresses(self, port: int) -> dict[int, Address]:
        return {id_: Address(host.address, port) for id_, host in self._hosts.items()}

    async def start(self) -> None:
        """Start every process and wait until each is ready. Raises CommandError."""
        programs = [
            *self._programs("storage", _STORAGE_PORT, "--sequencers", self.cluster),
            *self._programs("sequencer", _SEQUENCER_PORT),
        ]
        for program in programs:
            self.processes.append(Process(program, self._folder / f"{program.name}.log"))
        for process in self.processes:
            await process.ready()

    def _programs(self, role: Role, port: int, *more: str) -> list[Program]:
        return [
            server_program(self._folder, role, id_, address, more, self._hosts[id_].enter)
            for id_, address in self._addresses(port).items()
        ]

    async def serving(self) -> None:
        """Wait until the cluster has a leader that responds. Raises CommandError."""
        await wait_until_serving(self.cluster, self._folder)

    async def stop(self) -> None:
        """Stop every process."""
        await stop_all(self.processes)

    def close(self) -> None:
        """Do nothing. This method exists to match `LocalCluster`."""
