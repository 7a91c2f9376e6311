"""Redis Streams as a peer: one server with an append-only file and no replicas."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

from corfu.types import SyncMode

from .base import PeerClient, PeerError, PeerJob, PeerServers
from .meters import PeerMeter, RecordPool, ScanMeter
from .processes import PeerProcess, find_program, server_version, wait_until

if TYPE_CHECKING:
    from redis.asyncio import Redis

STREAM = "bench"
FIELD = b"r"

READ_COUNT = 1000
"""Number of records requested per XRANGE."""

PIPELINES = 4
"""Number of producer connections, each with one pipeline in flight."""

INFLIGHT_DEFAULT = 1000
"""Default number of records in flight, over all pipelines."""


class RedisServers(PeerServers):
    """One Redis server that listens on a Unix socket in its data folder."""

    async def start(self, stack: AsyncExitStack) -> None:
        """Start the server."""
        fsync = "always" if self.setup.sync is SyncMode.ALWAYS else "everysec"
        self.durability = f"1 server, no replica, appendonly yes, appendfsync {fsync}"
        self.target["socket"] = str(self.folder / "redis.sock")
        binary = find_program("redis-server")
        assert binary is not None
        self.version = ".".join(map(str, await asyncio.to_thread(server_version, binary)))
        self.durability += f", version {self.version}"
        settings = {
            "port": "0",
            # Give only the file name, since a socket path has at most 107 bytes.
            "unixsocket": "redis.sock",
            "dir": str(self.folder),
            "appendonly": "yes",
            "appendfsync": fsync,
            # Disable snapshots and rewrites of the append-only file, which would only slow Redis
            # down during a round.
            "save": "",
            "auto-aof-rewrite-percentage": "0",
        }
        options = [part for name, value in settings.items() for part in (f"--{name}", value)]
        self._process = PeerProcess("redis-server", [binary, *options], self.folder, stack)
        await wait_until(self._answers, [self._process], "Redis is not responding")

    def pids(self) -> Mapping[str, list[int]]:
        """Return the id of the server process."""
        return {"servers": [self._process.pid]}

    async def clean_up(self, job: PeerJob) -> None:
        """Delete the stream."""
        self._process.require_running()
        async with _connected(self.target["socket"]) as connection:
            await connection.delete(STREAM)

    async def _answers(self) -> bool:
        import redis.exceptions

        async with _connected(self.target["socket"]) as connection:
            try:
                return bool(await connection.ping())
            except (redis.exceptions.RedisError, OSError):
                return False


@asynccontextmanager
async def _connected(path: str) -> AsyncIterator[Redis]:
    import redis.asyncio

    connection = redis.asyncio.Redis(unix_socket_path=path)
    try:
        yield connection
    finally:
        await connection.aclose()


class RedisClient(PeerClient):
    """Client with several connections to the server, each with its own pipeline."""

    async def connect(self, stack: AsyncExitStack) -> None:
        """Connect to the server."""
        self._connection = await stack.enter_async_context(_connected(self.job.target["socket"]))
        outstanding = self.job.inflight or INFLIGHT_DEFAULT
        self._pipelines = min(PIPELINES, outstanding)
        self._depth = max(1, outstanding // self._pipelines)

    async def append(self, record: bytes) -> None:
        """Add one record."""
        await self._connection.xadd(STREAM, {FIELD: record})

    async def produce(self, records: RecordPool, meter: PeerMeter) -> None:
        """Send pipelines of XADD commands. A pipeline's replies arrive together."""

        async def loop() -> None:
            while not meter.is_done():
                pipeline = self._connection.pipeline(transaction=False)
                called = meter.now()
                for _ in range(self._depth):
                    pipeline.xadd(STREAM, {FIELD: records.one()})
                await pipeline.execute()
                meter.count(self._depth, called)

        async with asyncio.TaskGroup() as group:
            for _ in range(self._pipelines):
                group.create_task(loop())

    async def scan(self, meter: ScanMeter) -> None:
        """Read consecutive ranges with XRANGE."""
        start = b"-"
        while not meter.is_done():
            found = await self._connection.xrange(STREAM, min=start, count=READ_COUNT)
            if not found or not isinstance(last := found[-1][0], bytes):
                raise PeerError(f"the stream ended {meter.left:,} records too early")
            meter.read(len(found))
            start = b"(" + last
