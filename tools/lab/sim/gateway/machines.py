"""Simulated machines that run a gateway of any protocol, and TCP connections to them."""

from __future__ import annotations

import abc
import asyncio
from collections.abc import Callable

from corfu.errors import UnavailableError
from corfu.tools.lab.sim.machine.loop import ProcessTasks
from corfu.tools.lab.sim.world import World
from corfu.types import Address

DELAY_S = 0.0001
"""One-way delay from a client to its gateway."""

_CONNECT_TIMEOUT_S = 1.5


class SimTransport(asyncio.Transport):
    """Simulated TCP connection to a gateway. A subclass implements `write`, for its protocol."""

    def __init__(self, connection: asyncio.BufferedProtocol, process: ProcessTasks) -> None:
        super().__init__({"peername": ("10.0.9.1", 0)})
        self.connection = connection
        self._process = process
        self._loop = asyncio.get_running_loop()
        self._sent = bytearray()
        self._reading = True
        self._closed = False
        process.run(connection.connection_made, self)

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
            self._on_closed()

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

    def _on_closed(self) -> None:
        """Fail the client's pending requests."""

    def _at_gateway(self, call: Callable[[], None]) -> None:
        self._loop.call_later(DELAY_S, call, context=self._process.context.copy())

    def _deliver(self) -> None:
        while self._sent and self._reading:
            buffer = memoryview(self.connection.get_buffer(-1))
            count = min(len(buffer), len(self._sent))
            buffer[:count] = self._sent[:count]
            del self._sent[:count]
            self.connection.buffer_updated(count)

    def _end(self) -> None:
        self._deliver()
        self._sent.clear()
        self.connection.connection_lost(None)


class GatewayMachine(abc.ABC):
    """Simulated machine that runs at most one gateway process."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.group: ProcessTasks | None = None
        self.address: Address | None = None
        """Address of the gateway's log client in the simulated network."""
        self.connections: dict[SimTransport, None] = {}
        self.is_port_blocked = False
        """Whether a firewall drops new connections to the gateway."""
        self._starts = 0
        world.tcp_hosts[name] = self._accept_probe

    @property
    @abc.abstractmethod
    def serves(self) -> bool:
        """Whether the gateway accepts connections."""

    @property
    @abc.abstractmethod
    def is_appending(self) -> bool:
        """Whether the gateway has an append in flight, or does not run. Faults wait for this."""

    @abc.abstractmethod
    async def _run(self) -> None:
        """Run the gateway until it has stopped."""

    @abc.abstractmethod
    def _begin_stop(self) -> None:
        """Handle SIGTERM, in the gateway's process."""

    @abc.abstractmethod
    def _forget_process(self) -> None:
        """Drop the state of a process that has ended."""

    async def _accept_probe(self) -> str:
        if self.is_port_blocked:
            await asyncio.sleep(_CONNECT_TIMEOUT_S)
            return "no reply"
        return "" if self.serves else "Connection refused"

    def add_connection(self, client: SimTransport) -> None:
        """Register a connection, which closes when the process ends."""
        self.connections = {
            each: None for each in (*self.connections, client) if not each.is_closing()
        }

    def start(self) -> None:
        """Start the process, unless it is already running."""
        if self.group is None:
            self._starts += 1
            self.world.note(self.name, "starts")
            self.group = self.world.loop.group(f"{self.name}#{self._starts}")
            task = self.group.run(self.world.loop.create_task, self._run())
            self.group.run(task.add_done_callback, self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Fail the run if the gateway failed, unless the cluster was unavailable at startup."""
        error = None if task.cancelled() else task.exception()
        self.world.note(self.name, f"ends: {error!r}")
        if error is not None and (self.serves or not isinstance(error, UnavailableError)):
            self.world.fail(error)
        self.world.loop.call_soon(self.kill, context=self.world.network.context)

    def stop(self) -> None:
        """Stop the process gracefully, as with SIGTERM."""
        if self.group is not None and self.serves:
            self.world.note(self.name, "stops")
            self.group.run(self.world.loop.call_soon, self._begin_stop)
        else:
            self.kill()

    def kill(self) -> None:
        """Kill the process, as with SIGKILL."""
        if self.group is not None:
            self.world.note(self.name, "killed")
            self.resume()
            self.group.kill()
            self.group = None
            self._forget_process()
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
