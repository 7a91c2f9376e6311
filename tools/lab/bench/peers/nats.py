"""NATS JetStream as a peer: three servers and one file-backed stream with three replicas."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from corfu.types import SyncMode

from .base import TIMEOUT_S, PeerClient, PeerError, PeerJob, PeerServers
from .meters import DeliveryMeter, PeerMeter, RecordPool, ScanMeter
from .processes import PeerProcess, find_program, free_ports, server_version, wait_until

if TYPE_CHECKING:
    from nats.aio.msg import Msg
    from nats.js import JetStreamContext
    from nats.js.api import PubAck

SERVERS = 3
STREAM = SUBJECT = "bench"

INFLIGHT_DEFAULT = 2000
"""Default records in flight. As fast as nats-py's default of 4,000, at half the latency."""

SYNC_VERSION_MIN = (2, 10)
"""The first version of the server that has the setting `sync_interval`."""

_CONNECT_S_MAX = 10.0


class NatsServers(PeerServers):
    """Three NATS servers that form a JetStream cluster, with an empty stream."""

    async def start(self, stack: AsyncExitStack) -> None:
        """Start the servers and create the stream."""
        binary = find_program("nats-server")
        assert binary is not None
        version = await asyncio.to_thread(server_version, binary)
        release = self.version = ".".join(map(str, version))
        always = self.setup.sync is SyncMode.ALWAYS
        if always and version < SYNC_VERSION_MIN:
            raise PeerError(
                f"--sync always needs nats-server 2.10 or newer, but {binary} is {release}: "
                "put a newer one in PATH, or use --sync os"
            )
        ports, hosts = iter(free_ports(2 * SERVERS)), self.setup.hosts
        self.addresses = [f"{host.address}:{next(ports)}" for host in hosts]
        routes = [f"{host.address}:{next(ports)}" for host in hosts]
        self._processes: list[PeerProcess] = []
        for at, host in enumerate(hosts):
            name = f"nats-{at + 1}"
            path = self.folder / f"{name}.json"
            path.write_text(json.dumps(self._config(name, self.addresses[at], routes[at], routes)))
            argv = [*host.enter, binary, "-c", str(path)]
            self._processes.append(PeerProcess(name, argv, self.folder, stack))
        await self._make_stream()
        mode = 'sync_interval "always"' if always else "defaults (sync_interval 2m)"
        self.durability = f"3 servers, R3 stream, file storage, {mode}, version {release}"

    def pids(self) -> Mapping[str, list[int]]:
        """Return the ids of the server processes."""
        return {"servers": [process.pid for process in self._processes]}

    async def clean_up(self, job: PeerJob) -> None:
        """Purge the stream."""
        import nats.errors

        try:
            async with connect_jetstream(self.addresses) as js:
                await js.purge_stream(STREAM)
        except (nats.errors.Error, OSError) as error:
            raise PeerError(f"cannot purge the stream: {error}") from error

    def _config(self, name: str, client: str, route: str, routes: list[str]) -> dict[str, object]:
        # The NATS configuration parser accepts JSON. All other settings keep their defaults.
        jetstream: dict[str, object] = {"store_dir": str(self.folder / name)}
        if self.setup.sync is SyncMode.ALWAYS:
            jetstream["sync_interval"] = "always"
        return {
            "server_name": name,
            "listen": client,
            "jetstream": jetstream,
            "cluster": {
                "name": "bench",
                "listen": route,
                "routes": [f"nats://{other}" for other in routes],
            },
        }

    async def _make_stream(self) -> None:
        import nats.errors
        import nats.js.errors
        from nats.js.api import StorageType

        async def made() -> bool:
            # The servers return errors until they have formed a cluster and elected a leader.
            try:
                async with connect_jetstream(self.addresses, timeout_s=1.0) as js:
                    info = await js.add_stream(
                        name=STREAM,
                        subjects=[SUBJECT],
                        num_replicas=SERVERS,
                        storage=StorageType.FILE,
                    )
            except (nats.errors.Error, nats.js.errors.Error, OSError):
                return False
            leader = info.cluster.leader if info.cluster is not None else None
            if not leader:
                return False
            # The client connects to the stream's leader, so that records take no extra hop.
            self.target["address"] = self.addresses[int(leader.rpartition("-")[2]) - 1]
            return True

        await wait_until(made, self._processes, "NATS JetStream has not created the stream")


@asynccontextmanager
async def connect_jetstream(
    addresses: list[str], pending_max: int = INFLIGHT_DEFAULT, timeout_s: float = TIMEOUT_S
) -> AsyncIterator[JetStreamContext]:
    """Connect to one of the servers, without reconnecting."""
    import nats

    async def quiet(_error: Exception) -> None:
        """Ignore the error. Calls raise their own errors, which nats-py would also print."""

    # nats-py retries for minutes, which would hide that the servers have exited.
    async with asyncio.timeout(_CONNECT_S_MAX):
        connection = await nats.connect(
            servers=[f"nats://{address}" for address in addresses],
            allow_reconnect=False,
            connect_timeout=2,
            error_cb=quiet,
        )
    try:
        yield connection.jetstream(timeout=timeout_s, publish_async_max_pending=pending_max)
    finally:
        await connection.close()


class NatsClient(PeerClient):
    """A connection to the server that leads the stream."""

    async def connect(self, stack: AsyncExitStack) -> None:
        """Connect to the stream's leader."""
        connecting = connect_jetstream(
            [self.job.target["address"]], self.job.inflight or INFLIGHT_DEFAULT
        )
        self._js = await stack.enter_async_context(connecting)
        self._sent: list[asyncio.Future[PubAck]] = []

    async def append(self, record: bytes) -> None:
        """Publish one record and wait for its acknowledgement."""
        await self._js.publish(SUBJECT, record)

    async def produce(self, records: RecordPool, meter: PeerMeter) -> None:
        """Publish with `publish_async`, whose pending-record limit provides backpressure."""
        publish, now, failed = self._js.publish_async, meter.now, list[BaseException]()

        def acknowledged(called: int, future: asyncio.Future[PubAck]) -> None:
            error = future.exception()
            if error is None:
                meter.count(1, called)
            else:
                failed.append(error)

        while not meter.is_done() and not failed:
            called = now()
            future = await publish(SUBJECT, records.one())
            future.add_done_callback(partial(acknowledged, called))
        await self._js.publish_async_completed()
        if failed:
            raise PeerError(f"publish_async: {failed[0]}")

    async def send(self, record: bytes) -> None:
        """Publish one record with `publish_async`."""
        self._sent.append(await self._js.publish_async(SUBJECT, record))

    async def flush(self) -> None:
        """Await the acknowledgements."""
        await asyncio.gather(*self._sent)

    async def scan(self, meter: ScanMeter) -> None:
        """Read the stream."""
        await self._subscribe(lambda _: meter.read(1), meter)

    async def follow(self, meter: DeliveryMeter) -> None:
        """Follow the stream, which is empty at first."""
        await self._subscribe(meter.deliver, meter)

    async def _subscribe(self, on_record: Callable[[bytes], None], meter: PeerMeter) -> None:
        """Read with an ordered push consumer, nats-py's way to replay a stream."""
        done = asyncio.Event()

        async def on_message(message: Msg) -> None:
            on_record(message.data)
            if meter.is_done():
                done.set()

        subscription = await self._js.subscribe(SUBJECT, ordered_consumer=True, cb=on_message)
        await done.wait()
        await subscription.unsubscribe()
