"""The fast path's UDP socket, which batches system calls in Rust, on either event loop.

A socket cannot have both a transport and an `add_reader` callback, so all traffic passes through
this class. The Rust endpoint receives datagrams without creating a Python object for each.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING

from corfu.messages import Entries
from corfu.runtime.data_path import DataPath
from corfu.runtime.segmentation import supports_gso
from corfu.runtime.sockets import (
    UdpCounters,
    drops,
    is_readable,
    probe_closed_port,
    recv_buffer_bytes,
    send_probes,
    unfragmented_bytes_max,
)
from corfu.types import Address

if TYPE_CHECKING:
    from corfu.fastpath._native import (
        CallerPath,
        Client,
        DiskThread,
        Endpoint,
        Fallback,
        FastPathHandler,
        ReplyPoller,
    )


class DirectDatagrams:
    """`Datagrams` over the Rust socket. Use it only on the event loop that called `bind_udp`."""

    def __init__(
        self,
        sock: socket.socket,
        address: Address,
        loop: asyncio.AbstractEventLoop,
        native: ModuleType,
    ) -> None:
        self.sock = sock
        self._address = address
        self._loop = loop
        self._socket = native.Socket(sock.fileno(), supports_gso(sock), ":" in address.host)
        self._endpoint = _empty_endpoint(native)
        self._native = native
        self._disk_thread: DiskThread | None = None
        self._read: Callable[[], None] = _no_op
        self._data_path: DataPath | None = None
        self.poller: ReplyPoller = native.ReplyPoller(loop.call_soon)
        """Polls for the replies to a client's request."""
        self.on_close: Callable[[], None] = _no_op
        """Called before the socket is closed."""

    @property
    def address(self) -> Address:
        """The address the socket is bound to."""
        return self._address

    @property
    def segments(self) -> bool:
        """True if segmentation offload can send several datagrams in one system call."""
        return bool(self._socket.segments)

    @property
    def recv_buffer_bytes(self) -> int:
        """The size of the receive buffer. Linux reports twice the size that it granted."""
        return recv_buffer_bytes(self.sock)

    @property
    def counters(self) -> UdpCounters:
        """The socket's counters since it was bound."""
        return UdpCounters(*self._socket.counts())

    def drops(self) -> int:
        """Return the number of datagrams that the kernel dropped: buffer full, or filtered."""
        return drops(self.sock)

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> None:
        """Send the endpoint's queued datagrams, then these. Errors are counted, never raised."""
        self._socket.send(self._endpoint, list(datagrams))

    def set_segmentation(self, to: Address, is_enabled: bool) -> None:
        """See `Datagrams`."""
        self._socket.set_segmentation(to, is_enabled)

    def send_probes(self, to: Address, segments: list[bytes], single: bytes) -> None:
        """See `Datagrams`."""
        send_probes(self.sock, to, segments, single)

    async def is_port_closed(self, to: Address) -> bool:
        """See `Datagrams`."""
        return await probe_closed_port(to)

    def unfragmented_bytes_max(self, to: Address) -> int:
        """See `Datagrams`."""
        return unfragmented_bytes_max(self.address, to)

    def has_input(self) -> bool:
        """See `Datagrams`."""
        data_path = self._data_path
        return is_readable(self.sock) or (data_path is not None and data_path.has_events())

    def flush_callback(self) -> Callable[[], None]:
        """Return a callable that sends the endpoint's queued datagrams without running Python."""
        return partial(self._socket.send, self._endpoint, [])

    def attach_endpoint(
        self,
        endpoint: Endpoint,
        fallback: Fallback,
        on_processed: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """Start passing received datagrams to a fast-path endpoint.

        Args:
            endpoint: Handles the common messages.
            fallback: Handles the others, and returns whether to continue; see `Endpoint.process`.
            on_processed: Called if Python has more to do than send the replies.
            failed: Called with any exception that these raise.
        """
        self._endpoint = endpoint
        endpoint.clock = self._loop.time
        self._read = self._native.ReadCallback(
            self._socket, endpoint, self._loop.time, fallback, on_processed, failed
        )
        self._loop.add_reader(self.sock, self._read)

    def detach_endpoint(self) -> Endpoint:
        """Replace the endpoint of a closed socket with one that has no buffers, and return that."""
        self._endpoint = _empty_endpoint(self._native)
        return self._endpoint

    def watch_commits(
        self,
        handler: FastPathHandler,
        thread: DiskThread,
        on_processed: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """Send a handler's replies once their commits are durable. Call after `attach_endpoint`.

        Args:
            handler: The fast-path handler, which submits its commits to `thread`.
            thread: Executes the commits.
            on_processed: Called after each commit.
            failed: Called with any exception.
        """
        self._disk_thread = thread
        durable = self._native.CommitCallback(
            thread, handler, self._socket, self._endpoint, self._loop.time, on_processed, failed
        )
        self._loop.add_reader(thread.fileno(), durable)

    def start_data_path(
        self,
        on_pause: Callable[[], None],
        on_processed: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> DataPath:
        """Start a server's data-path thread. Call after `attach_endpoint` and `watch_commits`."""
        thread = self._native.DataPathThread(
            self._socket, self._endpoint, self._disk_thread, on_pause
        )
        self._data_path = DataPath(
            thread,
            self._native.ConcurrentSection(),
            self.sock,
            self._loop,
            read=self._read,
            on_processed=on_processed,
            failed=failed,
        )
        return self._data_path

    def new_caller_path(self, client: Client) -> CallerPath:
        """Return the data path of a blocking log. Close it from `on_close`."""
        path: CallerPath = self._native.CallerPath(self._socket, self._endpoint, client)
        return path

    def stop_reading(self) -> None:
        """Leave the socket to another thread."""
        self._loop.remove_reader(self.sock)

    def resume_reading(self) -> None:
        """Read the socket again, and handle what the other thread has declined."""
        if self.sock.fileno() >= 0:
            self._loop.add_reader(self.sock, self._read)
            self._read()

    def listen(self, receive: Callable[[bytes, Address], None]) -> None:
        """Start passing every received buffer to `receive`."""

        def fallback(datagram: bytes | Entries, sender: Address, _now: float) -> bool:
            # An endpoint without a cluster id decodes nothing.
            assert isinstance(datagram, bytes)
            receive(datagram, sender)
            return self.sock.fileno() >= 0

        self.attach_endpoint(self._endpoint, fallback, _no_op, self._failed)

    def close(self) -> None:
        """Stop receiving and free the address. May be called twice."""
        if self.sock.fileno() >= 0:
            self.on_close()
            if self._data_path is not None:
                self._data_path.close()
            self._loop.remove_reader(self.sock)
            self._read = _no_op
            self._socket.close()
            self.sock.close()
            if self._disk_thread is not None:
                self._loop.remove_reader(self._disk_thread.fileno())

    async def wait_closed(self) -> None:
        """Return immediately, because `close` is synchronous."""

    def _failed(self, error: Exception) -> None:
        self.close()
        raise error


def _empty_endpoint(native: ModuleType) -> Endpoint:
    endpoint: Endpoint = native.Endpoint(
        None, datagram_bytes_max=1200, reassembly_bytes_max=0, reassembly_s_max=0.0
    )
    return endpoint


def _no_op() -> None:
    """Default of the hooks that have no work."""
