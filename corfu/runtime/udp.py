"""The UDP socket: `Datagrams` through asyncio-dgram, on asyncio's own loop or uvloop.

The only importer of asyncio_dgram. What it does not do by itself is done here: the socket is ours
(bound, never connected, with large buffers), one task reads everything at once, and nothing that
happens to a datagram is an error: it is counted, and the link repeats what matters.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import select
import socket
import struct
import threading
from asyncio.trsock import TransportSocket
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, NamedTuple, Protocol

import asyncio_dgram
from asyncio_dgram.aio import DatagramServer
from msgspec import Struct

from corfu.messages import Entries
from corfu.runtime.event_loop import background_task
from corfu.types import Address

if TYPE_CHECKING:
    from corfu.fastpath._native import DiskThread, Endpoint, Fallback, FastPathHandler

# Datagrams that may leave in one system call: runs of equal length to one address.
#
# Linux cuts one buffer into datagrams of a length that is told with it (UDP_SEGMENT), and joins
# what arrives (UDP_GRO). Frames tell their own length, so what was joined is read as it is. Never
# is a length told to the socket itself: what waits there would be cut by it, too.

UDP_SEGMENT = 103
UDP_GRO = 104
"""From linux/udp.h; the socket module does not name them before Python 3.12 or so."""

RUN_DATAGRAMS_MAX = 64
"""What every kernel with UDP_SEGMENT takes (UDP_MAX_SEGMENTS before Linux 6.9)."""

RUN_BYTES_MAX = 65_000

CANNOT_CUT = frozenset({errno.EINVAL, errno.EIO, errno.EMSGSIZE})
"""What the system says where it does not cut: mostly, a path is narrower than the datagrams."""

_ALONE = 10_000
_ALONE_MAX = 1024
_LENGTH = struct.Struct("=H")


class Run(NamedTuple):
    """One send: `data` is cut every `segment` bytes; 0: it is one datagram. so many datagrams."""

    data: bytes
    to: Address
    segment: int
    datagrams: int

    @property
    def pieces(self) -> list[bytes]:
        """The datagrams."""
        step = self.segment or max(1, len(self.data))
        return [self.data[at : at + step] for at in range(0, len(self.data), step)] or [b""]


class Options(Protocol):
    """A socket of which options are set and read."""

    def setsockopt(self, level: int, option: int, value: int, /) -> None:
        """Set an option; raises OSError if there is none of that kind."""
        ...

    def getsockopt(self, level: int, option: int, /) -> int:
        """Return an option; raises OSError if there is none of that kind."""
        ...


class Alone:
    """Addresses to which each datagram leaves alone for a while, for the system has not cut a run.

    A path may become wider again, and others are as wide as they were.
    """

    __slots__ = ("_left",)

    def __init__(self) -> None:
        self._left: dict[Address, int] = {}

    def put(self, to: Address) -> None:
        """Send the next datagrams to this address alone."""
        if len(self._left) >= _ALONE_MAX:
            self._left.clear()
        self._left[to] = _ALONE

    def takes(self, to: Address, datagrams: int) -> bool:
        """Tell whether these datagrams are to leave alone."""
        left = self._left.get(to)
        if left is None:
            return False
        if left > datagrams:
            self._left[to] = left - datagrams
        else:
            del self._left[to]
        return True


def runs(datagrams: Sequence[tuple[bytes, Address]]) -> Iterator[Run]:
    """Yield all datagrams in their order, neighbours that may leave together as one run.

    All of a run but the last one have the same length, and the last one is no longer.
    """
    group: list[bytes] = []
    to: Address | None = None
    segment = total = 0
    open_ = False
    for data, target in datagrams:
        size = len(data)
        joins = (
            open_
            and target == to
            and 0 < size <= segment
            and total + size <= RUN_BYTES_MAX
            and len(group) < RUN_DATAGRAMS_MAX
        )
        if not joins:
            if to is not None:
                yield _run(group, to, segment)
            group, to, segment, total = [], target, size, 0
        group.append(data)
        total += size
        # A shorter one ends its run: the kernel cuts at equal distances.
        open_ = size == segment
    if to is not None:
        yield _run(group, to, segment)


def _run(group: list[bytes], to: Address, segment: int) -> Run:
    if len(group) == 1:
        return Run(group[0], to, 0, 1)
    return Run(b"".join(group), to, segment, len(group))


def can_cut(own: Options) -> bool:
    """Tell whether the system cuts what a socket sends.

    Some systems accept the option and ignore it (gVisor), so it is read back.
    """
    try:
        own.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, 1200)
    except OSError:
        return False
    try:
        return own.getsockopt(socket.IPPROTO_UDP, UDP_SEGMENT) == 1200
    except OSError:
        return False
    finally:
        own.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, 0)


def cut_every(segment: int) -> tuple[int, int, bytes]:
    """Return what tells the system, with one buffer, to cut it every `segment` bytes."""
    return socket.IPPROTO_UDP, UDP_SEGMENT, _LENGTH.pack(segment)


def join_received(own: Options) -> bool:
    """Let the system join what this socket receives; tells whether it does."""
    try:
        own.setsockopt(socket.IPPROTO_UDP, UDP_GRO, 1)
    except OSError:
        return False
    return True


# UDP sockets as the system has them: bound, with large buffers, and what is counted of them.

BUFFER_BYTES = 4 << 20
"""Asked of the kernel for each direction. The default holds 92 datagrams of 1,200 bytes."""

_ICMP_WAIT_S = 0.1
"""How long to wait for a host to report a closed port."""

_SO_MEMINFO = 55
_MEMINFO = struct.Struct("9I")
"""What Linux (asm-generic/socket.h, linux/sock_diag.h) tells of a socket's memory; drops are last.
"""


Own = socket.socket | TransportSocket
"""A socket of which options are read."""


class UdpCounters(Struct):
    """What happened to datagrams at the socket. Attributes count since it was bound.

    Attributes:
        sent: Datagrams handed to the kernel.
        calls: System calls that took.
        received: Buffers received; the kernel may have joined several datagrams in one.
        errors_in: Errors the socket reported while receiving (an ICMP refusal, mostly).
        errors_out: Errors it reported while sending; perhaps about an earlier datagram.
        oversize: Not sent: longer than a UDP payload may be.
        no_address: Not sent: to a host that is not numeric, or of the other address family.
        blocked: Not sent: the kernel took no more.
    """

    sent: int = 0
    calls: int = 0
    received: int = 0
    errors_in: int = 0
    errors_out: int = 0
    oversize: int = 0
    no_address: int = 0
    blocked: int = 0


async def bound_socket(
    host: str, port: int, *, warn: Callable[[str], None] | None = None
) -> tuple[socket.socket, Address]:
    """Bind a socket that never blocks; returns it and its address. See `corfu.runtime.udp`."""
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    family, _, _, _, target = found[0]
    own = socket.socket(family, socket.SOCK_DGRAM)
    try:
        own.setblocking(False)
        if family == socket.AF_INET6:
            # Else IPv4 peers would have two spellings.
            own.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            own.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)
        join_received(own)
        try:
            own.bind(target)
        except OSError as error:
            raise OSError(error.errno, _reason(error, Address(host, port))) from error
    except BaseException:
        own.close()
        raise
    # The kernel reports twice what it gives, the half for its own book-keeping.
    if warn is not None and recv_buffer_bytes(own) < BUFFER_BYTES:
        warn(
            f"the receive buffer has {recv_buffer_bytes(own) // 2} bytes where {BUFFER_BYTES} "
            "were asked for: bursts will be lost; raise net.core.rmem_max"
        )
    return own, Address(*own.getsockname()[:2])


def family_of(address: Address) -> socket.AddressFamily:
    """Return the family of the socket that is bound to an address: it reaches no other."""
    return socket.AF_INET6 if ":" in address.host else socket.AF_INET


def source_towards(to: Address) -> str | None:
    """Return the host number from which this machine sends to a numeric address; sends nothing.

    None: there is no way to it.
    """
    with socket.socket(family_of(to), socket.SOCK_DGRAM) as own:
        if own.connect_ex((to.host, to.port)):
            return None
        host: str = own.getsockname()[0]
        return host


def recv_buffer_bytes(own: Own) -> int:
    """Return what the kernel gave as receive buffer; Linux says twice what was asked for."""
    return own.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)


def drops(own: Own) -> int:
    """Return how many datagrams the kernel has dropped so far: no room, or filtered."""
    told = own.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size)
    return int(_MEMINFO.unpack(told)[-1])


def _is_readable(own: socket.socket) -> bool:
    # Not `select`, which fails for descriptors above 1,023.
    poll = select.poll()
    poll.register(own, select.POLLIN)
    return bool(poll.poll(0))


async def _is_port_closed(to: Address) -> bool:
    """Send an empty datagram from a connected socket, to which ICMP errors are reported."""
    try:
        with socket.socket(family_of(to), socket.SOCK_DGRAM) as own:
            own.setblocking(False)
            own.connect((to.host, to.port))
            own.send(b"")
            await asyncio.sleep(_ICMP_WAIT_S)
            return own.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNREFUSED
    except OSError as error:
        # No route, or no descriptor left: that proves nothing about the process.
        return error.errno == errno.ECONNREFUSED


def overflows() -> int | None:
    """Return how many datagrams found a buffer full, at any UDP socket here; None: not told."""
    try:
        lines = Path("/proc/net/snmp").read_text().splitlines()
        names, values = (line.split() for line in lines if line.startswith("Udp:"))
        count = int(values[names.index("RcvbufErrors")])
        if (ipv6 := Path("/proc/net/snmp6")).exists():
            words = ipv6.read_text().split()
            count += int(words[words.index("Udp6RcvbufErrors") + 1])
    except (OSError, ValueError):
        return None
    return count


def _reason(error: OSError, address: Address) -> str:
    if error.errno == errno.EADDRINUSE:
        return f"UDP port {address.port} of {address.host} is in use by another process"
    return f"cannot bind UDP {address}: {error.strerror}"


# The UDP socket where the compiled path is: system calls for many datagrams, on either loop.
#
# A transport and `add_reader` on one socket exclude each other, so all that leaves and arrives
# passes here. An endpoint takes what has arrived without a Python object for each datagram.


class DirectDatagrams:
    """A bound UDP socket. Made by `bind_udp`; used on the event loop it was made on."""

    def __init__(
        self,
        own: socket.socket,
        address: Address,
        loop: asyncio.AbstractEventLoop,
        native: ModuleType,
    ) -> None:
        """Use `bind_udp`."""
        self.own = own
        self._address = address
        self._loop = loop
        self._socket = native.Socket(own.fileno(), can_cut(own), ":" in address.host)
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
        return recv_buffer_bytes(self.own)

    @property
    def counters(self) -> UdpCounters:
        """What happened to datagrams so far."""
        return UdpCounters(*self._socket.counts())

    def drops(self) -> int:
        """Return how many datagrams the kernel has dropped so far: no room, or filtered."""
        return drops(self.own)

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> None:
        """Send what the endpoint has to send, then these; errors are counted, never raised."""
        self._socket.send(self._endpoint, list(datagrams))

    async def is_port_closed(self, to: Address) -> bool:
        """See `Datagrams`."""
        return await _is_port_closed(to)

    def has_input(self) -> bool:
        """See `Datagrams`."""
        return _is_readable(self.own)

    def leaving(self) -> Callable[[], None]:
        """Return what sends all that the endpoint fed has to send, in one step without Python."""
        return partial(self._socket.send, self._endpoint, [])

    def feed(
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
        self._loop.add_reader(self.own, readable)

    def watch_commits(
        self,
        handler: FastPathHandler,
        thread: DiskThread,
        on_processed: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """Let the answers of a role leave when their commits are durable; after `feed`.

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
            return self.own.fileno() >= 0

        self.feed(self._endpoint, fallback, _nothing, self._failed)

    def close(self) -> None:
        """Stop receiving and free the address. May be called twice."""
        if self.own.fileno() >= 0:
            self._loop.remove_reader(self.own)
            self._socket.close()
            self.own.close()
            if self._disk_thread is not None:
                self._loop.remove_reader(self._disk_thread.fileno())

    async def wait_closed(self) -> None:
        """Wait until the socket is closed, after `close`: it is at once."""

    def _failed(self, error: Exception) -> None:
        self.close()
        raise error


