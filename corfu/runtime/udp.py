"""`bind_udp`, and the Python fallback of the UDP socket, for asyncio's loop and uvloop.

This is the only module that imports asyncio_dgram. It supplies its own socket (bound, never
connected, with large buffers) and reads datagrams as soon as they arrive. Datagram errors are
counted instead of raised, because the link retransmits what matters.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from types import ModuleType

import asyncio_dgram
from asyncio_dgram.aio import DatagramServer

from corfu.runtime.backlog import Backlog
from corfu.runtime.direct_udp import DirectDatagrams
from corfu.runtime.event_loop import background_task
from corfu.runtime.segmentation import (
    GSO_FAILURE_ERRNOS,
    GsoBatch,
    gso_batches,
    gso_control_message,
    supports_gso,
)
from corfu.runtime.sockets import (
    UdpCounters,
    bound_socket,
    drops,
    is_destination,
    is_readable,
    probe_closed_port,
    recv_buffer_bytes,
    send_probes,
    unfragmented_bytes_max,
)
from corfu.types import Address

DATAGRAM_BYTES_MAX = 65507
"""Largest UDP payload over IPv4."""

_READ_BYTES = 65536
_KEPT_BYTES = 16 << 20
_YIELD_EVERY = 64
_ORIGINS_MAX = 65536

_BLOCKED_RETRY_S = 0.001
"""Delay until a blocked send is repeated. Only the transport may watch the socket."""


class UdpDatagrams:
    """`Datagrams` over asyncio-dgram. Use it only on the event loop that called `bind_udp`.

    Received datagrams pass through asyncio-dgram's transport and protocol, but bypass its
    coroutines, which would double the cost of each system call (measured with uvloop: 6.6 against
    13 us). That requires the library's private attributes. Datagrams are sent directly to the
    socket, because the transport cannot pass a segment size.
    """

    def __init__(
        self,
        stream: DatagramServer,
        sock: socket.socket,
        address: Address,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._loop = loop
        self.counters = UdpCounters()
        self._stream = stream
        inner = vars(stream)
        self._receive_queue: asyncio.Queue[tuple[bytes | None, tuple[str, int]]] = inner["_recvq"]
        inner["_excq"].put_nowait = self._count_receive_error
        self._address = address
        self._family = sock.family
        self.sock = sock
        self._receive: Callable[[bytes, Address], None] | None = None
        self._reader: asyncio.Task[None] | None = None
        self._closed = False
        self._segments = supports_gso(sock)
        self._suspended: set[Address] = set()
        self._backlog = Backlog()
        self._retry: asyncio.TimerHandle | None = None
        """The timer of the blocked send, behind which new datagrams are queued."""

    @property
    def address(self) -> Address:
        """The address the socket is bound to."""
        return self._address

    @property
    def segments(self) -> bool:
        """True if segmentation offload can send several datagrams in one system call."""
        return self._segments

    @property
    def recv_buffer_bytes(self) -> int:
        """The size of the receive buffer. Linux reports twice the size that it granted."""
        return recv_buffer_bytes(self.sock)

    def drops(self) -> int:
        """Return the number of datagrams that the kernel dropped: buffer full, or filtered."""
        return drops(self.sock)

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> None:
        """Send each datagram, best effort: errors are counted, never raised."""
        if self._closed:
            return
        if len(datagrams) > 1 and self._segments:
            for batch in gso_batches(datagrams, self._suspended):
                self._send(batch)
        else:
            for data, to in datagrams:
                self._send(GsoBatch(data, to, 0, 1))

    def set_segmentation(self, to: Address, is_enabled: bool) -> None:
        """See `Datagrams`."""
        if is_enabled:
            self._suspended.discard(to)
        else:
            self._suspended.add(to)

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
        return is_readable(self.sock)

    def _send(self, batch: GsoBatch) -> None:
        counters = self.counters
        if not is_destination(batch.to, self._family):
            counters.no_address += batch.datagrams
        elif len(batch.data) > DATAGRAM_BYTES_MAX:
            counters.oversize += 1
        elif self._retry is None:
            self._send_now(batch)
        elif not self._backlog.put(batch):
            counters.blocked += batch.datagrams

    def _send_now(self, batch: GsoBatch) -> None:
        """Send a batch in one system call, or one by one if the kernel cannot segment it."""
        counters = self.counters
        target = batch.to.host, batch.to.port
        try:
            if batch.segment:
                self.sock.sendmsg([batch.data], [gso_control_message(batch.segment)], 0, target)
            else:
                self.sock.sendto(batch.data, target)
        except BlockingIOError:
            self._retry = self._loop.call_later(_BLOCKED_RETRY_S, self._send_backlog, batch)
        except OSError as error:
            if batch.segment and error.errno in GSO_FAILURE_ERRNOS:
                for data in batch.payloads:
                    self._send(GsoBatch(data, batch.to, 0, 1))
            else:
                counters.errors_out += batch.datagrams
        else:
            counters.sent += batch.datagrams
            counters.calls += 1

    def _send_backlog(self, blocked: GsoBatch) -> None:
        self._retry = None
        self._send_now(blocked)
        while self._retry is None and (batch := self._backlog.take()) is not None:
            self._send_now(batch)

    def _count_receive_error(self, _error: Exception) -> None:
        self.counters.errors_in += 1

    def listen(self, receive: Callable[[bytes, Address], None]) -> None:
        """Start passing every received datagram to `receive`."""
        assert self._reader is None
        self._receive = receive
        ended: asyncio.Future[None] = self._loop.create_future()
        self._bypass_queue(ended)
        self._reader = background_task(self._loop, self._read(ended))
        self._reader.add_done_callback(_report_reader_failure)

    def close(self) -> None:
        """Stop receiving and free the address. May be called twice."""
        self._receive = None
        if not self._closed:
            self._closed = True
            if self._retry is not None:
                self._retry.cancel()
            # The reader task exits when the transport reports that it is closed.
            self._stream.close()

    async def wait_closed(self) -> None:
        """Wait until the socket is closed, after `close`."""
        if self._reader is not None:
            await asyncio.wait({self._reader})
        # Both loops close the descriptor in the turn after `close`, or the one after that.
        for _ in range(3):
            await asyncio.sleep(0)

    def _bypass_queue(self, ended: asyncio.Future[None]) -> None:
        """Make the transport deliver datagrams directly instead of through the receive queue.

        The queue is unbounded, and passing through it, a future and a task would delay each
        datagram by one turn of the event loop. `ended` is set once the socket is closing.
        """
        origins: dict[tuple[str, int], Address] = {}

        def on_datagram(item: tuple[bytes | None, tuple[str, int]]) -> None:
            data, sender = item
            receive = self._receive
            if data is None or receive is None:
                if not ended.done():
                    ended.set_result(None)
                return
            self.counters.received += 1
            origin = origins.get(sender)
            if origin is None:
                if len(origins) >= _ORIGINS_MAX:
                    origins.clear()
                origin = origins[sender] = Address(*sender[:2])
            receive(data, origin)

        self._receive_queue.put_nowait = on_datagram  # type: ignore[method-assign]

    async def _read(self, ended: asyncio.Future[None]) -> None:
        """Deliver the datagrams that were queued before `listen`, and then wait for the end."""
        counters = self.counters
        received = 0
        while (receive := self._receive) is not None:
            if self._receive_queue.empty():
                # A queue cannot cancel its wait if the task is destroyed after its loop has closed.
                await ended
                return
            try:
                data, sender = await self._stream.recv()
            except asyncio_dgram.TransportClosed:
                return
            counters.received += 1
            assert isinstance(sender, tuple)
            receive(data, Address(*sender[:2]))
            received += 1
            if received % _YIELD_EVERY == 0:
                # `recv` never yields while datagrams are queued, which would starve timers and
                # commits.
                await asyncio.sleep(0)


BoundDatagrams = UdpDatagrams | DirectDatagrams
"""A bound socket, with or without the fast path."""


def _report_reader_failure(reader: asyncio.Task[None]) -> None:
    """Pass the reader task's exception to the loop's handler, because nothing awaits the task."""
    if not reader.cancelled() and (failure := reader.exception()) is not None:
        reader.get_loop().call_exception_handler(
            {"message": "the UDP reader ended", "exception": failure, "task": reader}
        )


async def bind_udp(
    host: str,
    port: int,
    *,
    warn: Callable[[str], None] | None = None,
    native: ModuleType | None = None,
) -> BoundDatagrams:
    """Bind a UDP socket.

    Args:
        host: A numeric address, or a name that the system resolves.
        port: The UDP port, or 0 for any free port.
        warn: Called with a message if the kernel granted less than half the requested buffer size.
        native: The Rust module, which then makes the system calls. If None, asyncio-dgram is used.

    Raises:
        OSError: The address cannot be bound. The message gives the address and the reason.
    """
    _keep_freed_memory()
    sock, address = await bound_socket(host, port, warn=warn)
    loop = asyncio.get_running_loop()
    try:
        if native is not None:
            return DirectDatagrams(sock, address, loop, native)
        stream = await asyncio_dgram.from_socket(sock)
    except BaseException:
        sock.close()
        raise
    assert isinstance(stream, DatagramServer)
    stream.__class__ = _QuietDatagramServer
    _limit_reads(stream)
    return UdpDatagrams(stream, sock, address, loop)


class _QuietDatagramServer(DatagramServer):
    """A stream whose finalizer prints no traceback if the program has closed the event loop."""

    def __del__(self) -> None:
        # The transport's own finalizer then closes the socket.
        with suppress(RuntimeError):
            self.close()


@cache
def _keep_freed_memory() -> None:
    """Make the C library keep several MB of freed memory for reuse.

    By default it returns free memory above 128 KB, which is less than two entries, to the kernel. A
    scan then acquired and released its memory 300 times per second, and used 10% more CPU time.
    Freeing one large block raises glibc's threshold to twice the block's size, and has no effect
    with other C libraries. The block is never touched, so it occupies no memory. This runs only
    once, because a later block would come from the heap, and be filled with zeros.
    """
    bytes(_KEPT_BYTES // 2)


def _limit_reads(stream: DatagramServer) -> None:
    """Make asyncio's transport read into 64 KiB instead of 256 KiB, which is three times faster.

    This uses a private attribute of asyncio-dgram. If that is missing, only speed is lost. uvloop's
    transport has no such setting.
    """
    transport = getattr(stream, "_transport", None)
    if hasattr(transport, "max_size"):
        setattr(transport, "max_size", _READ_BYTES)  # noqa: B010 - missing from the type stubs
