"""The program that repeats the heartbeats of a process whose threads cannot get the GIL.

`corfu.runtime.standby_watcher` starts it, and decides when each heartbeat is sent.
"""

from __future__ import annotations

import asyncio
import io
import pickle
import sys
from contextlib import suppress
from functools import partial

from corfu.client.cluster import Cluster
from corfu.client.connecting import HeartbeatRoute
from corfu.errors import CorfuError
from corfu.groups.heartbeat import repeat_heartbeat
from corfu.messages import GroupHeartbeat, MemberId
from corfu.runtime.loggers import LOG
from corfu.runtime.standby_watcher import LENGTH_BYTES

_IDLE_S = 60.0
"""A member's socket is closed after this long without a heartbeat."""

_Heartbeats = asyncio.Queue[GroupHeartbeat]


async def _send_each(heartbeats: _Heartbeats, cluster: Cluster) -> None:
    with suppress(TimeoutError):
        while True:
            await repeat_heartbeat(cluster, await asyncio.wait_for(heartbeats.get(), _IDLE_S))


async def _connect_and_send(route: HeartbeatRoute, heartbeats: _Heartbeats) -> None:
    try:
        await route.run(partial(_send_each, heartbeats))
    except CorfuError as error:
        LOG.warning("cannot repeat the heartbeats of a busy process: %s", error)


async def _serve() -> None:
    reader = asyncio.StreamReader()
    protocol = partial(asyncio.StreamReaderProtocol, reader)
    await asyncio.get_running_loop().connect_read_pipe(protocol, sys.stdin)
    members: dict[MemberId, tuple[_Heartbeats, asyncio.Task[None]]] = {}
    with suppress(asyncio.IncompleteReadError):
        while True:
            body = await reader.readexactly(int.from_bytes(await reader.readexactly(LENGTH_BYTES)))
            parts = io.BytesIO(body)
            route, heartbeat = pickle.load(parts), pickle.load(parts)  # noqa: S301
            members = {id_: each for id_, each in members.items() if not each[1].done()}
            if heartbeat.member not in members:
                new = _Heartbeats()
                members[heartbeat.member] = new, asyncio.create_task(_connect_and_send(route, new))
            # Heartbeats that collect in an outage could later keep a stopped process in its group.
            if not (waiting := members[heartbeat.member][0]).empty():
                waiting.get_nowait()
            waiting.put_nowait(heartbeat)


if __name__ == "__main__":
    asyncio.run(_serve())
