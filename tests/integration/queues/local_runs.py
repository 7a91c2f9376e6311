"""Runs a handler on the queue of an embedded log, in either API."""

import asyncio

import pytest

import corfu
from tests.integration.queues import handler_worker

both_apis = pytest.mark.parametrize("api", ["sync", "async"])


def append(folder, jobs):
    with corfu.sync.local(folder, file_bytes=4 << 20) as log:
        log.stream("jobs").append_many(jobs)


def results(folder):
    """Return the number of waiting jobs, and the error of each dead letter."""
    with corfu.sync.local(folder) as log:
        errors = {e.data: dict(e.headers)["corfu.error"] for e in log.stream("dead").scan()}
        return log.queue_stats("q").waiting, errors


def run(folder, api, handle, tries=1, **options):
    joining = handler_worker.OPTIONS | {"tries": tries}

    async def run_async():
        async with corfu.local(folder) as log, log.queue("q", **joining) as queue:
            await queue.run(handle, **options)

    if api == "async":
        asyncio.run(run_async())
        return
    with corfu.sync.local(folder) as log, log.queue("q", **joining) as queue:
        queue.run(handle, **options)
