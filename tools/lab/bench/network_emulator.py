"""Network emulator that forwards packets between hosts with delay, loss and a rate limit.

It runs as a separate process: `python -m corfu.tools.lab.bench.network_emulator JSON`. Each host
has a TUN device, and the emulator forwards each packet to the device of its destination. This needs
only TUN from the kernel, since many kernels lack `tc netem`. When loss is zero, data that an
application sent in one call is forwarded as one buffer, as with a network card that has
segmentation offload.
"""

from __future__ import annotations

import contextlib
import fcntl
import heapq
import itertools
import json
import os
import random
import select
import socket
import struct
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass

TUN = "/dev/net/tun"
_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_IFF_TUN_NO_PI_VNET_HDR = 0x0001 | 0x1000 | 0x4000
_CSUM, _TSO4, _TSO6, _USO4, _USO6 = 0x01, 0x02, 0x04, 0x20, 0x40

_VNET = struct.Struct("=BBHHHH")
"""The virtio-net header before each packet: flags, GSO type, header and segment sizes, ..."""

_BUFFER_BYTES_MAX = 65_600 + _VNET.size
_READS_PER_HOST_MAX = 64
"""Maximum number of packets read from one host before serving the others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkProperties:
    """Properties of the emulated link between any two hosts.

    Attributes:
        round_trip_s: Round-trip time in seconds.
        loss: Fraction of packets that are dropped.
        bytes_s: Receive bandwidth of each host in bytes per second. 0 means unlimited.
        seed: Random seed that determines which packets are dropped.
    """

    round_trip_s: float
    loss: float = 0.0
    bytes_s: float = 0.0
    seed: int = 1


class NetworkEmulator:
    """Queues packets between hosts. `devices` maps each address to its TUN file descriptor."""

    def __init__(self, devices: Mapping[bytes, int], link: LinkProperties) -> None:
        self._devices = devices
        self._link = link
        self._rng = random.Random(link.seed)  # noqa: S311 - only picks packets to drop
        self._order = itertools.count()
        self._in_flight: list[tuple[float, int, int, bytes]] = []
        """Heap of (due time, order, destination, packet)."""

        self._free_at: dict[int, float] = {}
        self._disconnected: set[int] = set()
        self.packets = 0
        self.lost = 0

    def deliver(self, now: float) -> float | None:
        """Deliver the packets that are due, and return the next due time, or None if idle.

        A packet that the host cannot accept right now is dropped, as it would be by a full queue.
        """
        while self._in_flight and self._in_flight[0][0] <= now:
            _, _, to, buffer = heapq.heappop(self._in_flight)
            if to not in self._disconnected:
                with contextlib.suppress(OSError):
                    os.write(to, buffer)
        return self._in_flight[0][0] if self._in_flight else None

    def disconnect(self, address: bytes) -> None:
        """Drop all further packets to and from a host, including those in flight to it."""
        self._disconnected.add(self._devices[address])

    def receive(self, device: int, now: float) -> None:
        """Read the packets that a host has sent, and queue them for delivery."""
        for _ in range(_READS_PER_HOST_MAX):
            try:
                buffer = os.read(device, _BUFFER_BYTES_MAX)
            except BlockingIOError:
                return
            if device not in self._disconnected:
                self._send(device, buffer, now)

    def _send(self, device: int, buffer: bytes, now: float) -> None:
        packet = _VNET.size
        to = self._devices.get(buffer[packet + 16 : packet + 20])
        if to is None or buffer[packet] >> 4 != 4:
            # The destination is unknown, or this is IPv6 router discovery.
            return
        _, kind, header_bytes, segment_bytes, _, _ = _VNET.unpack_from(buffer)
        body_bytes = len(buffer) - packet - header_bytes
        self.packets += -(-body_bytes // segment_bytes) if kind else 1
        if self._link.loss and self._rng.random() < self._link.loss:
            self.lost += 1
            return
        transfer_s = len(buffer) / self._link.bytes_s if self._link.bytes_s else 0.0
        self._free_at[to] = max(now, self._free_at.get(to, 0.0)) + transfer_s
        due = self._free_at[to] + self._link.round_trip_s / 2
        heapq.heappush(self._in_flight, (due, next(self._order), to, buffer))


def open_device(name: str, *, use_offload: bool) -> int:
    """Create a TUN device and return its descriptor. `use_offload` enables segmentation offload."""
    device = os.open(TUN, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    request = struct.pack("16sH22x", name.encode(), _IFF_TUN_NO_PI_VNET_HDR)
    fcntl.ioctl(device, _TUNSETIFF, request)
    if use_offload:
        for offload in (_CSUM | _TSO4 | _TSO6 | _USO4 | _USO6, _CSUM | _TSO4 | _TSO6):
            # Older kernels do not support UDP segmentation offload.
            with contextlib.suppress(OSError):
                fcntl.ioctl(device, _TUNSETOFFLOAD, offload)
                break
    return device


def main() -> None:
    """Forward packets until stdin closes, and answer each input line with the packet counts.

    A non-empty line is the address of a host to disconnect.
    """
    config = json.loads(sys.argv[1])
    link = LinkProperties(**config["link"])
    devices = {
        socket.inet_aton(address): open_device(name, use_offload=not link.loss)
        for address, name in config["devices"].items()
    }
    # Use real-time priority, because time spent waiting for a CPU would look like extra network
    # delay.
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    print("ready", flush=True)  # noqa: T201 - the parent waits for this line
    emulator = NetworkEmulator(devices, link)
    stdin, inputs = sys.stdin.fileno(), [sys.stdin.fileno(), *devices.values()]
    while True:
        due = emulator.deliver(time.monotonic())
        wait_s = None if due is None else max(0.0, due - time.monotonic())
        for ready in select.select(inputs, (), (), wait_s)[0]:
            if ready != stdin:
                emulator.receive(ready, time.monotonic())
            elif line := os.read(stdin, 64).decode():
                if address := line.strip():
                    emulator.disconnect(socket.inet_aton(address))
                counts = {"packets": emulator.packets, "lost": emulator.lost}
                print(json.dumps(counts), flush=True)  # noqa: T201 - the reply to the parent
            else:
                return


if __name__ == "__main__":
    main()
