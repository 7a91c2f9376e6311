"""The UDP socket where the compiled path is: system calls for many datagrams, on either loop.

A transport and `add_reader` on one socket exclude each other, so all that leaves and arrives
passes here. An endpoint takes what has arrived without a Python object for each datagram.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING

from corfu.messages import Entries
from corfu.runtime.segmentation import supports_gso
from corfu.runtime.sockets import (
    UdpCounters,
    drops,
    is_readable,
    probe_closed_port,
    recv_buffer_bytes,
)
from corfu.types import Address

if TYPE_CHECKING:
    from corfu.fastpath._native import DiskThread, Endpoint, Fallback, FastPathHandler


class DirectDatagrams:
    """A bound UDP socket. Made by `bind_udp`; used on the event loop it was made on."""

    def __init__(
        self,
        sock: socket.socket,
        address: Address,
        loop: asyncio.AbstractEventLoop,
        native: ModuleType,
    ) -> None:
        """Use `bind_udp`."""
        self.sock = sock
        self._address = address
        self._loop = loop
        self._socket = native.Socket(sock.fileno(), supports_gso(sock), ":" in address.host)
        self._endpoint: Endpoint = native.Endpoint(
            None, datagram_bytes_max=1200, reassembly_bytes_max=0, reassembly_s_max=0.0
        )
        self._native = native
        self._disk_thread: DiskThread | None = None

    @property
    def address(self) -> Address:
        """The address the socket is bound to."""
        return self._address

    @property
    def segments(self) -> bool:
        """Whether many datagrams leave in one system call."""
        return bool(self._socket.segments)

    @property
    def recv_buffer_bytes(self) -> int:
        """What the kernel gave as receive buffer; Linux says twice what was asked for."""
        return recv_buffer_bytes(self.sock)

    @property
    def counters(self) -> UdpCounters:
        """What happened to datagrams so far."""
        return UdpCounters(*self._socket.counts())

    def drops(self) -> int:
        """Return how many datagrams the kernel has dropped so far: no room, or filtered."""
        return drops(self.sock)

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> None:
        """Send what the endpoint has to send, then these; errors are counted, never raised."""
        self._socket.send(self._endpoint, list(datagrams))

    async def is_port_closed(self, to: Address) -> bool:
        """See `Datagrams`."""
        return await probe_closed_port(to)

    def has_input(self) -> bool:
        """See `Datagrams`."""
        return is_readable(self.sock)

    def flush_callback(self) -> Callable[[], None]:
        """Return what sends all that the endpoint fed has to send, in one step without Python."""
        return partial(self._socket.send, self._endpoint, [])

    def attach_endpoint(
        self,
        endpoint: Endpoint,
        fallback: Fallback,
        on_processed: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """Hand what arrives to an endpoint, from now on.

        Args:
            endpoint: Does what is plain.
            fallback: Takes the rest and returns whether to go on; see `Endpoint.process`.
            on_processed: Called if there is more to do than to let answers leave.
            failed: Called with what any of these raised.
        """
        self._endpoint = endpoint
        endpoint.clock = self._loop.time
        readable = self._native.ReadCallback(
            self._socket, endpoint, self._loop.time, fallback, on_processed, failed
        )
        self._loop.add_reader(self.sock, readable)

    def watch_commits(
        self,
        handler: FastPathHandler,
        thread: DiskThread,
        on_processed: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """Let the answers of a role leave when their commits are durable; after `attach_endpoint`.

        Args:
            handler: Gives its commits to the thread.
            thread: Carries them out.
            on_processed: Called after each.
            failed: Called with what went wrong.
        """
        self._disk_thread = thread
        durable = self._native.CommitCallback(
            thread, handler, self._socket, self._endpoint, self._loop.time, on_processed, failed
        )
        self._loop.add_reader(thread.fileno(), durable)

    def listen(self, receive: Callable[[bytes, Address], None]) -> None:
        """Hand every received buffer to `receive`, from now on."""

        def fallback(datagram: bytes | Entries, sender: Address, _now: float) -> bool:
            # An endpoint that knows no cluster decodes nothing.
            assert isinstance(datagram, bytes)
            receive(datagram, sender)
            return self.sock.fileno() >= 0

        self.attach_endpoint(self._endpoint, fallback, _no_op, self._failed)

    def close(self) -> None:
        """Stop receiving and free the address. May be called twice."""
        if self.sock.fileno() >= 0:
            self._loop.remove_reader(self.sock)
            self._socket.close()
            self.sock.close()
            if self._disk_thread is not None:
                self._loop.remove_reader(self._disk_thread.fileno())

    async def wait_closed(self) -> None:
        """Wait until the socket is closed, after `close`: it is at once."""

    def _failed(self, error: Exception) -> None:
        self.close()
        raise error


def _no_op() -> None:
    """All is done already."""
