"""Simulated datagram network that drops, delays, duplicates, reorders and corrupts.

Faults are plain data: the current settings, the blocked address pairs, the faulty paths and the
paused endpoints. All of them can change while the cluster runs. All randomness comes from one
generator, so a seed reproduces the whole run.
"""

from __future__ import annotations

import asyncio
import contextvars
import errno
import random
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from corfu.runtime.portability import is_linux
from corfu.runtime.segmentation import gso_batches
from corfu.runtime.sockets import BUFFER_BYTES
from corfu.types import Address

from .cpu import SimCpu
from .loop import GROUP, VirtualLoop
from .nat import SimNat

Receive = Callable[[bytes, Address], None]

_GRANTED_BYTES_MAX = 4 << 20
"""The kernel's limit on socket buffers. Seeds lower it, because most kernels grant far less."""


@dataclass(frozen=True, slots=True)
class NetworkSettings:
    """Fault probabilities, delays and limits that apply to every datagram.

    Probabilities are in [0, 1] and independent of each other. Delays are one-way and uniformly
    random within [min, max], which also reorders datagrams.

    Attributes:
        loss: Probability that a datagram is dropped.
        duplicate: Probability that a second copy arrives, with its own delay.
        long_delay: Probability that the delay is drawn from the long range instead, so that a
            datagram may arrive several epochs after it was sent.
        corrupt: Probability that an extra copy arrives with one bit flipped.
        truncate: Probability that an extra, truncated copy arrives.
        datagram_bytes_max: Larger datagrams are dropped, as with EMSGSIZE.
        buffer_datagrams_max: Capacity of an endpoint's receive buffer. Excess datagrams are
            dropped.
        receive_s: Time that an endpoint needs to take one datagram from its receive buffer.
    """

    loss: float = 0.0
    duplicate: float = 0.0
    delay_s_min: float = 50e-6
    delay_s_max: float = 200e-6
    long_delay: float = 0.0
    long_delay_s_min: float = 1.0
    long_delay_s_max: float = 30.0
    corrupt: float = 0.0
    truncate: float = 0.0
    datagram_bytes_max: int = 65_507
    buffer_datagrams_max: int = 4_096
    receive_s: float = 2e-6


@dataclass(slots=True)
class NetworkCounters:
    """Counts of datagrams by outcome."""

    sent: int = 0
    bytes_sent: int = 0
    delivered: int = 0
    lost: int = 0
    duplicated: int = 0
    blocked: int = 0
    oversize: int = 0
    overflowed: int = 0
    no_listener: int = 0


@dataclass(frozen=True, slots=True)
class Captured:
    """A sent datagram that is kept for later replay."""

    sent_at: float
    source: Address
    target: Address
    data: bytes


@dataclass(frozen=True, slots=True)
class PathFault:
    """Fault of the paths between a machine and its peers. Traffic within the machine is unaffected.

    Attributes:
        machine: Addresses of the machine's processes.
        peers: Addresses at the other end, or None for all others, including future clients.
        loss: Probability that a datagram is dropped. The default is a broken link.
        above_bytes: Only larger datagrams are dropped, and their sender gets no error.
        is_segmented_only: Only segmented sends are dropped, each as a whole.
        outbound: Whether the fault affects what the machine sends.
        inbound: Whether the fault affects what the machine receives.
    """

    machine: Collection[Address]
    peers: Collection[Address] | None = None
    loss: float = 1.0
    above_bytes: int = 0
    outbound: bool = True
    inbound: bool = True
    is_segmented_only: bool = False

    def affects(self, source: Address, target: Address) -> bool:
        """Return True if the path from `source` to `target` has this fault."""
        is_outbound = source in self.machine
        if is_outbound == (target in self.machine):
            return False
        if self.peers is not None and (target if is_outbound else source) not in self.peers:
            return False
        return self.outbound if is_outbound else self.inbound


