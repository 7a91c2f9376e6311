"""A UDP proxy that puts one client at a distance from a local cluster, without root."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial

from corfu.types import Address

_HOST = "127.0.0.1"
_BUFFER_BYTES = 4 << 20
_Peer = tuple[str, int]


class DelayProxy:
    """Forwards datagrams between the servers and one client, which connects with `address_map`.

    The servers all see the client at one address, because a chain's tail answers a write that was
    sent to its head.
    """

    def __init__(self, servers: Iterable[Address], round_trip_s: float) -> None:
        """Start forwarding in the running event loop."""
        self._loop = asyncio.get_running_loop()
        self._delay_s = round_trip_s / 2
        self._cleanup = ExitStack()
        self._client: _Peer | None = None
        self._upstream = self._listen(self._from_server)
        peers = [(each.host, each.port) for each in servers]
        self._fronts = {peer: self._listen(partial(self._from_client, peer)) for peer in peers}
        self.address_map = {
            f"{host}:{port}": f"{_HOST}:{front.getsockname()[1]}"
            for (host, port), front in self._fronts.items()
        }

    def close(self) -> None:
        """Close the sockets, and drop the datagrams in flight."""
        self._cleanup.close()

    def _listen(self, handle: Callable[[bytes, _Peer], None]) -> socket.socket:
        sock = self._cleanup.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        sock.bind((_HOST, 0))

        def receive() -> None:
            with suppress(BlockingIOError):
                while True:
                    handle(*sock.recvfrom(1 << 16, socket.MSG_DONTWAIT))

        self._loop.add_reader(sock.fileno(), receive)
        self._cleanup.callback(self._loop.remove_reader, sock.fileno())
        return sock

    def _from_client(self, server: _Peer, data: bytes, client: _Peer) -> None:
        self._client = client
        self._loop.call_later(self._delay_s, _send, self._upstream, data, server)

    def _from_server(self, data: bytes, server: _Peer) -> None:
        if self._client is not None and server in self._fronts:
            self._loop.call_later(self._delay_s, _send, self._fronts[server], data, self._client)


def _send(sock: socket.socket, data: bytes, to: _Peer) -> None:
    # A datagram that does not fit in the send buffer is lost, as on a network.
    with suppress(BlockingIOError):
        if sock.fileno() >= 0:
            sock.sendto(data, to)
