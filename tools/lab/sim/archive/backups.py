"""Backups in `corfu simulate`, with kills, wrong clocks and a failing store.

`backup_checks.py` restores the result after the run.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NamedTuple

from corfu.archiver.stores.store import StoreError
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.tools.backup.files import RestorePoint
from corfu.tools.backup.writer import BackupSettings, BackupWriter
from corfu.tools.lab.sim.fault.client_processes import ClientProcesses, connect
from corfu.tools.lab.sim.machine.object_store import SimObjectStore
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World

_POINTS_MAX = 10
_DAY_S = 86400
_WRONG_CLOCKS_S = (365 * _DAY_S, _DAY_S, -_DAY_S)


class AddedPoint(NamedTuple):
    """A restore point that a backup has acknowledged, and the true times of that call."""

    point: RestorePoint
    began: float
    ended: float


class _Bucket(SimObjectStore):
    """A store in which a deletion either takes effect at once or is refused."""

    denies_deletions = False

    async def delete(self, name: str) -> None:
        if self.denies_deletions or self._fails():
            raise StoreError(f"cannot delete {name}: the simulated store has refused")
        self.objects.pop(name, None)
        await asyncio.sleep(self._latency_s())


class SimulatedBackups:
    """Runs one backup process during the faults, and adds a last point after them."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = rng = generator("backups", world.seed)
        self.store = _Bucket(world)
        self.store.denies_deletions = rng.random() < 0.2
        self.store.error_share = rng.choice((0, 0, 0.03))
        self.settings = BackupSettings(
            keep_s=rng.choice((None, 3, 3600, 3600)),
            timeout_s=2.0,
            series_s=rng.choice((0, 2, 3600)),
            file_bytes=rng.choice((10_000, 1 << 20)),
            small_files_max=rng.choice((2, 1000)),
            list_length_min=2,
        )
        self.added: list[AddedPoint] = []
        self._processes = ClientProcesses(world, "backup")

    async def begin(self) -> None:
        """Start the backup process and its faults, if the run has a backup."""
        if not self._world.options.backup_gap_s:
            return
        if self._rng.random() < 0.7:
            # One attempt, because the workloads already run, and the faults wait for this.
            async with await connect(self._world) as log:
                await self._try_point(self._new_writer(log))
        self._processes.start(self._run)
        self._processes.begin_faults(gap_s=4.0, pause_s_max=1.0)

    async def _run(self) -> None:
        log, rng = await connect(self._world), self._rng
        while len(self.added) < _POINTS_MAX:
            writer = self._new_writer(log)
            for _ in range(rng.randint(1, 3)):
                await self._try_point(writer)
                await asyncio.sleep(rng.expovariate(1 / self._world.options.backup_gap_s))

    def _new_writer(self, log: LogClient) -> BackupWriter:
        world, skew_s = self._world, 0
        if self._rng.random() < world.options.wrong_clock_share:
            world.count("wrong backup clock")
            skew_s = self._rng.choice(_WRONG_CLOCKS_S)
        return BackupWriter(
            log,
            self.store,
            self.settings,
            wall=lambda: world.loop.now + skew_s,
            progress=lambda _: None,
            # The texts have times in the local zone, which must not enter the trace.
            warn=lambda _: world.count("backup warnings"),
        )

    async def _try_point(self, writer: BackupWriter) -> bool:
        world, began = self._world, self._world.loop.now
        with suppress(UnavailableError, StoreError):
            point = await writer.add_point()
            self.added.append(AddedPoint(point, began, world.loop.now))
            world.note("backup", f"point of {point.time_ms} ms: {point.trim_mark} to {point.end}")
            world.count("restore points")
            return True
        return False

    async def finish(self) -> None:
        """Kill the backup process, end the faults of the store, and add a last restore point."""
        self._processes.kill()
        self.store.error_share = 0.0
        async with await connect(self._world) as log:
            while not await self._try_point(self._new_writer(log)):  # noqa: ASYNC110
                await asyncio.sleep(0.5)