class Tap(Protocol):
    """Observer of all traffic on a simulated network."""

    def sent(self, source: Address, target: Address, data: bytes) -> None:
        """Observe a datagram as a process sends it, before any fault applies."""
        ...

    def arrives(self, source: Address, target: Address, data: bytes, receive: Receive) -> None:
        """Observe an arriving datagram, and deliver it by calling `receive`."""
        ...


class SimDatagrams:
    """Simulated socket that implements `corfu.ports.Datagrams`. See `SimNetwork.endpoint`."""

    __slots__ = (
        "_address",
        "_backlog",
        "_backlog_at",
        "_buffer",
        "_context",
        "_emptying",
        "_network",
        "_on_limit",
        "_receive",
        "_sends_left",
        "_suspended",
        "closed",
        "cpu",
        "paused",
    )

    def __init__(self, network: SimNetwork, address: Address) -> None:
        self._network = network
        self._address = address
        self._receive: Receive | None = None
        self._buffer: deque[tuple[bytes, Address, float]] = deque()
        """Datagrams, their sources, and the CPU time that was used when they arrived."""
        self._emptying = False
        self._backlog = 0.0
        self._backlog_at = 0.0
        self._context = contextvars.Context()
        self._sends_left: int | None = None
        self._on_limit: Callable[[], None] | None = None
        self._suspended: set[Address] = set()
        self.cpu: SimCpu | None = None
        """Is charged for what is sent; None if sending takes no time."""
        self.closed = False
        self.paused = False

    @property
    def address(self) -> Address:
        """Address at which peers reach this endpoint."""
        return self._address

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> None:
        """Send each datagram, best effort; a closed endpoint sends nothing."""
        if self.segments and self._network.path_faults:
            datagrams = [
                (data, batch.to)
                for batch in gso_batches(datagrams, self._suspended)
                if not (batch.segment and self._network._loses_segments(self._address, batch.to))
                for data in batch.payloads
            ]
        self._transmit(datagrams)

    def _transmit(self, datagrams: Sequence[tuple[bytes, Address]]) -> None:
        if self.closed:
            return
        if self._sends_left is not None:
            datagrams = self._apply_send_limit(datagrams, self._sends_left)
        for data, target in datagrams:
            self._network._send(self._address, target, data)
        if self.cpu is not None and (until := self.cpu.charge(datagrams)) is not None:
            self._network.loop.call_at(until, self._finish_work, context=self._network.context)

    def _finish_work(self) -> None:
        assert self.cpu is not None
        self._empty_buffer()
        self.cpu.finish()

    @property
    def _is_reading(self) -> bool:
        return not (self.paused or (self.cpu is not None and self.cpu.is_busy))

    @property
    def segments(self) -> bool:
        """True if the kernel reports path MTUs. Only Linux does either."""
        return self._network.route_bytes_max > 0

    def set_segmentation(self, to: Address, is_enabled: bool) -> None:
        """See `Datagrams`."""
        if is_enabled:
            self._suspended.discard(to)
        else:
            self._suspended.add(to)

    def send_probes(self, to: Address, segments: list[bytes], single: bytes) -> None:
        """See `Datagrams`."""
        is_lost = self._network._loses_segments(self._address, to)
        self._transmit([(data, to) for data in ([single] if is_lost else [*segments, single])])

    async def is_port_closed(self, to: Address) -> bool:
        """Return True if `to` can be reached and has no socket, as ICMP would report."""
        network, own = self._network, self._address
        reachable = not (network._is_cut(own, to) or network._is_cut(to, own))
        is_closed = reachable and to not in network._endpoints
        await asyncio.sleep(0.1)
        return is_closed

    def limit_sends(self, count: int | None, on_limit: Callable[[], None] | None = None) -> None:
        """Send only `count` more datagrams, then call `on_limit`. None removes the limit."""
        self._sends_left, self._on_limit = count, on_limit

    def _apply_send_limit(
        self, datagrams: Sequence[tuple[bytes, Address]], left: int
    ) -> Sequence[tuple[bytes, Address]]:
        if len(datagrams) > left and self._on_limit is not None:
            on_limit, self._on_limit = self._on_limit, None
            on_limit()
        self._sends_left = max(0, left - len(datagrams))
        return datagrams[:left]

    def listen(self, receive: Receive) -> None:
        """Pass every received datagram to `receive`, starting with those already buffered."""
        tap, own = self._network.tap, self._address
        self._receive = receive
        if tap is not None:
            self._receive = lambda data, source: tap.arrives(source, own, data, receive)
        # Deliveries run in the context of the listening process, not the sending one.
        self._context = contextvars.copy_context()
        self._empty_buffer()

    def unfragmented_bytes_max(self, to: Address) -> int:
        """Return the limit of every route. A `PathFault` does not lower it."""
        return self._network.route_bytes_max

    def has_input(self) -> bool:
        """Return True if datagrams wait in the receive buffer."""
        return bool(self._buffer)

    def close(self) -> None:
        """Stop receiving and free the address."""
        if not self.closed:
            self.closed = True
            self._buffer.clear()
            self._network._forget(self._address)

    def _resume(self) -> None:
        self.paused = False
        self._empty_buffer()

    def _empty_buffer(self) -> None:
        """Start delivering the buffered datagrams in order of arrival, one per loop iteration."""
        if self._buffer and not self._emptying:
            self._emptying = True
            self._network.loop.call_soon(self._deliver_oldest, context=self._network.context)

    def _deliver_oldest(self) -> None:
        self._emptying = False
        # The endpoint may have been paused or closed again in the meantime.
        if not self._buffer or not self._is_reading or self._receive is None:
            return
        data, source, used_s = self._buffer.popleft()
        if self.cpu is not None:
            self.cpu.on_wait(self.cpu.used_s - used_s)
        self._network.counters.delivered += 1
        # Schedule the next delivery first, so that an exception cannot strand the rest.
        self._empty_buffer()
        self._context.run(self._receive, data, source)

    def _arrive(self, data: bytes, source: Address) -> None:
        network = self._network
        settings = network.settings
        receive = self._receive
        if receive is None or not self._is_reading or self._buffer:
            if len(self._buffer) >= settings.buffer_datagrams_max:
                network.counters.overflowed += 1
            else:
                self._buffer.append((data, source, 0.0 if self.cpu is None else self.cpu.used_s))
            return
        # A leaky bucket models the receive buffer: each datagram takes receive_s to drain.
        now = network.loop.now
        drained = (now - self._backlog_at) / settings.receive_s if settings.receive_s else 0.0
        backlog = max(0.0, self._backlog - drained) if settings.receive_s else 0.0
        self._backlog_at = now
        if backlog >= settings.buffer_datagrams_max:
            self._backlog = backlog
            network.counters.overflowed += 1
            return
        self._backlog = backlog + 1.0
        network.counters.delivered += 1
        process = self._context.get(GROUP)
        if process is not None and (process.paused or process.busy or process.killed):
            # The fast path replies within this callback, so it must wait for its process too.
            network.loop.call_soon(self._receive_late, data, source, context=self._context)
        else:
            self._context.run(receive, data, source)

    def _receive_late(self, data: bytes, source: Address) -> None:
        if self._receive is not None:
            self._receive(data, source)


