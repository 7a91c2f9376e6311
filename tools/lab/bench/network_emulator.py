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
import json
import os
import random
import select
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass

TUN = "/dev/net/tun"
_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_IFF_TUN_NO_PI_VNET_HDR = 0x0001 | 0x1000 | 0x4000
_CSUM, _TSO4, _TSO6, _USO4, _USO6 = 0x01, 0x02, 0x04, 0x20, 0x40

_VNET = struct.Struct("=BBHHHH")
"""The virtio-net header before each packet: flags, GSO type, header and segment sizes, ..."""

_PIECE_BYTES_MAX = 65_600 + _VNET.size
_IN_A_ROW = 64
"""Maximum number of packets read from one host before serving the others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Distance:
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


class Wire:
    """Queues packets between hosts. `devices` maps each address to its TUN file descriptor."""

    def __init__(self, devices: Mapping[bytes, int], distance: Distance) -> None:
        self._devices = devices
        self._distance = distance
        self._rng = random.Random(distance.seed)  # noqa: S311 - which packets are lost
        self._under_way: dict[int, deque[tuple[float, bytes]]] = {
            device: deque() for device in devices.values()
        }
        self._free_at = dict.fromkeys(devices.values(), 0.0)
        self._cut: set[int] = set()
        self.packets = 0
        self.lost = 0

    def turn(self, now: float) -> float | None:
        """Deliver the packets that are due, and return the next due time, or None if idle.

        A packet that the host cannot accept right now is dropped, as it would be by a full queue.
        """
        first: float | None = None
        for device, packets in self._under_way.items():
            while packets and packets[0][0] <= now:
                _, piece = packets.popleft()
                if device not in self._cut:
                    with contextlib.suppress(OSError):
                        os.write(device, piece)
            if packets and (first is None or packets[0][0] < first):
                first = packets[0][0]
        return first

    def cut(self, address: bytes) -> None:
        """Drop all further packets to and from a host, including those in flight to it."""
        self._cut.add(self._devices[address])

    def take(self, device: int, now: float) -> None:
        """Read the packets that a host has sent, and queue them for delivery."""
        for _ in range(_IN_A_ROW):
            try:
                piece = os.read(device, _PIECE_BYTES_MAX)
            except BlockingIOError:
                return
            if device not in self._cut:
                self._send(piece, now)

    def _send(self, piece: bytes, now: float) -> None:
        packet = _VNET.size
        to = self._devices.get(piece[packet + 16 : packet + 20])
        if to is None or piece[packet] >> 4 != 4:
            # The destination is unknown, or this is IPv6 router discovery.
            return
        _, kind, header_bytes, segment_bytes, _, _ = _VNET.unpack_from(piece)
        body_bytes = len(piece) - packet - header_bytes
        self.packets += -(-body_bytes // segment_bytes) if kind else 1
        if self._distance.loss and self._rng.random() < self._distance.loss:
            self.lost += 1
            return
        due = max(now, self._free_at[to])
        if self._distance.bytes_s:
            due += len(piece) / self._distance.bytes_s
        self._free_at[to] = due
        self._under_way[to].append((due + self._distance.round_trip_s / 2, piece))


def open_device(name: str, *, whole: bool) -> int:
    """Create a TUN device and return its descriptor. `use_offload` enables segmentation offload."""
    device = os.open(TUN, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    request = struct.pack("16sH22x", name.encode(), _IFF_TUN_NO_PI_VNET_HDR)
    fcntl.ioctl(device, _TUNSETIFF, request)
    if whole:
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
    wanted = json.loads(sys.argv[1])
    distance = Distance(**wanted["distance"])
    devices = {
        socket.inet_aton(address): open_device(name, whole=not distance.loss)
        for address, name in wanted["devices"].items()
    }
    # Use real-time priority, because time spent waiting for a CPU would look like extra network
    # delay.
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    print("ready", flush=True)  # noqa: T201 - who started us waits for it
    wire = Wire(devices, distance)
    orders, inputs = sys.stdin.fileno(), [sys.stdin.fileno(), *devices.values()]
    while True:
        due = wire.turn(time.monotonic())
        wait_s = None if due is None else max(0.0, due - time.monotonic())
        for ready in select.select(inputs, (), (), wait_s)[0]:
            if ready != orders:
                wire.take(ready, time.monotonic())
            elif order := os.read(orders, 64).decode():
                if address := order.strip():
                    wire.cut(socket.inet_aton(address))
                told = {"packets": wire.packets, "lost": wire.lost}
                print(json.dumps(told), flush=True)  # noqa: T201 - the answer
            else:
                return


if __name__ == "__main__":
    main()
