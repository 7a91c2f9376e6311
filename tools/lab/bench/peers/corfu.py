"""corfu-log as a contender: a cluster on one or several hosts, and the native client."""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, aclosing
from itertools import cycle, islice

import corfu
import corfu.sync
from corfu.client.appends.packing import Submitted
from corfu.formats.labels import SLOTS
from corfu.storage_units.settings import JOURNAL_MB_DEFAULT
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.common.options import use_key
from corfu.tools.cli.common.tables import counted
from corfu.tools.cli.local.formatting import (
    ADMIN_KEY_FILE,
    CLUSTER_KEY_FILE,
    format_folders,
    write_first_keys,
)
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.tools.cli.local.local_cluster import server_program, wait_until_serving
from corfu.tools.cli.local.processes import Process, Role, stop_all
from corfu.types import Address, Position

from .base import (
    PARALLEL_CLIENTS,
    TIMEOUT_S,
    Host,
    PeerClient,
    PeerError,
    PeerJob,
    PeerServers,
)
from .meters import EVENT_HEADERS, DeliveryMeter, PeerMeter, RecordPool, ScanMeter

REPLICAS = 3

INFLIGHT_DEFAULT = 8192
"""Default number of records in flight. `queue_bytes_max` also limits their total size."""

_GROUP = 32
"""Most records per clock read. Reading it for each small record would distort the result."""


class CorfuServers(PeerServers):
    """A temporary cluster with a sequencer replica on each host, and chains of three units."""

    requires_keys = False

    async def start(self, stack: AsyncExitStack) -> None:
        """Format the folders, start every process, and wait for a leader."""
        setup = self.setup
        key = write_first_keys(self.folder) if self.requires_keys else None
        access = ("--key", str(self.folder / CLUSTER_KEY_FILE)) if key else ("--open",)
        use_key(self.folder / ADMIN_KEY_FILE if key else None)
        stack.callback(use_key, None)
        unit_hosts = list(islice(cycle(setup.hosts), setup.chains * REPLICAS))
        port = free_base_port(len(setup.hosts) + len(unit_hosts))
        replicas = _addresses(setup.hosts, port)
        units = _addresses(unit_hosts, port + len(replicas))
        cluster = self.target["cluster"] = ",".join(map(str, replicas.values()))
        format_folders(
            self.folder,
            sequencers=replicas,
            units=units,
            chains=[range(first, first + REPLICAS) for first in list(units)[::REPLICAS]],
            sync=setup.sync,
            journal_mb=JOURNAL_MB_DEFAULT,
            key=key,
        )
        self._processes: list[Process] = []
        stack.push_async_callback(stop_all, self._processes)
        try:
            # The units start first, because the leader would drop a unit that does not respond.
            await self._run("storage", unit_hosts, units, "--cluster", cluster, *access)
            await self._run("sequencer", setup.hosts, replicas, *access)
            await wait_until_serving(cluster, self.folder)
        except CommandError as error:
            raise PeerError(str(error)) from error
        chains = counted(setup.chains, "chain")
        self.durability = f"{chains} of {REPLICAS} units, --sync {setup.sync}"
        if key:
            self.durability += ", access keys required"

    async def _run(
        self, role: Role, hosts: Sequence[Host], addresses: Mapping[int, Address], *more: str
    ) -> None:
        for host, (id_, address) in zip(hosts, addresses.items(), strict=True):
            program = server_program(self.folder, role, id_, address, more, host.enter)
            self._processes.append(Process(program, self.folder / f"{program.name}.log"))
        for process in self._processes[-len(hosts) :]:
            await process.ready(TIMEOUT_S)

    def pids(self) -> Mapping[str, list[int]]:
        """Return the process ids of the replicas and units."""
        return {"log": [process.pid for process in self._processes]}

    async def prepare(self, job: PeerJob) -> None:
        """Choose a new name for the trial's stream and group."""
        self.target["stream"] = f"bench-{secrets.token_hex(4)}"

    async def clean_up(self, job: PeerJob) -> None:
        """Trim the whole log."""
        try:
            async with corfu.connect(self.target["cluster"]) as log:
                await log.trim(corfu.LATEST)
        except corfu.CorfuError as error:
            raise PeerError(f"cannot trim the log: {error}") from error


class CorfuServersWithKeys(CorfuServers):
    """A temporary cluster that requires access keys, and so encrypts its datagrams."""

    requires_keys = True


def _addresses(hosts: Sequence[Host], first_port: int) -> dict[int, Address]:
    return {at + 1: Address(host.address, first_port + at) for at, host in enumerate(hosts)}


