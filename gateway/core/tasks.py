"""The gateway's logger, and helpers for running and retrying its background tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import TypeVar

from corfu.api.retries import retry
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError, PortableError
from corfu.runtime.loggers import GATEWAY_LOG

T = TypeVar("T")

LOG = GATEWAY_LOG

POLL_INTERVAL_S = 0.25
"""The pause before a request to the cluster is repeated."""

SERVE_TASK = "serve its clients"
"""The task of a gateway whose clients' requests keep failing."""


async def run_until_first(*coroutines: Coroutine[object, object, object]) -> None:
    """Run coroutines until one ends, cancel the rest, and re-raise any exception from them."""
    tasks = [asyncio.get_running_loop().create_task(work) for work in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    for end in outcomes:
        if isinstance(end, Exception):
            raise end


async def retry_until_available(log: LogClient, work: Callable[[], Awaitable[T]]) -> T:
    """Retry `work` for as long as the cluster is unavailable."""

    async def pause(error: CorfuError) -> None:
        LOG.warning("waiting for the cluster: %s", error)
        await log.endpoint.sleep(POLL_INTERVAL_S)

    # A server also waits for an operator to upgrade a replica or to restore a file.
    return await retry(work, pause, ends_on=())


async def run_periodically(
    log: LogClient, interval_s: float, work: Callable[[], Awaitable[object]], task: str
) -> None:
    """Call `work` now and after each pause, until cancelled. Log the first failure of a series.

    `task` is a verb phrase. The heartbeats report it while a call lasts, or after it has failed.
    """
    try:
        while True:
            log.tasks.progressed(task)
            try:
                await work()
                log.tasks.succeeded(task)
            except PortableError as error:
                if log.tasks.failed(task, error) == 1:
                    LOG.warning("cannot %s: %s", task, error)
            await log.endpoint.sleep(interval_s)
    finally:
        log.tasks.forget(task)
