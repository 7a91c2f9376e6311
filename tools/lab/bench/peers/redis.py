"""Redis Streams as a peer: one server with an append-only file and no replicas."""

from __future__ import annotations

import asyncio
import importlib.util
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from types import TracebackType
from typing import TYPE_CHECKING, Self

from corfu.types import SyncMode

from .base import INSTALL_HINT, PeerClient, PeerMeter, PeerUnavailableError, RecordPool, Setup
from .processes import PeerProcess, find_program, stop, wait_until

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


def unavailable_reason() -> str | None:
    """Return why Redis cannot run on this machine, or None if it can."""
    if find_program("redis-server") is None:
        return "no redis-server in PATH"
    if importlib.util.find_spec("redis") is None:
        return f"the package redis is missing: {INSTALL_HINT}"
    return None


class RedisServers:
    """One Redis server that listens on a Unix socket in its data folder."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        # The server is given only the file name, since a socket path has at most 107 bytes.
        self._socket = setup.folder / "redis.sock"
        self._processes: list[PeerProcess] = []

    @property
    def _fsync(self) -> str:
        return "always" if self._setup.sync is SyncMode.ALWAYS else "everysec"

    @property
    def durability(self) -> str:
        """Description of the server, and of when it syncs its append-only file."""
        return f"1 server, no replica, appendonly yes, appendfsync {self._fsync}"

    def target(self) -> dict[str, object]:
        """Return the server's socket."""
        return {"socket": str(self._socket)}

    def pids(self) -> list[int]:
        """Return the ids of the server processes."""
        return [process.pid for process in self._processes]

    async def __aenter__(self) -> Self:
        if (reason := unavailable_reason()) is not None:
            raise PeerUnavailableError(reason)
        binary = find_program("redis-server")
        assert binary is not None
        settings = {
            "port": "0",
            "unixsocket": self._socket.name,
            "dir": str(self._setup.folder),
            "appendonly": "yes",
            "appendfsync": self._fsync,
            # Disable snapshots and rewrites of the append-only file, which would only slow Redis
            # down during a round.
            "save": "",
            "auto-aof-rewrite-percentage": "0",
        }
        options = [part for name, value in settings.items() for part in (f"--{name}", value)]
        log = self._setup.folder / "redis.log"
        self._processes = [PeerProcess("redis-server", [binary, *options], log)]
        try:
            await wait_until(self._answers, self._processes, "Redis is not responding")
        except BaseException:
            await stop(self._processes)
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await stop(self._processes)

    async def _answers(self) -> bool:
        import redis.exceptions

        async with _connected(str(self._socket)) as connection:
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


class RedisClient:
    """Client with several connections to the server, each with its own pipeline."""

    def __init__(self, connection: Redis, outstanding: int) -> None:
        self._connection = connection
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
                meter.count_acknowledged(self._depth, called)

        async with asyncio.TaskGroup() as group:
            for _ in range(self._pipelines):
                group.create_task(loop())

    async def read(self, meter: PeerMeter) -> None:
        """Read consecutive ranges with XRANGE."""
        start = b"-"
        while not meter.is_done():
            found = await self._connection.xrange(STREAM, min=start, count=READ_COUNT) or []
            meter.read(len(found))
            last = found[-1][0] if found else None
            # Continue after the last record, or start over at the end of the stream.
            start = b"(" + last if isinstance(last, bytes) else b"-"


@asynccontextmanager
async def client(target: Mapping[str, object], inflight: int | None) -> AsyncIterator[PeerClient]:
    """Connect to the server."""
    async with _connected(str(target["socket"])) as connection:
        yield RedisClient(connection, inflight or INFLIGHT_DEFAULT)
