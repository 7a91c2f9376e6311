"""Evicts a cluster's log repeatedly while a client's test suite runs."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import corfu

REQUEST_S_MAX = 60


def add_option(parser):
    parser.add_argument(
        "--evict-every",
        type=float,
        metavar="SECONDS",
        help="evict the whole log at this interval, and fail if nothing was evicted",
    )


@contextmanager
def evicting(cluster, interval_s):
    """Evict during the block. Exit with status 1 if none of the block's offsets was evicted."""
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        evictions = pool.submit(asyncio.run, _evict_until(stop, cluster, interval_s))
        try:
            yield
        finally:
            stop.set()
    count, evicted, appended = evictions.result()
    if not count:
        sys.exit("nothing was evicted while the tests ran: run more tests, or evict more often")
    print(f"evictions: {count}, with {evicted:,} of {appended:,} new offsets")  # noqa: T201


async def _evict_until(stop, cluster, interval_s):
    """Return the number of evictions, and how many new offsets were evicted and assigned."""
    async with corfu.connect(cluster, timeout=REQUEST_S_MAX) as log:
        first = trim_mark = await log.tail()
        count = 0
        await log.archive.activate(log.endpoint.now() + REQUEST_S_MAX)
        while not await asyncio.to_thread(stop.wait, interval_s):
            deadline = log.endpoint.now() + REQUEST_S_MAX
            status = (await log.archive.report(deadline)).status
            if status.trim_mark > trim_mark:
                count, trim_mark = count + 1, status.trim_mark
            if status.finished_run >= status.run.number:
                await log.archive.request_run(deadline, purges=True)
        return count, trim_mark - first, await log.tail() - first
