"""The process that repeats the heartbeats of a program without the fast path.

`corfu.client.process_standby` starts it, and keeps replacing each member's heartbeat. This process
sends one only if the program is late with that, although it is neither dead nor stopped.
"""

from __future__ import annotations

import asyncio
import pickle
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial

from corfu.client.cluster import Cluster
from corfu.client.connecting import HeartbeatRoute
from corfu.client.heartbeat_runner import STANDBY_FAILURE_TEXT
from corfu.client.process_standby import LENGTH_BYTES
from corfu.errors import CorfuError
from corfu.groups.heartbeat import repeat_heartbeat
from corfu.messages import GroupHeartbeat
from corfu.runtime.loggers import LOG
from corfu.runtime.portability import is_linux


def is_running(pid: int) -> bool:
    """Return False if a process has ended, or is stopped by a signal or a debugger."""
    try:
        if is_linux():
            with open(f"/proc/{pid}/stat", "rb") as file:
                state = file.read().rpartition(b")")[2]
        else:
            command = "/bin/ps", "-o", "state=", "-p", str(pid)
            state = subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout  # noqa: S603
    except OSError:
        return False
    return state.strip()[:1] not in (b"", b"T", b"t", b"Z", b"X")


async def _repeat(
    program: int, route: HeartbeatRoute, heartbeat: GroupHeartbeat, due: float, interval_s: float
) -> None:
    async def send(cluster: Cluster) -> None:
        while True:
            if is_running(program):
                await repeat_heartbeat(cluster, heartbeat)
            await asyncio.sleep(interval_s)

    await asyncio.sleep(due - time.monotonic())
    while True:
        try:
            await route.run(send)
        except CorfuError as error:
            LOG.warning(STANDBY_FAILURE_TEXT, error)
        await asyncio.sleep(interval_s)


async def _serve(program: int) -> None:
    reader = asyncio.StreamReader()
    protocol = partial(asyncio.StreamReaderProtocol, reader)
    await asyncio.get_running_loop().connect_read_pipe(protocol, sys.stdin)
    members: dict[int, asyncio.Task[None]] = {}
    with suppress(asyncio.IncompleteReadError):
        while True:
            body = await reader.readexactly(int.from_bytes(await reader.readexactly(LENGTH_BYTES)))
            id_, repetition = pickle.loads(body)  # noqa: S301
            if id_ in members:
                members.pop(id_).cancel()
            if repetition is not None:
                members[id_] = asyncio.create_task(_repeat(program, *repetition))


def main(program: int) -> None:
    """Serve the program with this process id, until it closes the standard input."""
    asyncio.run(_serve(program))
