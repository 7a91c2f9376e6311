"""The workload `mixed` of `corfu bench queue`: workers with jobs of very different lengths."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from contextlib import AsyncExitStack

import corfu
from corfu.tools.cli.common.options import own_key
from corfu.tools.lab.bench.goals import Figures, require_count

WORKERS, JOBS = 8, 200

_STREAM = "bench.mixed"
_LONGEST_TO_SHORTEST = 1000
_TIMEOUT_S = 60.0


def job_seconds(count: int, longest_s: float) -> list[float]:
    """Return job times that are evenly spaced on a logarithmic scale, in a fixed random order."""
    seconds = [longest_s / _LONGEST_TO_SHORTEST ** (n / (count - 1)) for n in range(count)]
    random.Random(0).shuffle(seconds)  # noqa: S311 - only a workload
    return seconds


async def run_in_memory(seconds: Sequence[float], workers: int) -> float:
    """Return the total time of the jobs if the workers share one queue in memory."""
    jobs, now = iter(seconds), asyncio.get_running_loop().time

    async def work() -> None:
        for job_s in jobs:
            await asyncio.sleep(job_s)

    began = now()
    await asyncio.gather(*(work() for _ in range(workers)))
    return now() - began


async def measure_mixed(cluster: str, longest_s: float) -> Figures:
    """Run the same jobs in a work queue and in memory, and compare the total times."""
    seconds, now = job_seconds(JOBS, longest_s), asyncio.get_running_loop().time
    workers: list[corfu.WorkQueue] = []
    finished: list[bytes | None] = []

    async def handle(job: corfu.Job) -> None:
        await asyncio.sleep(seconds[int(job.data or b"")])
        finished.append(job.data)
        for each in workers if len(finished) == JOBS else ():
            each.stop()

    async with AsyncExitStack() as stack:
        openers = [
            corfu.connect(cluster, key=own_key(), timeout=_TIMEOUT_S) for _ in range(WORKERS)
        ]
        logs = [await stack.enter_async_context(each) for each in openers]
        await (stream := logs[0].stream(_STREAM)).create()
        for log in logs:
            worker = log.queue("mixed", streams=[_STREAM], idle_timeout=_TIMEOUT_S)
            workers.append(await stack.enter_async_context(worker))
        began, in_memory = now(), asyncio.create_task(run_in_memory(seconds, WORKERS))
        stack.callback(in_memory.cancel)
        await stream.append_many([b"%d" % number for number in range(JOBS)])
        await asyncio.gather(*(each.run(handle) for each in workers))
        await asyncio.gather(*(each.flush() for each in workers))
        total_s = now() - began
        require_count(len(set(finished)), JOBS, "jobs")
        memory_s = await in_memory
    return {"total_s": total_s, "in_memory_s": memory_s, "time_ratio": total_s / memory_s}
