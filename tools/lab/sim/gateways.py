"""Simulated machines that run real Kafka gateways, and byte-level connections to them."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable
from typing import Any

from corfu.errors import UnavailableError
from corfu.gateway.core.broker import Broker
from corfu.gateway.core.recovery import BrokerSettings
from corfu.gateway.kafka import wire
from corfu.gateway.kafka.connection import ClientConnection
from corfu.gateway.kafka.handlers.config_defs import TopicDefaults
from corfu.gateway.kafka.handlers.sasl import SaslSettings
from corfu.gateway.kafka.messages import Buffer, ProduceRequest, Request
from corfu.gateway.kafka.router import RequestRouter
from corfu.gateway.state.listeners import Listener
from corfu.keys import Role
from corfu.tools.cli.listener_option import MECHANISMS
from corfu.types import Address

from .invariants import RuleBroken
from .loop import ProcessTasks
from .world import World

PORT = 9092
DELAY_S = 0.0001
"""One-way delay from a client to its gateway."""


class GatewayHost:
    """Simulated machine that runs at most one gateway process. Clients address it by name."""

    def __init__(
        self,
        world: World,
        name: str,
        settings: BrokerSettings | None = None,
        defaults: TopicDefaults | None = None,
    ) -> None:
        self.world = world
        self.name = name
        self.settings = settings or BrokerSettings()
        self.defaults = defaults or TopicDefaults()
        self.listeners: tuple[Listener, ...] = ()
        """The listeners of the next process. By default, one without TLS."""
        self.gateway: RequestRouter | None = None
        self.group: ProcessTasks | None = None
        self.address: Address | None = None
        """Address of the gateway's log client in the simulated network."""
        self.connections: dict[SimConnection, None] = {}
        self.on_broker: Callable[[Broker], None] = lambda broker: None
        """Hook called with the broker of each new process, before the broker runs."""
        self._starts = 0

    @property
    def serves(self) -> bool:
        """Whether the gateway accepts connections."""
        return self.gateway is not None and self.gateway.broker.ready.is_set()

    def start(self) -> None:
        """Start the process, unless it is already running."""
        if self.group is None:
            self._starts += 1
            self.world.note(self.name, "starts")
            self.group = self.world.loop.group(f"{self.name}#{self._starts}")
            task = self.group.run(self.world.loop.create_task, self._run())
            self.group.run(task.add_done_callback, self._ended)

    async def _run(self) -> None:
        world = self.world
        log, _ = world.open_client(ordered=False)
        self.address = world.client_addresses[-1]
        await log.open()
        broker = Broker(
            log,
            self.name,
            PORT,
            rng=random.Random(world.entropy(8)),  # noqa: S311
            wall_ms=lambda: int(world.loop.now * 1000),
            settings=self.settings,
            listeners=self.listeners,
        )
        self.on_broker(broker)
        sasl = SaslSettings(world.entropy, has_key=world.clients_key is not None)
        self.gateway = RequestRouter(broker, self.defaults, sasl)
        await self.gateway.run()

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Fail the run if the gateway failed, unless the cluster was unavailable at startup."""
        error = None if task.cancelled() else task.exception()
        self.world.note(self.name, f"ends: {error!r}")
        if error is not None and (self.serves or not isinstance(error, UnavailableError)):
            self.world.fail(error)
        self.world.loop.call_soon(self.kill, context=self.world.network.context)

    def stop(self) -> None:
        """Stop the process gracefully, as with SIGTERM."""
        if self.group is not None and self.gateway is not None and self.serves:
            self.world.note(self.name, "stops")
            self.group.run(self.world.loop.call_soon, self.gateway.broker.stop)
        else:
            self.kill()

    def kill(self) -> None:
        """Kill the process, as with SIGKILL."""
        if self.group is not None:
            self.world.note(self.name, "killed")
            self.resume()
            self.group.kill()
            self.group = self.gateway = None
            for client in list(self.connections):
                client.close()

    def pause(self) -> None:
        """Pause the process, as with SIGSTOP."""
        if self.group is not None and self.address is not None and not self.group.paused:
            self.world.note(self.name, "paused")
            self.group.pause()
            self.world.network.pause(self.address)

    def resume(self) -> None:
        """Resume the process, as with SIGCONT."""
        if self.group is not None and self.address is not None and self.group.paused:
            self.world.note(self.name, "resumed")
            self.group.resume()
            self.world.network.resume(self.address)

    def connect(
        self, client_id: str = "client", role: Role | None = Role.ADMIN, listener: int = 0
    ) -> SimConnection:
        """Connect to the listener with this index as `role`, or raise ConnectionRefusedError."""
        if self.group is None or self.gateway is None or not self.serves:
            raise ConnectionRefusedError(self.name)
        accepted_on = self.gateway.broker.listeners[listener]
        protocol = self.group.run(self.gateway.connect, role, accepted_on, MECHANISMS)
        client = SimConnection(protocol, self.group, client_id)
        self.connections = {
            each: None for each in (*self.connections, client) if not each.is_closing()
        }
        return client


class SimConnection(asyncio.Transport):
    """Simulated TCP connection from a Kafka client to a gateway.

    The client calls `ask`, `send` and `close`. The gateway uses the `asyncio.Transport` methods.
    """

    def __init__(self, connection: ClientConnection, process: ProcessTasks, client_id: str) -> None:
        super().__init__({"peername": ("10.0.9.1", 0)})
        self.connection = connection
        self._process = process
        self._client_id = client_id
        self._loop = asyncio.get_running_loop()
        self._sent = bytearray()
        self._pending: deque[tuple[int, type[Request], int, asyncio.Future[Any]]] = deque()
        self._count = 0
        self._reading = True
        self._closed = False
        process.run(connection.connection_made, self)

    def ask(self, request: Request, version: int | None = None) -> asyncio.Future[Any]:
        """Send a request, by default in its newest version, and return a future.

        The future yields the response (None for acks=0) or raises ConnectionResetError.
        """
        version = request.versions[1] if version is None else version
        response = self._loop.create_future()
        self._count += 1
        if self._closed:
            response.set_exception(ConnectionResetError())
        elif isinstance(request, ProduceRequest) and request.acks == 0:
            response.set_result(None)
        else:
            self._pending.append((self._count, type(request), version, response))
        self.send(wire.write_request(request, version, self._count, self._client_id))
        return response

    def send(self, data: bytes) -> None:
        """Send raw bytes to the gateway."""
        if not self._closed:
            self._sent += data
            self._at_gateway(self._deliver)

    def close(self) -> None:
        """Close the connection. Either side may call this."""
        if not self._closed:
            self._closed = True
            self._at_gateway(self._end)
            for *_, response in self._pending:
                if not response.done():
                    response.set_exception(ConnectionResetError())

    abort = close

    def is_closing(self) -> bool:
        """Return True if the connection is closed."""
        return self._closed

    def pause_reading(self) -> None:
        """Stop delivering the client's bytes to the gateway."""
        self._reading = False

    def resume_reading(self) -> None:
        """Resume delivering the client's bytes to the gateway."""
        self._reading = True
        self._at_gateway(self._deliver)

    def write(self, data: Buffer) -> None:
        """Deliver one or more complete responses to the client."""
        rest = memoryview(data)
        while rest:
            end = 4 + int.from_bytes(rest[:4])
            frame, rest = rest[4:end], rest[end:]
            number, kind, version, response = self._pending.popleft()
            if int.from_bytes(frame[:4]) != number:
                raise RuleBroken(f"the response to request {number} has the wrong correlation id")
            if not response.done():
                response.set_result(wire.read_response(kind, version, frame))

    def _at_gateway(self, call: Callable[[], None]) -> None:
        self._loop.call_later(DELAY_S, call, context=self._process.context.copy())

    def _deliver(self) -> None:
        while self._sent and self._reading:
            buffer = self.connection.get_buffer(-1)
            count = min(len(buffer), len(self._sent))
            buffer[:count] = self._sent[:count]
            del self._sent[:count]
            self.connection.buffer_updated(count)

    def _end(self) -> None:
        self._deliver()
        self._sent.clear()
        self.connection.connection_lost(None)
