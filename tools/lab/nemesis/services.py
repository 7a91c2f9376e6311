"""The optional parts of a nemesis run: gateways with their clients, and the archive."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from corfu.admin.archive_settings import (
    HOT_DEFAULT,
    ArchiveChange,
    HotLimits,
    apply_plan,
    plan_change,
)
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.tools.cli.common.extras import require_packages
from corfu.tools.cli.local.dev import require_gateway_extras
from corfu.tools.cli.local.local_cluster import SERVING_S_MAX, LocalCluster
from corfu.tools.lab.history.gateways import Event, GatewayTotals, check_events, count_events
from corfu.tools.lab.workload import gateway_workload
from corfu.tools.lab.workload.gateway_clients import CLIENTS
from corfu.tools.lab.workload.process import WorkloadProcess, end_all, kill_all

_REDUNDANT = 2
"""Number of archivers, and of the gateways of a protocol whose clients fail over by themselves."""

ARCHIVE_SETTINGS = ("sample_s=2",)
"""Replica settings with which the leader knows the age of entries precisely enough for `_HOT`."""

_HOT = HotLimits(time_s=10, size_bytes=0)
_ARCHIVER_OPTIONS = ("--cut-every", "3s", "--file-bytes", "4M")
_FINISH_S_MAX = 300.0
_POLL_S = 0.25


def require_extras(protocols: Sequence[str]) -> None:
    """Raise CommandError if a package of these protocols' gateways or clients is missing."""
    require_gateway_extras(**{name: name in protocols for name in CLIENTS})
    require_packages("bench", (CLIENTS[name].library for name in protocols))


def add_servers(cluster: LocalCluster, protocols: Sequence[str], *, archive: bool) -> None:
    """Add gateways and archivers to a cluster that has not started yet."""
    if "kafka" in protocols:
        cluster.add_gateways(_REDUNDANT)
    if "kinesis" in protocols:
        cluster.add_kinesis_gateway()
    for _ in range(_REDUNDANT if "pulsar" in protocols else 0):
        cluster.add_pulsar_gateway(more=("--deduplication",))
    if archive:
        cluster.store_archivers(_REDUNDANT)
        cluster.add_archivers(_REDUNDANT, _ARCHIVER_OPTIONS)


class GatewayLoad:
    """One client process for each protocol, and the events that it has recorded."""

    def __init__(self, cluster: LocalCluster, protocols: Sequence[str]) -> None:
        self._cluster = cluster
        self._events: dict[str, list[Event]] = {protocol: [] for protocol in protocols}
        self.clients: list[WorkloadProcess] = []

    async def start(self) -> None:
        """Start the clients. Raise CommandError if one exits or is not ready in time."""
        cluster = self._cluster
        addresses = {"kafka": cluster.kafka, "kinesis": cluster.kinesis, "pulsar": cluster.pulsar}
        key = () if cluster.key is None else (str(cluster.key),)
        for name in self._events:
            client = await WorkloadProcess.start(
                cluster.folder, name, gateway_workload.__name__, name, addresses[name], *key
            )
            self.clients.append(client)
            await client.ready()

    async def progressed(self, client: WorkloadProcess) -> None:
        """Wait until a record that is not sent yet has been acknowledged and consumed.

        Raises:
            CommandError: The client exited.
        """
        self._read(client)
        sent = (each.number for each in reversed(self._events[client.name]) if each.kind == "sent")
        last, missing = next(sent, -1), {"acknowledged", "consumed"}
        while missing:
            client.require_running()
            await asyncio.sleep(_POLL_S)
            missing -= {each.kind for each in self._read(client) if each.number > last}

    async def finish(self) -> list[str]:
        """Let the clients catch up, reread their topics and exit. Return the violations."""
        found = await end_all(self.clients, _FINISH_S_MAX, gateway_workload.FINISH)
        for client in self.clients:
            self._read(client)
            # A client that has failed is reported above, and has not read everything.
            if client.process.returncode == 0:
                is_idempotent = CLIENTS[client.name].is_idempotent
                violations = check_events(self._events[client.name], is_idempotent=is_idempotent)
                found += [f"{client.name}: {each}" for each in violations]
        return found

    async def kill(self) -> None:
        """Kill the remaining clients."""
        await kill_all(self.clients)

    def totals(self) -> dict[str, GatewayTotals]:
        """Return the record counts of each protocol."""
        return {protocol: count_events(events) for protocol, events in self._events.items()}

    def _read(self, client: WorkloadProcess) -> list[Event]:
        events = [msgspec.json.decode(line, type=Event) for line in client.new_lines()]
        self._events[client.name] += events
        return events


class ArchiveAdmin:
    """Configures the archive, and watches the units evict. Methods may raise CorfuError."""

    def __init__(self, log: LogClient) -> None:
        self._log = log

    async def turn_on(self) -> None:
        """Turn the archive on, so that the units keep only the last seconds of the log."""
        await self._change(ArchiveChange(_HOT, copies=_REDUNDANT))

    async def stop_evicting(self) -> None:
        """Let the units keep their remaining entries, so that these can be compared."""
        await self._change(ArchiveChange(HOT_DEFAULT))

    async def trim_mark(self) -> int:
        """Return the offset below which the units have evicted the log."""
        report = await self._log.archive.report(self._log.endpoint.now() + SERVING_S_MAX)
        return 0 if report.status is None else report.status.trim_mark

    async def evicted(self) -> None:
        """Wait until the units have evicted everything now in the log, retrying through outages."""
        tail = None
        while True:
            with suppress(UnavailableError):
                tail = tail or await self._log.tail()
                if await self.trim_mark() >= tail:
                    return
            await asyncio.sleep(_POLL_S)

    async def _change(self, change: ArchiveChange) -> None:
        plan = await plan_change(self._log, change, SERVING_S_MAX)
        await apply_plan(self._log, plan, SERVING_S_MAX)
