"""Simulated machines that run real Pulsar gateways, and byte-level connections to them."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable
from typing import Any, NamedTuple

from corfu.client.services import reporting
from corfu.gateway.core.tasks import retry_until_available
from corfu.gateway.pulsar.connection import PulsarConnections
from corfu.gateway.pulsar.dispatch import CommandDispatcher
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.wire import (
    PROTOCOL_VERSION,
    Buffer,
    Command,
    Proto,
    decode_frame,
    encode_command,
)
from corfu.gateway.pulsar.service import PulsarService, PulsarTopicSettings
from corfu.gateway.pulsar.topics.ownership import GatewayUrls
from corfu.tools.lab.sim.machine.loop import ProcessTasks
from corfu.tools.lab.sim.world import World

from .machines import GatewayMachine, SimTransport


class Frame(NamedTuple):
    """A command from a gateway, and the body of a Message."""

    type: Command
    fields: Proto
    body: bytes = b""


class PulsarHost(GatewayMachine):
    """Simulated machine that runs at most one Pulsar gateway."""

    def __init__(self, world: World, name: str, defaults: PulsarTopicSettings) -> None:
        super().__init__(world, name)
        self.url = f"pulsar://{name}:6650"
        self.service: PulsarService | None = None
        self.defaults = defaults
        self._connections: PulsarConnections | None = None

    @property
    def serves(self) -> bool:
        """See `GatewayMachine`."""
        return self.service is not None

    @property
    def is_appending(self) -> bool:
        """See `GatewayMachine`."""
        return self.service is None or not self.service.log.internals.backend.appender.is_idle

    async def connect(self) -> PulsarTransport:
        """Open a connection and log in. Raises ConnectionError."""
        if self.group is None or self._connections is None or self.is_port_blocked:
            raise ConnectionRefusedError(self.name)
        client = PulsarTransport(self.group.run(self._connections.connect), self.group)
        self.add_connection(client)
        client.command(Command.CONNECT, client_version="sim", protocol_version=PROTOCOL_VERSION)
        try:
            await client.receive()
        except asyncio.CancelledError:
            client.close()
            raise
        return client

    async def _run(self) -> None:
        world = self.world
        log, _ = world.open_client(ordered=False)
        self.address = world.client_addresses[-1]
        await log.open()
        member = int.from_bytes(world.entropy(8)) | 1

        async def open_service() -> PulsarService:
            # Only an offset whose value no client has seen can be lost in these runs.
            return await PulsarService.open(
                log, GatewayUrls(self.url), member, self.defaults, "skip"
            )

        self.service = await retry_until_available(log, open_service)
        self._connections = PulsarConnections(CommandDispatcher(self.service))
        self.service.reachability.probe_listener = world.probe_tcp
        async with reporting(log, self._connections.report, self.service.reachability.on_reply):
            await self.service.run()

    def _begin_stop(self) -> None:
        assert self.service is not None
        self.service.stop()

    def _forget_process(self) -> None:
        self.service = self._connections = None


class PulsarTransport(SimTransport):
    """Simulated TCP connection from a Pulsar client to a gateway.

    The client calls `command`, `request`, `receive` and `close`. The gateway uses the
    `asyncio.Transport` methods.
    """

    def __init__(self, connection: asyncio.BufferedProtocol, process: ProcessTasks) -> None:
        self._frames: asyncio.Queue[Frame | None] = asyncio.Queue()
        self._received = b""
        self._request_ids = itertools.count(1)
        super().__init__(connection, process)

    def command(self, type_: Command, body: bytes = b"", /, **fields: Any) -> None:
        """Send a command, with the body of a Send."""
        head = encode_command(type_, len(body), **fields)
        self.send(head + body)

    def begin(self, type_: Command, /, **fields: Any) -> int:
        """Send a command with a new request id, and return the id."""
        request_id = next(self._request_ids)
        self.command(type_, request_id=request_id, **fields)
        return request_id

    async def request(self, type_: Command, /, **fields: Any) -> Proto:
        """Send a command, and return its `response`."""
        return await self.response(self.begin(type_, **fields))

    async def response(self, request_id: int) -> Proto:
        """Return the response to a request, and drop the frames before it.

        Raises:
            PulsarError: The response is an error.
            ConnectionResetError: The connection has closed.
        """
        while getattr(fields := (await self.receive()).fields, "request_id", 0) != request_id:
            pass
        if hasattr(fields, "error") and fields.HasField("error"):
            raise PulsarError(ServerError(fields.error), fields.message)
        return fields

    async def receive(self) -> Frame:
        """Return the next frame other than a Ping. Raises ConnectionResetError at the end."""
        while (frame := await self._frames.get()) is not None:
            if frame.type is not Command.PING:
                return frame
            self.command(Command.PONG)
        self._frames.put_nowait(None)
        raise ConnectionResetError

    def write(self, data: Buffer) -> None:  # type: ignore[override]
        """Deliver bytes to the client."""
        rest = memoryview(self._received + data)
        while len(rest) >= 4 and (end := 4 + int.from_bytes(rest[:4])) <= len(rest):
            type_, fields, body = decode_frame(rest[4:end])
            if not self.is_closing():
                self._frames.put_nowait(Frame(type_, fields, bytes(body)))
            rest = rest[end:]
        self._received = bytes(rest)

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Deliver several buffers to the client."""
        self.write(b"".join(list_of_data))

    def get_write_buffer_size(self) -> int:
        """Return 0: a simulated client reads at once."""
        return 0

    def _on_closed(self) -> None:
        self._frames.put_nowait(None)