def _nothing() -> None:
    """All is done already."""


DATAGRAM_BYTES_MAX = 65507
"""Largest UDP payload over IPv4."""

_READ_BYTES = 65536
_KEPT_BYTES = 16 << 20
_FAIR_EVERY = 64
_TARGETS_MAX = 65536


class UdpDatagrams:
    """A bound UDP socket. Made by `bind_udp`; used on the event loop it was made on.

    What leaves and arrives passes asyncio-dgram's transport and protocol, but not the coroutines
    around them, which cost a datagram as much again as its system call (measured with uvloop: 6.6
    against 13 us). asyncio-dgram shows its parts to nobody, hence the private names. Only what
    leaves in one piece, to be cut by the system, goes to the socket itself: the transport cannot
    tell where to cut.
    """

    def __init__(
        self,
        stream: DatagramServer,
        own: socket.socket,
        address: Address,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """Use `bind_udp`."""
        self._loop = loop
        self.counters = UdpCounters()
        self._stream = stream
        inner = vars(stream)
        self._transport: asyncio.DatagramTransport = inner["_transport"]
        self._arrived: asyncio.Queue[tuple[bytes | None, tuple[str, int]]] = inner["_recvq"]
        self._reported: asyncio.Queue[Exception] = inner["_excq"]
        self._writable: asyncio.Event = inner["_drained"]
        self._address = address
        self._version = 6 if ":" in address.host else 4
        self.own = own
        self._receive: Callable[[bytes, Address], None] | None = None
        self._reader: asyncio.Task[None] | None = None
        self._targets: dict[Address, tuple[str, int] | None] = {}
        self._closed = False
        self._choked = False
        self._segments = can_cut(own)
        self._alone = Alone()

    @property
    def address(self) -> Address:
        """The address the socket is bound to."""
        return self._address

    @property
    def segments(self) -> bool:
        """Whether many datagrams leave in one system call."""
        return self._segments

    @property
    def recv_buffer_bytes(self) -> int:
        """What the kernel gave as receive buffer; Linux says twice what was asked for."""
        return recv_buffer_bytes(self.own)

    def drops(self) -> int:
        """Return how many datagrams the kernel has dropped so far: no room, or filtered."""
        return drops(self.own)

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> None:
        """Send each datagram, best effort: errors are counted, never raised."""
        if self._closed:
            return
        if len(datagrams) > 1 and self._segments:
            for run in runs(datagrams):
                if run.segment and not self._alone.takes(run.to, run.datagrams):
                    self._send_run(run)
                else:
                    for data in run.pieces:
                        self._send(data, run.to)
        else:
            for data, to in datagrams:
                self._send(data, to)

    async def is_port_closed(self, to: Address) -> bool:
        """See `Datagrams`."""
        return await _is_port_closed(to)

    def has_input(self) -> bool:
        """See `Datagrams`."""
        return _is_readable(self.own)

    def _send(self, data: bytes, to: Address) -> None:
        counters = self.counters
        target = self._targets.get(to) or self._target(to)
        if target is None:
            counters.no_address += 1
        elif len(data) > DATAGRAM_BYTES_MAX:
            # The transport would report it with the next datagram, which is innocent.
            counters.oversize += 1
        elif self._choked and self._is_blocked():
            counters.blocked += 1
        elif not self._transport.is_closing():
            self._transport.sendto(data, target)
            counters.sent += 1
            counters.calls += 1
            # If not, the datagram is in the transport's queue, which has no bound.
            self._choked = not self._writable.is_set()
            while not self._reported.empty():
                self._reported.get_nowait()
                counters.errors_out += 1

    def _send_run(self, run: Run) -> None:
        """Send datagrams in one piece; one by one, if the system does not cut it."""
        counters = self.counters
        target = self._target(run.to)
        if target is None:
            counters.no_address += run.datagrams
            return
        try:
            self.own.sendmsg([run.data], [cut_every(run.segment)], socket.MSG_DONTWAIT, target)
        except BlockingIOError:
            counters.blocked += run.datagrams
        except OSError as error:
            if error.errno not in CANNOT_CUT:
                counters.errors_out += run.datagrams
                return
            self._alone.put(run.to)
            for data in run.pieces:
                self._send(data, run.to)
        else:
            counters.sent += run.datagrams
            counters.calls += 1

    def listen(self, receive: Callable[[bytes, Address], None]) -> None:
        """Hand every received datagram to `receive`, from now on."""
        assert self._reader is None
        self._receive = receive
        self._shortcut()
        self._reader = background_task(self._loop, self._read())
        self._reader.add_done_callback(_report)

    def close(self) -> None:
        """Stop receiving and free the address. May be called twice."""
        self._receive = None
        if not self._closed:
            self._closed = True
            # The reader task ends by itself, when the transport reports the end.
            self._stream.close()

    async def wait_closed(self) -> None:
        """Wait until the socket is closed, after `close`."""
        if self._reader is not None:
            await asyncio.wait({self._reader})
        # Both loops close the descriptor in the turn after `close`, or the one after that.
        for _ in range(3):
            await asyncio.sleep(0)

    def _target(self, to: Address) -> tuple[str, int] | None:
        """Return the address for the kernel; None if it is not one that we may send to.

        A name would be looked up by the system call, which blocks the loop; and an address may
        come from a peer's message.
        """
        if to in self._targets:
            return self._targets[to]
        if len(self._targets) >= _TARGETS_MAX:
            self._targets.clear()
        try:
            good = ipaddress.ip_address(to.host).version == self._version and 0 < to.port < 65536
        except ValueError:
            good = False
        target = self._targets[to] = (to.host, to.port) if good else None
        return target

    def _is_blocked(self) -> bool:
        """Ask the kernel whether it takes no more.

        What asyncio-dgram would wait for may never come: CPython 3.13.0 counts 8 bytes too many
        for each datagram that was queued once (gh-135444).
        """
        _, writable, _ = select.select((), (self.own.fileno(),), (), 0)
        return not writable

    def _shortcut(self) -> None:
        """Let the transport hand over what it has read in the same step, not through the queue.

        The queue has no bound, and to pass through it, a future and a task costs each datagram a
        turn of the loop.
        """
        put = self._arrived.put_nowait
        origins: dict[tuple[str, int], Address] = {}

        def arrived(item: tuple[bytes | None, tuple[str, int]]) -> None:
            data, sender = item
            receive = self._receive
            if data is None or receive is None:
                put(item)
                return
            self.counters.received += 1
            origin = origins.get(sender)
            if origin is None:
                if len(origins) >= _TARGETS_MAX:
                    origins.clear()
                origin = origins[sender] = Address(*sender[:2])
            receive(data, origin)

        self._arrived.put_nowait = arrived  # type: ignore[method-assign]

    async def _read(self) -> None:
        """Take every datagram out of asyncio-dgram's unbounded queue as soon as it is there."""
        counters = self.counters
        taken = 0
        while (receive := self._receive) is not None:
            try:
                data, sender = await self._stream.recv()
            except asyncio_dgram.TransportClosed:
                return
            except OSError:
                counters.errors_in += 1
                continue
            counters.received += 1
            assert isinstance(sender, tuple)
            receive(data, Address(*sender[:2]))
            taken += 1
            if taken % _FAIR_EVERY == 0:
                # `recv` with a full queue never yields; timers and commits must have their turn.
                await asyncio.sleep(0)


BoundDatagrams = UdpDatagrams | DirectDatagrams
"""A bound socket, whichever way it is used."""


def _report(reader: asyncio.Task[None]) -> None:
    """Hand what the receiver raised to the loop: nobody awaits the reader."""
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
        host: Numeric address, or a name that the system resolves.
        port: UDP port; 0 takes any free one.
        warn: Called with a text if the kernel gave less than half of the buffer asked for.
        native: The compiled module, which then does the system calls; None: asyncio-dgram.

    Raises:
        OSError: The address cannot be had; the text names it and says why.
    """
    _keep_freed_memory()
    own, address = await bound_socket(host, port, warn=warn)
    loop = asyncio.get_running_loop()
    try:
        if native is not None:
            return DirectDatagrams(own, address, loop, native)
        stream = await asyncio_dgram.from_socket(own)
    except BaseException:
        own.close()
        raise
    assert isinstance(stream, DatagramServer)
    _limit_reads(stream)
    return UdpDatagrams(stream, own, address, loop)


def _keep_freed_memory() -> None:
    """Let the C library keep some MB that this process has freed, for its next entries.

    By default it gives back what is free above 128 KB, less than two entries: a scan got and gave
    back its memory 300 times a second, and took a tenth more processor time. A large block that is
    freed once teaches glibc to keep twice as much; elsewhere it does nothing. The block is never
    touched, so it takes no memory itself.
    """
    bytes(_KEPT_BYTES // 2)


def _limit_reads(stream: DatagramServer) -> None:
    """Let asyncio's own transport read into 64 KiB, not 256 KiB: three times as fast.

    asyncio-dgram shows its transport to nobody, hence the private name; without it, or on
    uvloop, whose transport has no such limit, nothing is lost but speed.
    """
    transport = getattr(stream, "_transport", None)
    if hasattr(transport, "max_size"):
        setattr(transport, "max_size", _READ_BYTES)  # noqa: B010 - in no stub


# Looking up the names of hosts, beside the event loop.

LookUp = Callable[[Address, Callable[[tuple[Address, ...]], None]], None]
"""Looks up the host of an address, and then calls back on the event loop with what was found."""


def system_look_up(loop: asyncio.AbstractEventLoop, family: int = socket.AF_UNSPEC) -> LookUp:
    """Return what asks the system for addresses that a socket of this family reaches."""

    def look_up(to: Address, found: Callable[[tuple[Address, ...]], None]) -> None:
        def work() -> None:
            addresses = _addresses_of(to, family)
            # The loop may have ended meanwhile: then nobody waits for it.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(found, addresses)

        # Not in the loop's pool: a process that ends waits for that one, and a name server that
        # does not answer takes its time.
        threading.Thread(target=work, name=f"look up {to.host}", daemon=True).start()

    return look_up


async def look_up_now(to: Address, timeout_s: float) -> tuple[Address, ...]:
    """Return where a host is; () if its name was not found in time."""
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[tuple[Address, ...]] = loop.create_future()

    def found(addresses: tuple[Address, ...]) -> None:
        if not answer.done():
            answer.set_result(addresses)

    system_look_up(loop)(to, found)
    done, _ = await asyncio.wait({answer}, timeout=timeout_s)
    return answer.result() if done else ()


def _addresses_of(to: Address, family: int) -> tuple[Address, ...]:
    try:
        found = socket.getaddrinfo(to.host, to.port, family, socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        # No such name, or nobody who could tell: it is asked for again.
        return ()
    return tuple(dict.fromkeys(Address(str(each[4][0]), int(each[4][1])) for each in found))