class CorfuClient(PeerClient):
    """Client with the default settings, which appends one record per call."""

    async def connect(self, stack: AsyncExitStack) -> None:
        """Open the log."""
        self._cluster = self.job.target["cluster"]
        self._log = await stack.enter_async_context(corfu.connect(self._cluster, timeout=TIMEOUT_S))
        self._group = self.job.group_records(_GROUP)
        self._groups_max = max(1, (self.job.inflight or INFLIGHT_DEFAULT) // self._group)
        self._sent: list[Submitted] = []

    async def append(self, record: bytes) -> None:
        """Append one record."""
        await self._log.append(record)

    async def produce(self, records: RecordPool, meter: PeerMeter) -> None:
        """Submit one record per call, and await the results in order."""
        submit, drain, now = self._log.submit, self._log.drain, meter.now
        window: deque[tuple[int, list[Submitted]]] = deque()
        while window or not meter.is_done():
            # On a slow link, `drain` can keep the window from filling for the whole measurement.
            is_full = len(window) >= self._groups_max
            if window and (is_full or window[0][1][-1].done() or meter.is_done()):
                called, group = window.popleft()
                for submitted in group:
                    await submitted
                meter.count(self._group, called)
            else:
                window.append((now(), [submit(each) for each in records.many(self._group)]))
                await drain()

    async def scan(self, meter: ScanMeter) -> None:
        """Scan the log in batches with a new client, and decode every record."""
        async with (
            corfu.connect(self._cluster, timeout=TIMEOUT_S) as log,
            aclosing(log.scan_batches(corfu.EARLIEST)) as batches,
        ):
            async for batch in batches:
                meter.read(len(list(batch)))
                if meter.is_done():
                    return
        raise PeerError(f"the log ended {meter.left:,} records too early")

    async def send(self, record: bytes) -> None:
        """Submit one record."""
        self._sent.append(self._log.submit(record))

    async def send_keyed(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Submit to a stream. Only the last result is kept: `close` raises the others' errors."""
        submit = self._log.stream(self.job.target["stream"]).submit
        self._sent += [submit(record, key=key) for record, key in pairs][-1:]
        await self._log.drain()
        await asyncio.sleep(0)

    async def consume_share(self, meter: DeliveryMeter, has_share: asyncio.Event) -> None:
        """Take each batch as soon as it has a record."""
        name, slots = self.job.target["stream"], set[int]()

        async def on_slots(gained: frozenset[int], lost: frozenset[int]) -> None:
            slots.difference_update(lost)
            slots.update(gained)
            # The leader leaves shares slightly unequal, so that fewer slots move.
            if 0 < len(slots) < 2 * SLOTS // PARALLEL_CLIENTS:
                has_share.set()

        await self._log.stream(name).create()
        async with self._log.group(name, streams=[name], on_slots=on_slots) as member:
            async for batch in member.batches(size=500, wait=0):
                for record in batch:
                    meter.deliver(record.data or b"")

    async def flush(self) -> None:
        """Await the submitted records."""
        for submitted in self._sent:
            await submitted

    async def follow(self, meter: DeliveryMeter) -> None:
        """Follow the log, which is empty at first."""
        async with aclosing(self._log.follow(corfu.EARLIEST)) as records:
            async for record in records:
                meter.deliver(record.data)
                if meter.is_done():
                    return

    def produce_events(self, events: RecordPool, meter: PeerMeter) -> None:
        """Submit to a stream through `corfu.sync`, and wait for the results in order."""
        with corfu.sync.connect(self._cluster, compression="zstd") as log:
            submit = log.stream(self.job.target["stream"]).submit
            window: deque[tuple[int, list[Future[Position]]]] = deque()
            while not (is_done := meter.is_done()) or window:
                if not is_done:
                    called, pairs = meter.now(), events.keyed(self._group)
                    group = [submit(data, key=key, headers=EVENT_HEADERS) for data, key in pairs]
                    window.append((called, group))
                if is_done or len(window) >= self._groups_max:
                    called, group = window.popleft()
                    for future in group:
                        future.result()
                    meter.count(self._group, called)

    def consume_in_group(self, meter: ScanMeter) -> None:
        """Iterate over the only member of a new group, through `corfu.sync`."""
        name = self.job.target["stream"]
        with corfu.sync.connect(self._cluster) as log, log.group(name, streams=[name]) as member:
            records = iter(member)
            for count in meter.batches(1000):
                for record in islice(records, count):
                    _ = record.key, record.data
