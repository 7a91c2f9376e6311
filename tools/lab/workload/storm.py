"""A storm of readers: hundreds of clients, in a few processes, that read the log at once.

`corfu nemesis` injects one as a fault. Run as a module, this file is one of the reader processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import threading
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass

import corfu
from corfu.runtime.portability import raise_open_files_limit
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.lab.children import Child, run_module

_PROCESSES = 3
_REPLY_S = 120.0
"""How long a reader process may take to connect its clients, or to report."""


@dataclass(frozen=True, slots=True)
class Storm:
    """Reader processes whose clients are connected."""

    processes: list[Child]

    def start(self) -> None:
        """Make all clients begin to read."""
        self._signal()

    async def records(self) -> list[int]:
        """Return how many records each client has read so far.

        Raises:
            CommandError: A reader process failed.
        """
        self._signal()
        return [count for each in self.processes for count in json.loads(await _read_line(each))]

    def _signal(self) -> None:
        for process in self.processes:
            process.send_line()


@contextlib.asynccontextmanager
async def storm(readers: int, environment: Mapping[str, str]) -> AsyncIterator[Storm]:
    """Connect `readers` clients that scan the log; kill their processes afterwards.

    Args:
        readers: The number of clients.
        environment: Variables that name the cluster and its key.

    Raises:
        CommandError: A reader process failed.
    """
    async with contextlib.AsyncExitStack() as stack:
        processes = []
        for number in range(min(readers, _PROCESSES)):
            clients = len(range(number, readers, _PROCESSES))
            running = run_module(__name__, clients, shows_errors=True, environment=environment)
            processes.append(await stack.enter_async_context(running))
        for process in processes:
            await _read_line(process)
        yield Storm(processes)


async def _read_line(process: Child) -> bytes:
    try:
        line = await asyncio.wait_for(process.read_line(), _REPLY_S)
    except TimeoutError:
        raise CommandError(f"a reader process hung for {_REPLY_S:.0f} s", Status.LOCAL) from None
    if not line:
        raise CommandError("a reader process exited unexpectedly", Status.LOCAL)
    return line


# The reader process.


def _serve_parent(started: threading.Event, counts: list[int]) -> None:
    """Start on the first line of input, and report on each further one.

    This runs in a thread, so that a report does not wait for the overloaded event loop.
    """
    os.write(1, b"ready\n")
    for _ in sys.stdin:
        if started.is_set():
            os.write(1, json.dumps(counts).encode() + b"\n")
        started.set()
    os._exit(0)


async def _read(log: corfu.Log, counts: list[int], number: int) -> None:
    """Read with one client until the process is killed. Scans start over at their end."""
    while True:
        # The nemesis trims the log and takes servers away.
        with contextlib.suppress(corfu.UnavailableError, corfu.TrimmedError):
            async for batch in log.scan_batches(on_lost="skip"):
                counts[number] += len(batch)
        await asyncio.sleep(0)


async def _run_clients(started: threading.Event, counts: list[int]) -> None:
    logs = [await corfu.connect(cache_bytes=0) for _ in counts]
    threading.Thread(target=_serve_parent, args=(started, counts), daemon=True).start()
    await asyncio.to_thread(started.wait)
    await asyncio.gather(*(_read(log, counts, number) for number, log in enumerate(logs)))


def _main(clients: int) -> None:
    raise_open_files_limit()
    started, counts = threading.Event(), [0] * clients
    asyncio.run(_run_clients(started, counts))


if __name__ == "__main__":
    _main(int(sys.argv[1]))
