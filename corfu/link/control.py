"""Control frames of the link: fragment acknowledgements and probes, and their encoding.

The header of both frames repeats the request id, epoch, offset and flags of the transfer that they
refer to, so a lookup never depends on an identifier that a sender could choose freely.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from corfu.errors import WireError

FRAGMENT_ACK = 240
FRAGMENT_PROBE = 241

REFUSAL = 242
"""Kind of the empty plaintext frame that denies access. Its epoch field holds the reason."""

LINK_KINDS = frozenset({FRAGMENT_ACK, FRAGMENT_PROBE, REFUSAL})
"""The frame kinds that carry no message."""

FLAG_TRANSFER = 0x8000
"""Frame flag: the receiver acknowledges the fragments. The low byte is the attempt number."""

ATTEMPT_MASK = 0x00FF

UNKNOWN, PARTIAL, COMPLETE = 0, 1, 2

KEEPALIVE_PROBE = 0
"""The `kind` of a keepalive probe. It refers to no transfer, but is answered like any probe."""

ROUTE_SEQUENCE = 1
"""The sequence number in the request id of a keepalive that requests a reply route."""

DIAGNOSTIC_PROBE = 254
"""The `kind` of a plaintext probe that asks why a handshake gets no reply."""

VALIDATION_PROBE = 255
"""The `kind` of an address validation probe. Echoing its serial proves that it was received.

A path probe has this kind too, and the size of its datagram as its offset.
"""

_PROBE = struct.Struct(">BI")
PROBE_BYTES = _PROBE.size
_ACK = struct.Struct(">BBIHHH")
ACK_BYTES_MIN = _ACK.size
PADDING_BYTES_MAX = 8192


class FragmentProbe(NamedTuple):
    """Sender's request for a `FragmentAck`, which echoes `serial` (at least 1)."""

    kind: int
    serial: int


class FragmentAck(NamedTuple):
    """Receiver's report of the fragments that have arrived of a message of type `kind`.

    All fragments below `base` have arrived. `bits` is a bitmap of the next `covered` fragments, in
    which bit 0 is fragment `base`. Later fragments are not reported. `serial` is the serial of the
    answered probe. If it is 0, `trigger` is the fragment whose arrival caused the ack. In the
    answer to a keepalive or validation probe, it is the receive buffer's size in KiB, or 0.
    """

    kind: int
    state: int
    serial: int
    base: int
    covered: int
    trigger: int
    bits: int


def gaps_in(ack: FragmentAck) -> list[int]:
    """Return the numbers of the fragments that the ack's bitmap reports as missing."""
    return [ack.base + bit for bit in range(ack.covered) if not ack.bits >> bit & 1]


def encode_probe(probe: FragmentProbe) -> bytes:
    """Encode a probe's payload."""
    return _PROBE.pack(*probe)


def decode_probe(payload: bytes | memoryview) -> FragmentProbe:
    """Decode a probe's payload; raises WireError."""
    if len(payload) != _PROBE.size:
        raise WireError(f"probe payload has length {len(payload)}: expected {_PROBE.size}")
    probe = FragmentProbe(*_PROBE.unpack(payload))
    if not probe.serial:
        raise WireError("probe serial is 0: expected at least 1")
    return probe


def encode_ack(ack: FragmentAck) -> bytes:
    """Encode an ack's payload."""
    assert ack.bits >> ack.covered == 0
    head = _ACK.pack(ack.kind, ack.state, ack.serial, ack.base, ack.covered, ack.trigger)
    return head + ack.bits.to_bytes((ack.covered + 7) // 8, "little")


def encode_padding(size: int) -> bytes:
    """Return an ack's payload of `size` bytes that all versions ignore, because its serial is 0."""
    assert ACK_BYTES_MIN <= size <= PADDING_BYTES_MAX
    return encode_ack(FragmentAck(VALIDATION_PROBE, UNKNOWN, 0, 0, 8 * (size - _ACK.size), 0, 0))


def decode_ack(payload: bytes | memoryview) -> FragmentAck:
    """Decode an ack's payload; raises WireError."""
    if len(payload) < _ACK.size:
        raise WireError(f"ack payload has length {len(payload)}: expected at least {_ACK.size}")
    kind, state, serial, base, covered, trigger = _ACK.unpack_from(payload)
    if len(payload) != _ACK.size + (covered + 7) // 8 or state > COMPLETE:
        raise WireError(
            f"ack has length {len(payload)} and state {state}: expected a bitmap length "
            f"that matches covered={covered}, and a state of at most {COMPLETE}"
        )
    bits = int.from_bytes(payload[_ACK.size :], "little")
    if bits >> covered:
        raise WireError(f"ack bitmap has bits set at or above covered={covered}: they must be 0")
    return FragmentAck(kind, state, serial, base, covered, trigger, bits)


def is_transfer(flags: int) -> bool:
    """Return True if the flags mark a transfer and contain no unknown bits."""
    return bool(flags & FLAG_TRANSFER) and not flags & ~(FLAG_TRANSFER | ATTEMPT_MASK)
