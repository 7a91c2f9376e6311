"""A worker of an embedded log, whose jobs name what the handler does.

Arguments: the log's folder, "sync", "async" or "thread", and the options of `run` as JSON.
"""

import asyncio
import ctypes
import json
import os
import signal
import subprocess
import sys
import threading
import time

import corfu
import corfu.sync
from corfu.queues import work_queue

OPTIONS = {"streams": ["jobs"], "tries": 1, "dead": "dead", "idle_timeout": 0.3}

CLAIM_WAIT_S = 60
"""With this extension, the idle timeout does not end a worker whose claim is slow."""


class UnprintableError(Exception):
    def __str__(self):
        return self.args[0]


def handle(job):
    try:
        match job.data:
            case b"subprocess":
                subprocess.run(["/bin/sh", "-c", "echo start; exec sleep 100"], check=True)
            case b"loop":
                os.write(1, b"start\n")
                for _ in range(10_000):
                    time.sleep(0.01)
            case b"sleep":
                os.write(1, b"start\n%d\n" % os.getpid())
                time.sleep(1000)
            case b"gil":
                ctypes.PyDLL(None).system(b"trap '' INT; echo start; sleep 100")
            case b"crash":
                os.kill(os.getpid(), signal.SIGKILL)
            case b"error":
                raise ValueError("bad")
            case b"unprintable":
                raise UnprintableError
            case b"retry":
                job.retry()
            case b"async":
                return reject(job)
    finally:
        os.write(1, b"finally:%b\n" % job.data)


async def reject(job):
    await asyncio.sleep(0)
    job.reject("awaited")


async def run_async(folder, options):
    async with corfu.local(folder) as log, log.queue("q", **OPTIONS) as queue:
        await queue.run(handle, **options)


def run_in_thread(queue, options):
    def stop(*_):
        queue.stop()
        stopped.set()

    def handle_until_stopped(job):
        try:
            handle(job)
        finally:
            # If the main thread is slow, the released job would otherwise start again.
            stopped.wait()

    stopped = threading.Event()
    signal.signal(signal.SIGINT, stop)
    thread = threading.Thread(target=queue.run, args=(handle_until_stopped,), kwargs=options)
    thread.start()
    # Python handles a signal that arrives just before a wait only when that wait ends.
    while thread.is_alive():
        thread.join(0.1)


def main(folder, api, options):
    work_queue._CLAIM_WAIT_S = CLAIM_WAIT_S
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if api == "async":
        asyncio.run(run_async(folder, options))
        return
    with corfu.sync.local(folder) as log, log.queue("q", **OPTIONS) as queue:
        signal.signal(signal.SIGTERM, lambda *_: queue.stop())
        run_in_thread(queue, options) if api == "thread" else queue.run(handle, **options)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3]))
