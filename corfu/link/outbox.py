"""Queues outgoing frames and packs them into datagrams."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from msgspec import Struct

from corfu.codec import HEADER_BYTES, NO_CLUSTER, Encoded, Frame, encode_frame, encode_whole
from corfu.keys import KeyName
from corfu.link.control import (
    FRAGMENT_ACK,
    FRAGMENT_PROBE,
    PADDING_BYTES_MAX,
    ROUTE_SEQUENCE,
    VALIDATION_PROBE,
    FragmentProbe,
    encode_padding,
    encode_probe,
)
from corfu.link.counters import LinkCounters
from corfu.link.path_sizes import PathSizes
from corfu.link.transfer import fragment_frame
from corfu.types import Address, ClusterId, Epoch, Incarnation, Offset, RequestId

_NO_TRANSFER = Frame(
    0, 0, 0, 1, 0, NO_CLUSTER, RequestId(Incarnation(bytes(16)), 0), Epoch(0), Offset(0), b""
)


RESEND_BUFFER_BYTES_MAX = 4 << 20
"""The limit on the bytes of recently sent bursts that are kept for selective retransmission.

When a receiver reports gaps, only those fragments are resent, without waiting for the whole message
to time out.
"""


class MessageKey(NamedTuple):
    """Identifies a sent message by the fields that the receiver's acknowledgements repeat."""

    to: Address
    kind: int
    request: RequestId
    epoch: Epoch
    offset: Offset


class _SentBurst(Struct):
    """The frames of a sent burst. In total, at most as many frames are resent as it has."""

    frames: list[bytes]
    size: int
    resends_left: int


