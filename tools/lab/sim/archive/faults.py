"""Faults of archivers and of the object store.

Archivers are also subject to the faults in `fault/machine_faults.py` and `fault/network_faults.py`.
Those here are aimed at the worker, while it commits a step.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress

from corfu.archiver.files.manifest import PAGE
from corfu.archiver.process import ArchiverProcess
from corfu.archiver.rebuild import ManifestRebuild
from corfu.archiver.stores.store import StoreError
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError
from corfu.messages import StoredFile
from corfu.sequencer.handlers.archive import ARCHIVER_DEAD_S
from corfu.tools.lab.sim.fault.base import Faults
from corfu.tools.lab.sim.fault.client_processes import open_log, start_task
from corfu.tools.lab.sim.machine.disk import Crashed, SimDisk
from corfu.tools.lab.sim.operators.advice import wait_for_advice
from corfu.tools.lab.sim.world import Host, World

from .audit import ArchiveAuditor
from .files import ArchiveFiles
from .model import ArchiveModel

_FILE_WAIT_S = 3.0
_OPERATOR_S = 8.0
"""If other faults keep an advised repair from succeeding for this long, a copy is put back."""

_Remedy = Callable[[LogClient], Awaitable[bool]]
"""Runs a command once. Returns False if the operator declines its risks."""


class ArchiveFaults(Faults):
    """Faults of archivers, their files and the object store."""

    def __init__(
        self, world: World, files: ArchiveFiles, auditor: ArchiveAuditor, model: ArchiveModel
    ) -> None:
        super().__init__(world)
        self._files = files
        self._auditor = auditor
        self._model = model
        self.repairs: list[asyncio.Task[None]] = []
        """The operator's repairs of destroyed files. They continue after the faults have ended."""

    async def archiver_killed(self, rng: random.Random) -> None:
        """Kill an archiver, and restart it."""
        host = await self._busy_host(rng)
        host.kill()
        await asyncio.sleep(_absence_s(rng))
        host.start()

    async def archiver_paused(self, rng: random.Random) -> None:
        """Pause an archiver. If that lasts, it resumes as a second worker."""
        host = await self._busy_host(rng)
        host.pause()
        await asyncio.sleep(_absence_s(rng))
        host.resume()

    async def archiver_cut_off(self, rng: random.Random) -> None:
        """Block one direction between an archiver and the replicas, or the other archivers."""
        world, host = self._world, await self._busy_host(rng)
        others = rng.choice((world.replicas, world.replicas, world.archiver_hosts))
        ends = [[host.address], [each.address for each in others if each is not host]]
        rng.shuffle(ends)
        world.network.block(*ends)
        await asyncio.sleep(_absence_s(rng))
        world.network.unblock(*ends)

    async def worker_changes(self, rng: random.Random) -> None:
        """Restart the leader during a commit. The next leader may choose another worker."""
        worker = await self._busy_host(rng)
        worker.pause()
        for host in self._world.leaders():
            host.kill()
            host.start()
        await asyncio.sleep(rng.uniform(0.5, 2.5))
        worker.resume()

    async def archiver_loses_power(self, rng: random.Random) -> None:
        """Cut an archiver's power at one of its next disk operations."""
        host, left = rng.choice(self._world.archiver_hosts), rng.randint(1, 12)

        def before(_operation: str, _name: str) -> None:
            nonlocal left
            if (left := left - 1) == 0:
                raise Crashed

        host.may_crash, host.disk.before_operation = True, before
        for _ in range(100):
            await asyncio.sleep(0.02)
            if not host.running:
                break
        host.cut_power()
        await asyncio.sleep(rng.uniform(0, 0.5))
        host.start()

    async def all_archivers_lose_power(self, rng: random.Random) -> None:
        """Cut the power of all archivers at once."""
        await self._busy_host(rng)
        for host in self._world.archiver_hosts:
            host.cut_power()
        await asyncio.sleep(rng.uniform(0, 0.5))
        for host in self._world.archiver_hosts:
            host.start()

    async def archiver_disk_full(self, rng: random.Random) -> None:
        """Leave an archiver little or no free space for a while."""
        host = rng.choice(self._world.archiver_hosts)
        host.may_crash = True
        host.disk.capacity_bytes = host.disk.used_bytes + rng.choice((0, 500, 5000))
        await asyncio.sleep(rng.uniform(0.5, 4))
        host.disk.capacity_bytes = None
        host.start()

    async def archiver_wiped(self, rng: random.Random) -> None:
        """Replace an archiver's disk, if others have its files that are or may be committed."""
        host, world = rng.choice(self._world.archiver_hosts), self._world
        if self._files.can_lose(host, self._auditor.files, self._auditor.number):
            self._auditor.before_removal()
            host.kill()
            world.note(host.name, "is wiped")
            host.disk = SimDisk()
            await asyncio.sleep(rng.uniform(0, 0.5))
            host.start()

    async def file_damaged(self, rng: random.Random) -> None:
        """Flip a bit in one copy of a committed file that has another."""
        if self._auditor.files and self._files.store is None:
            file = rng.choice(self._auditor.files)
            holders = self._files.holders(file)
            if holders := [each for each in holders if self._files.has_other_copy(file, each)]:
                host = rng.choice(holders)
                self._world.note(host.name, f"has a damaged {file.name}")
                self._auditor.before_removal()
                host.disk.flip(file.name, rng.randrange(file.size), rng.randrange(8))

    async def file_missing(self, rng: random.Random) -> None:
        """Remove all copies of a committed file. An operator then puts one back."""
        files, world = self._files, self._world
        file = rng.choice(self._auditor.files) if self._auditor.files else None
        if file is None or file.name in files.hidden or (data := files.read(file)) is None:
            return
        world.note("nemesis", f"removes {file.name}")
        files.hidden[file.name] = data
        self._replace_file(file.name, None, world.archiver_hosts)
        try:
            await asyncio.sleep(rng.uniform(0.5, 3))
        finally:
            self._replace_file(file.name, data, [rng.choice(world.archiver_hosts)])
            del files.hidden[file.name]

    async def file_abandoned(self, rng: random.Random) -> None:
        """Destroy a data file that has only records of the archive's workload, and abandon it."""
        world = self._world
        # The history checker reads the whole log, and knows only the losses of chains.
        own = set() if world.options.clients else set(self._model.ids.values())
        until = world.loop.now + _FILE_WAIT_S
        while not (files := self._auditor.files_with_only(own)):
            if world.loop.now >= until:
                return
            await asyncio.sleep(0.1)
        file = rng.choice(files)

        async def abandon(log: LogClient) -> bool:
            await log.archive.abandon(file.name, log.endpoint.now() + _OPERATOR_S)
            return True

        await self._destroy(file, "archive abandon", abandon, rng)

    async def manifest_lost(self, rng: random.Random) -> None:
        """Destroy the manifest or a page. An operator rebuilds it, but accepts no risk."""

        async def rebuild(log: LogClient) -> bool:
            rebuild = ManifestRebuild(log, None, lambda _: None)
            plan = await rebuild.plan()
            has_risk = plan.has_lost_cutoffs or plan.may_lack_starts
            if plan.is_new and plan.is_verified and not has_risk:
                await rebuild.apply(plan)
                self._world.count("manifests rebuilt")
            return plan.is_verified and not has_risk

        if self._auditor.files:
            root, *others = self._auditor.files
            pages = [file for file in others if file.name.endswith(PAGE)]
            file = rng.choice([root, *pages]) if pages else root
            await self._destroy(file, "archive rebuild", rebuild, rng)

    async def _destroy(
        self, file: StoredFile, command: str, remedy: _Remedy, rng: random.Random
    ) -> None:
        """Remove all copies of a file, and have the operator repair that."""
        files, world = self._files, self._world
        if file.name in files.hidden or (data := files.read(file)) is None:
            return
        world.note("nemesis", f"destroys {file.name}")
        files.hidden[file.name] = data
        self._replace_file(file.name, None, world.archiver_hosts)
        repair = self._repair(file, command, remedy, rng)
        self.repairs.append(task := start_task(world, repair, "archive repair"))
        await asyncio.wait([task])

    async def _repair(
        self, file: StoredFile, command: str, remedy: _Remedy, rng: random.Random
    ) -> None:
        """Once the status advises a command, apply it until the archive no longer needs a file."""
        files, world = self._files, self._world

        def is_missing() -> bool:
            return file in self._auditor.files and not files.places(file)

        await asyncio.sleep(rng.uniform(0, 1.5))
        if await wait_for_advice(world, command, is_missing) is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(_OPERATOR_S), await open_log(world) as log:
                    while is_missing():
                        with suppress(StoreError, UnavailableError, UsageError):
                            if not await remedy(log):
                                break
                        await asyncio.sleep(0.5)
        if is_missing():
            self._replace_file(
                file.name, files.hidden[file.name], [rng.choice(world.archiver_hosts)]
            )
        del files.hidden[file.name]

    def _replace_file(self, name: str, data: bytes | None, hosts: list[Host]) -> None:
        """Write or remove a file, and restart the archivers, so that no cache has it."""
        self._auditor.before_removal()
        self._files.ever_hidden.add(name)
        for host in hosts:
            host.kill()
            self._files.replace(name, data, [host])
            host.start()

    async def store_errors(self, rng: random.Random) -> None:
        """Fail some requests to the object store. Failed writes may take effect later."""
        if (store := self._files.object_store) is not None:
            store.error_share = rng.choice((0.05, 0.2, 0.5))
            try:
                await asyncio.sleep(rng.uniform(0.5, 4))
            finally:
                store.error_share = 0.0

    async def store_outage(self, rng: random.Random) -> None:
        """Fail all requests to the object store."""
        if (store := self._files.object_store) is not None:
            await self._busy_host(rng)
            store.outages += 1
            try:
                await asyncio.sleep(_absence_s(rng))
            finally:
                store.outages -= 1

    async def _busy_host(self, rng: random.Random) -> Host:
        """Return a worker that commits a step within a second, or else any archiver."""
        for _ in range(200 if rng.random() < 0.8 else 0):
            for host in self._world.archiver_hosts:
                archive = (
                    host.process.archive if isinstance(host.process, ArchiverProcess) else None
                )
                if archive is not None and archive.publisher._lock.locked():
                    await asyncio.sleep(rng.expovariate(1 / 0.01))
                    return host
            await asyncio.sleep(0.005)
        return rng.choice(self._world.archiver_hosts)


def _absence_s(rng: random.Random) -> float:
    """Draw an absence, which is sometimes long enough for the leader to replace the worker."""
    return rng.uniform(*rng.choice(((0, 0.3), (0.3, 2), (ARCHIVER_DEAD_S, ARCHIVER_DEAD_S + 1))))