class _SmallBufferDatagrams(SimDatagrams):
    """A socket that reports a small receive buffer: rule `small-buffer-limits-window`."""

    __slots__ = ()

    @property
    def recv_buffer_bytes(self) -> int:
        """See `BufferedDatagrams`."""
        return _GRANTED_BYTES_MAX * (2 if is_linux() else 1)


class SimNetwork:
    """The network of one simulated cluster.

    Attributes:
        settings: Settings for datagrams sent from now on. Assign to change them.
        counters: Faults and deliveries so far.
        path_faults: Current faults of single paths. Append or remove them at any time.
        route_bytes_max: The UDP payload that kernels report as fitting their path MTU, or 0.
            Larger datagrams arrive too, as they would in IP fragments.
        tap: Optional traffic observer. Set it before any endpoint listens.
    """

    def __init__(self, loop: VirtualLoop, rng: random.Random, settings: NetworkSettings) -> None:
        self.loop = loop
        self.settings = settings
        self.counters = NetworkCounters()
        self.path_faults: list[PathFault] = []
        self.route_bytes_max = 0
        self.tap: Tap | None = None
        self.nat = SimNat()
        self.context = contextvars.Context()
        self._rng = rng
        self._endpoints: dict[Address, SimDatagrams] = {}
        # Use these sets only for membership tests: their iteration order is not deterministic.
        self._blocked: set[tuple[Address, Address]] = set()
        self._isolated: set[Address] = set()
        self._classify: Callable[[bytes], Hashable] | None = None
        self._capture_max = 0
        self._captured: dict[Hashable, list[Captured]] = {}
        self._seen: dict[Hashable, int] = {}

    def endpoint(self, address: Address) -> SimDatagrams:
        """Open a socket at `address`. It also gets datagrams in flight to an earlier one there.

        Raises:
            OSError: EADDRINUSE if the address already has an open endpoint.
        """
        if address in self._endpoints:
            raise OSError(errno.EADDRINUSE, f"{address} is in use")
        kind = _SmallBufferDatagrams if _GRANTED_BYTES_MAX < BUFFER_BYTES else SimDatagrams
        endpoint = kind(self, address)
        self._endpoints[address] = endpoint
        return endpoint

    # Faults.

    def block(self, sources: Iterable[Address], targets: Iterable[Address]) -> None:
        """Block traffic from `sources` to `targets`. The reverse direction stays open.

        Datagrams that are already in flight are dropped too.
        """
        targets = list(targets)
        self._blocked.update((source, target) for source in sources for target in targets)

    def unblock(self, sources: Iterable[Address], targets: Iterable[Address]) -> None:
        """Unblock traffic from `sources` to `targets`."""
        targets = list(targets)
        self._blocked.difference_update(
            (source, target) for source in sources for target in targets
        )

    def partition(self, side: Iterable[Address], other: Iterable[Address]) -> None:
        """Block all traffic between two sides, in both directions."""
        side, other = list(side), list(other)
        self.block(side, other)
        self.block(other, side)

    def isolate(self, address: Address) -> None:
        """Block all traffic to and from `address`, including that of future endpoints."""
        self._isolated.add(address)

    def rejoin(self, address: Address) -> None:
        """Undo `isolate`."""
        self._isolated.discard(address)

    def heal(self) -> None:
        """End every block, isolation and path fault."""
        self.path_faults.clear()
        self._blocked.clear()
        self._isolated.clear()

    def close(self, address: Address) -> None:
        """Close the socket of a process that was killed, if it is open."""
        if (endpoint := self._endpoints.get(address)) is not None:
            endpoint.close()

    def pause(self, address: Address) -> None:
        """Stop deliveries to a paused process. Datagrams queue up until its buffer is full."""
        endpoint = self._endpoints.get(address)
        if endpoint is not None:
            endpoint.paused = True

    def resume(self, address: Address) -> None:
        """Resume after `pause`, and deliver the buffered datagrams."""
        endpoint = self._endpoints.get(address)
        if endpoint is not None and endpoint.paused:
            endpoint._resume()

    def capture(self, classify: Callable[[bytes], Hashable], each_max: int) -> None:
        """Start keeping a random sample of the sent datagrams of each kind.

        Args:
            classify: Returns a datagram's kind, or None to skip the datagram.
            each_max: Maximum sample size per kind, at least 1.
        """
        self._classify = classify
        self._capture_max = each_max

    def late(
        self, *, older_than_s: float = 0.0, to: Callable[[Captured], bool] | None = None
    ) -> list[Captured]:
        """Replay one captured datagram of each kind, and return them in first-seen order of kind.

        Args:
            older_than_s: Minimum age of the datagrams to replay.
            to: Optional predicate that selects the datagrams to replay.
        """
        before = self.loop.now - older_than_s
        again: list[Captured] = []
        for sample in self._captured.values():
            old = [each for each in sample if each.sent_at <= before and (to is None or to(each))]
            if old:
                again.append(self._rng.choice(old))
        for each in again:
            self.inject(each.source, each.target, each.data)
        return again

    # Sending and delivery.

    def _send(self, source: Address, target: Address, data: bytes) -> None:
        settings = self.settings
        counters = self.counters
        random_of = self._rng.random
        counters.sent += 1
        counters.bytes_sent += len(data)
        if len(data) > settings.datagram_bytes_max:
            counters.oversize += 1
            return
        if source in self.nat.clients:
            source = self.nat.outbound(source, target)
        if self.tap is not None:
            self.tap.sent(source, target, data)
        if self._classify is not None:
            self._sample(self._classify(data), source, target, data)
        if settings.loss and random_of() < settings.loss:
            counters.lost += 1
        else:
            self.inject(source, target, data)
        if settings.duplicate and random_of() < settings.duplicate:
            counters.duplicated += 1
            self.inject(source, target, data)
        if settings.corrupt and data and random_of() < settings.corrupt:
            self.inject(source, target, self._with_flipped_bit(data))
        if settings.truncate and data and random_of() < settings.truncate:
            self.inject(source, target, data[: self._rng.randrange(len(data))])

    def inject(self, source: Address, target: Address, data: bytes) -> None:
        """Deliver a datagram after the usual delay, whether or not `source` really sent it."""
        settings = self.settings
        low, high = settings.delay_s_min, settings.delay_s_max
        if settings.long_delay and self._rng.random() < settings.long_delay:
            low, high = settings.long_delay_s_min, settings.long_delay_s_max
        delay = low + (high - low) * self._rng.random()
        # Use the network's own context, so that the datagram survives the death of its sender.
        due = self.loop.now + delay
        self.loop.call_at(due, self._deliver, source, target, data, context=self.context)

    def _deliver(self, source: Address, target: Address, data: bytes) -> None:
        origin = source
        if self.nat.clients:
            origin, target = self.nat.private(source), self.nat.inbound(source, target)
        if self._is_cut(origin, target, len(data)):
            self.counters.blocked += 1
            return
        endpoint = self._endpoints.get(target)
        if endpoint is None:
            self.counters.no_listener += 1
            return
        loop = self.loop
        loop.note(b"%d%d%b" % (source.port, target.port, data))
        if loop.trace is not None:
            loop.trace(loop.now, "datagram", f"{source} -> {target}: {len(data)} bytes")
        endpoint._arrive(data, source)

    def _is_cut(self, source: Address, target: Address, size: int = 1) -> bool:
        for fault in self.path_faults:
            is_affected = size > fault.above_bytes and fault.affects(source, target)
            if is_affected and not fault.is_segmented_only and self._rng.random() < fault.loss:
                return True
        isolated = self._isolated
        if isolated and source != target and (source in isolated or target in isolated):
            return True
        return (source, target) in self._blocked

    def _loses_segments(self, source: Address, target: Address) -> bool:
        faults = (each for each in self.path_faults if each.is_segmented_only)
        return any(
            each.affects(source, target) and self._rng.random() < each.loss for each in faults
        )

    def _with_flipped_bit(self, data: bytes) -> bytes:
        damaged = bytearray(data)
        damaged[self._rng.randrange(len(data))] ^= 1 << self._rng.randrange(8)
        return bytes(damaged)

    def _sample(self, kind: Hashable, source: Address, target: Address, data: bytes) -> None:
        """Reservoir sampling per kind: every datagram so far is kept with equal probability."""
        if kind is None:
            return
        seen = self._seen.get(kind, 0) + 1
        self._seen[kind] = seen
        sample = self._captured.setdefault(kind, [])
        if len(sample) < self._capture_max:
            sample.append(Captured(self.loop.now, source, target, data))
            return
        place = self._rng.randrange(seen)
        if place < self._capture_max:
            sample[place] = Captured(self.loop.now, source, target, data)

    def _forget(self, address: Address) -> None:
        del self._endpoints[address]