class FrameOutbox:
    """Outgoing frames, queued in order for each peer. New frames carry the id in `cluster`."""

    __slots__ = (
        "_counters",
        "_frames",
        "_path_probes",
        "_sent_burst_bytes",
        "_sent_bursts",
        "challenged",
        "cluster",
        "key_of_request",
        "sizes",
    )

    def __init__(self, cluster: ClusterId | None, sizes: PathSizes, counters: LinkCounters) -> None:
        self.cluster = cluster or NO_CLUSTER
        self.sizes = sizes
        self._path_probes: list[tuple[bytes, Address]] = []
        self._counters = counters
        self._frames: dict[Address, list[bytes]] = {}
        self._sent_bursts: dict[MessageKey, _SentBurst] = {}
        self._sent_burst_bytes = 0
        self.key_of_request: Callable[[RequestId], KeyName | None] = lambda _request: None
        self.challenged: set[Address] = set()
        """The addresses for which an address validation probe is already queued."""

    def burst(self, to: Address, wire: Encoded) -> list[bytes]:
        """Encode a message as one frame, or as a burst of fragments."""
        size = wire.size
        sizes = self.sizes
        limit = sizes.limit(to) if sizes.reduced or sizes.raised else sizes.configured
        if HEADER_BYTES + size <= limit:
            return [encode_whole(wire, self.cluster)]
        layout = sizes.burst_layout(size, limit)
        body = memoryview(wire.body)
        cluster = self.cluster
        return [fragment_frame(wire, body, cluster, 0, n, layout) for n in range(layout[0])]

    def put(self, to: Address, frame: bytes) -> None:
        """Queue a frame for sending."""
        frames = self._frames.get(to)
        if frames is None:
            self._frames[to] = [frame]
        else:
            frames.append(frame)

    def put_burst(self, to: Address, wire: Encoded, frames: list[bytes]) -> None:
        """Queue all frames of a message, and keep them for retransmission if there are several."""
        self._frames.setdefault(to, []).extend(frames)
        if len(frames) > 1:
            self._remember_burst(
                MessageKey(to, wire.kind, wire.request, wire.epoch, wire.offset), frames
            )

    def has_sent_burst(self, key: MessageKey) -> bool:
        """Return True if a recent burst had this key."""
        return key in self._sent_bursts

    def put_missing(self, key: MessageKey, gaps: list[int]) -> int:
        """Queue the fragments of a burst that a receiver reported missing. Return their bytes."""
        burst = self._sent_bursts.get(key)
        if burst is None:
            return 0
        frames = [burst.frames[number] for number in gaps if number < len(burst.frames)][
            : burst.resends_left
        ]
        if not frames:
            return 0
        burst.resends_left -= len(frames)
        self._frames.setdefault(key.to, []).extend(frames)
        self._counters.retransmits += len(frames)
        return sum(map(len, frames))

    def _remember_burst(self, key: MessageKey, frames: list[bytes]) -> None:
        previous = self._sent_bursts.pop(key, None)
        size = sum(map(len, frames))
        self._sent_bursts[key] = _SentBurst(frames, size, len(frames))
        self._sent_burst_bytes += size - (0 if previous is None else previous.size)
        while self._sent_burst_bytes > RESEND_BUFFER_BYTES_MAX:
            self._sent_burst_bytes -= self._sent_bursts.pop(next(iter(self._sent_bursts))).size

    def put_control(self, to: Address, kind: int, header: Frame, payload: bytes) -> None:
        """Queue a control frame with the flags, request id, epoch and offset of `header`."""
        self.put(to, self._control_frame(kind, header, payload))

    def _control_frame(self, kind: int, header: Frame, payload: bytes) -> bytes:
        head = (kind, header.flags, 0, 1, len(payload), self.cluster)
        return encode_frame(Frame(*head, header.request, header.epoch, header.offset, payload))

    def put_probe(self, to: Address, probe: FragmentProbe, trigger: RequestId) -> None:
        """Queue a probe that refers to no transfer, under the access key of `trigger`, if any."""
        self.put_control(to, FRAGMENT_PROBE, self._probe_header(trigger), encode_probe(probe))

    def put_path_probe(self, to: Address, serial: int, size: int, trigger: RequestId) -> None:
        """Like `put_probe`, but in a datagram of its own that is padded to `size` bytes."""
        self._path_probes.append((self.path_probe(serial, size, trigger), to))

    def path_probe(self, serial: int, size: int, trigger: RequestId) -> bytes:
        """Return the datagram of a path probe, and count its frames and bytes as sent."""
        header = self._probe_header(trigger)._replace(offset=Offset(size))
        probe = encode_probe(FragmentProbe(VALIDATION_PROBE, serial))
        frames = [self._control_frame(FRAGMENT_PROBE, header, probe)]
        left = size - len(frames[0])
        for count in range(-(-left // PADDING_BYTES_MAX), 0, -1):
            padding = encode_padding(left // count - HEADER_BYTES)
            frames.append(self._control_frame(FRAGMENT_ACK, header, padding))
            left -= len(frames[-1])
        assert left == 0
        self._counters.frames_out += len(frames)
        self._counters.bytes_out += size
        return b"".join(frames)

    def _probe_header(self, trigger: RequestId) -> Frame:
        name = self.key_of_request(trigger)
        if name is None:
            return _NO_TRANSFER
        return _NO_TRANSFER._replace(request=RequestId(Incarnation(name.ljust(16, b"\0")), 0))

    def put_route_request(self, to: Address, probe: FragmentProbe, client: Incarnation) -> None:
        """Queue a keepalive that also requests a reply route for a client incarnation."""
        header = _NO_TRANSFER._replace(request=RequestId(client, ROUTE_SEQUENCE))
        self.put_control(to, FRAGMENT_PROBE, header, encode_probe(probe))

    @property
    def is_empty(self) -> bool:
        """True if no frame is queued."""
        return not (self._frames or self._path_probes)

    def clear(self) -> None:
        """Drop the queued frames, and the bursts that are kept for resending."""
        self._frames.clear()
        self._sent_bursts.clear()
        self._sent_burst_bytes = 0

    def take(self) -> list[tuple[bytes, Address]]:
        """Empty the outbox, and return its frames packed into datagrams, in order for each peer."""
        if not (self._frames or self._path_probes):
            return []
        self.challenged.clear()
        queued, self._frames = self._frames, {}
        datagrams: list[tuple[bytes, Address]] = []
        counters = self._counters
        sizes = self.sizes
        for to, frames in queued.items():
            largest = sizes.large_sent[to][0] if to in sizes.large_sent else sizes.small
            counters.frames_out += len(frames)
            for datagram in frames if len(frames) == 1 else self._packed(to, frames):
                size = len(datagram)
                counters.bytes_out += size
                if size > largest:
                    largest = size
                    sizes.record(to, size, datagram)
                datagrams.append((datagram, to))
        if self._path_probes:
            datagrams += self._path_probes
            self._path_probes = []
        counters.datagrams_out += len(datagrams)
        return datagrams

    def _packed(self, to: Address, frames: list[bytes]) -> Iterator[bytes]:
        sizes = self.sizes
        limit = sizes.limit(to) if sizes.reduced or sizes.raised else sizes.configured
        group: list[bytes] = []
        size = 0
        for frame in frames:
            if group and size + len(frame) > limit:
                yield group[0] if len(group) == 1 else b"".join(group)
                group, size = [], 0
            group.append(frame)
            size += len(frame)
        yield b"".join(group)
