"""The workload `backup` of `corfu bench archive`: the lag of `corfu backup --follow`."""

from __future__ import annotations

import asyncio
import json
import time

from corfu.runtime.event_loop import cancel_and_wait
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.lab.children import Child, run_module

from .archive_goals import longest_lag_s
from .archive_target import STALL_S_MAX, ArchiveTarget
from .archive_workloads import Sizes, load_job
from .benchmark import run_jobs
from .goals import MB, Figures

_SAMPLE_S = 0.25


class _Backup:
    """A running `corfu backup --follow`, and the restore points that it has printed."""

    def __init__(self, child: Child) -> None:
        self._child = child
        self.points: list[tuple[float, int]] = []
        self.bytes_written = 0

    async def read_until(self, offset: asyncio.Future[int]) -> None:
        """Record restore points until one reaches an offset, which may not be known yet."""
        while not (offset.done() and self.points and self.points[-1][1] >= offset.result()):
            point = json.loads(await self._next_line())
            self.points.append((time.monotonic(), point["offset"]))
            self.bytes_written += point["written_bytes"]

    async def _next_line(self) -> bytes:
        child = self._child
        try:
            if line := await asyncio.wait_for(child.read_line(), STALL_S_MAX):
                return line
            problem = await child.describe_exit()
        except TimeoutError:
            problem = f"has added no restore point for {STALL_S_MAX:.0f} s: {child.last_error()}"
        raise CommandError(f"the backup {problem}", Status.NO)


async def _append(found: ArchiveTarget, seconds: float, tails: list[tuple[float, int]]) -> int:
    """Append the load and sample the tail. Return the last tail."""
    tails.append((time.monotonic(), await found.log.tail()))
    jobs = [load_job(found.target)]
    loading = asyncio.create_task(run_jobs(found.target, jobs, seconds))
    try:
        is_done = False
        while not is_done:
            is_done = bool((await asyncio.wait([loading], timeout=_SAMPLE_S))[0])
            tails.append((time.monotonic(), await found.log.tail()))
        loading.result()
    finally:
        await cancel_and_wait(loading)
    found.show_status("waiting for the last restore point")
    return tails[-1][1]


async def measure_backup(found: ArchiveTarget, sizes: Sizes) -> Figures:
    """Measure how long an append of a steady load may have to wait for a restore point."""
    tails: list[tuple[float, int]] = []
    options = "--follow", "--cluster", found.target.cluster, "-o", "json"
    async with run_module(
        "corfu.tools", "backup", found.local.folder / "backup", *options
    ) as child:
        backup = _Backup(child)
        appending = asyncio.create_task(_append(found, sizes.backup_seconds, tails))
        reading = asyncio.create_task(backup.read_until(appending))
        try:
            await asyncio.gather(appending, reading)
        finally:
            await cancel_and_wait(appending, reading)
    return {
        "lag_s_max": longest_lag_s(tails, backup.points),
        "restore_points": len(backup.points),
        "written_mb": backup.bytes_written / MB,
    }
