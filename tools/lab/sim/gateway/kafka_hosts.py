"""Simulated machines that run real Kafka gateways, and byte-level connections to them."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable
from typing import Any

from corfu.gateway.core.external_logins import ExternalLoginSettings
from corfu.gateway.kafka import wire
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.connection import ClientConnection
from corfu.gateway.kafka.handlers.config_defs import TopicDefaults
from corfu.gateway.kafka.handlers.sasl import SaslSettings
from corfu.gateway.kafka.messages import Buffer, ProduceRequest, Request
from corfu.gateway.kafka.router import RequestRouter
from corfu.gateway.kafka.state.listeners import Listener
from corfu.keys import Role
from corfu.tools.cli.gateways.listener_option import MECHANISMS
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.machine.loop import ProcessTasks
from corfu.tools.lab.sim.world import World

from .machines import GatewayMachine, SimTransport

PORT = 9092


class GatewayHost(GatewayMachine):
    """Simulated machine that runs at most one Kafka gateway. Clients address it by name."""

    def __init__(
        self,
        world: World,
        name: str,
        settings: BrokerSettings | None = None,
        defaults: TopicDefaults | None = None,
    ) -> None:
        super().__init__(world, name)
        self.settings = settings or BrokerSettings()
        self.defaults = defaults or TopicDefaults()
        self.listeners: tuple[Listener, ...] = ()
        """The listeners of the next process. By default, one without TLS."""
        self.external_logins: ExternalLoginSettings | None = None
        self.gateway: RequestRouter | None = None
        self.on_broker: Callable[[Broker], None] = lambda broker: None
        """Hook called with the broker of each new process, before the broker runs."""

    @property
    def serves(self) -> bool:
        """Whether the gateway accepts connections."""
        return self.gateway is not None and self.gateway.broker.ready.is_set()

    @property
    def is_appending(self) -> bool:
        """See `GatewayMachine`."""
        return self.gateway is None or bool(self.gateway.broker.writer._in_flight)

    def _begin_stop(self) -> None:
        assert self.gateway is not None
        self.gateway.broker.stop()

    def _forget_process(self) -> None:
        self.gateway = None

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
            settings=self.settings,
            listeners=self.listeners,
        )
        broker.reachability.probe_listener = world.probe_tcp
        self.on_broker(broker)
        sasl = SaslSettings(
            world.entropy, has_key=world.clients_key is not None, external=self.external_logins
        )
        self.gateway = RequestRouter(broker, self.defaults, sasl)
        await self.gateway.run()

    def connect(
        self, client_id: str = "client", role: Role | None = Role.ADMIN, listener: int = 0
    ) -> SimConnection:
        """Connect to the listener with this index as `role`, or raise ConnectionRefusedError."""
        if self.group is None or self.gateway is None or not self.serves or self.is_port_blocked:
            raise ConnectionRefusedError(self.name)
        accepted_on = self.gateway.broker.listeners[listener]
        protocol = self.group.run(self.gateway.connect, role, accepted_on, MECHANISMS)
        client = SimConnection(protocol, self.group, client_id)
        self.add_connection(client)
        return client


class SimConnection(SimTransport):
    """Simulated TCP connection from a Kafka client to a gateway.

    The client calls `ask`, `send` and `close`. The gateway uses the `asyncio.Transport` methods.
    """

    def __init__(self, connection: ClientConnection, process: ProcessTasks, client_id: str) -> None:
        self._client_id = client_id
        self._pending: deque[tuple[int, type[Request], int, asyncio.Future[Any]]] = deque()
        self._count = 0
        self.connection: ClientConnection
        super().__init__(connection, process)

    def ask(self, request: Request, version: int | None = None) -> asyncio.Future[Any]:
        """Send a request, by default in its newest version, and return a future.

        The future yields the response (None for acks=0) or raises ConnectionResetError.
        """
        version = wire.newest_version(request) if version is None else version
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

    def _on_closed(self) -> None:
        for *_, response in self._pending:
            if not response.done():
                response.set_exception(ConnectionResetError())
