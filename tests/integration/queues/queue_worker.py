"""A worker of the queue `q` that appends the number of each job that it starts to a file.

Arguments: the file, and "async", "threads" or "loop". Older releases support only the last.
A job is `NUMBER KIND SECONDS`. SIGTERM stops the worker gracefully.
"""

import asyncio
import ctypes
import os
import signal
import sys
import time

import corfu
import corfu.sync

OPTIONS = {"streams": ["jobs"], "tries": 5, "dead": "dead"}


def begin(queue):
    signal.signal(signal.SIGTERM, lambda *_: queue.stop())
    os.write(1, b"ready\n")


def start(job):
    """Do the part of a job that blocks, and return the seconds that remain."""
    number, kind, seconds = job.data.split()
    if kind == b"flaky" and job.deliveries == 1:
        job.retry(after=0.05)
        return None
    os.write(STARTS, number + b"\n")
    if kind == b"gil":
        ctypes.PyDLL(None).usleep(round(float(seconds) * 1e6))
    elif kind == b"block":
        time.sleep(float(seconds))
    return float(seconds) if kind == b"wait" else 0


def handle(job):
    if (seconds := start(job)) is not None:
        time.sleep(seconds)
        job.ack()


async def handle_async(job):
    if seconds := start(job):
        await asyncio.sleep(seconds)


async def run_async():
    async with corfu.connect(timeout=60) as log, log.queue("q", **OPTIONS) as queue:
        begin(queue)
        await queue.run(handle_async, parallel=4)


def run_blocking(mode):
    with corfu.sync.connect(timeout=60) as log, log.queue("q", **OPTIONS) as queue:
        begin(queue)
        if mode == "threads":
            queue.run(handle, parallel=4)
        for job in queue:
            handle(job)


if __name__ == "__main__":
    STARTS = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    asyncio.run(run_async()) if sys.argv[2] == "async" else run_blocking(sys.argv[2])
