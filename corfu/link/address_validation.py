"""Address validation, which prevents traffic amplification with forged source addresses.

Long replies are sent only to addresses that have proved that they receive our datagrams. Any other
address first gets a probe with an unpredictable serial, and its reply is deferred. The address is
validated when it echoes the serial, as every link does for any probe.
"""

from __future__ import annotations

import hashlib
import math
import random
from collections.abc import Callable

from msgspec import Struct, field

from corfu.codec import EXTENDED_NUMBER_BYTES, HEADER_BYTES, Encoded
from corfu.link.control import PROBE_BYTES, VALIDATION_PROBE, FragmentProbe
from corfu.link.outbox import FrameOutbox
from corfu.messages import (
    KIND_OF,
    NUMBER_OF,
    Entries,
    GroupHeartbeatReply,
    GroupHeartbeatWanted,
    Probed,
    PurgeHeartbeatReply,
)
from corfu.messages.kinds import EXTENDED_KINDS
from corfu.types import Address, RequestId

UNVALIDATED_BYTES_MAX = 3 * HEADER_BYTES
"""The largest reply that is sent to an unvalidated address.

A request is at least one header long, so this limits amplification to a factor of three, as QUIC
does (RFC 9000, section 8.1).
"""

VALID_S = 120.0
"""How long a validation lasts."""

RENEW_S = 60.0
"""The age at which a validation is renewed. Replies are still sent during the renewal."""

DEFERRED_BYTES_MAX = 1 << 20
"""The limit on deferred replies for all addresses. A dropped reply is requested again."""

DEFERRED_S = 1.0
"""The age at which deferred replies may be evicted. By then the request is resent or expired."""

_REPLY_OVERHEAD_BYTES = 512
"""The overhead charged for each deferred reply, besides its length."""

_ADDRESSES_MAX = 16_384
"""The number of validated addresses remembered. The oldest validation is evicted first."""

_SERIAL_PERIOD_S = 60.0
"""Serials change with this period. Those of the previous period are still accepted."""

_ENTRIES = KIND_OF[Entries]
_PROBED = KIND_OF[Probed]
_HEARTBEAT_REPLIES = NUMBER_OF[GroupHeartbeatReply], NUMBER_OF[PurgeHeartbeatReply]
_HEARTBEAT_WANTED = KIND_OF[GroupHeartbeatWanted]
_EXTENDED_REPLY = EXTENDED_KINDS[0]

_UNVALIDATED_BYTES_MAX_BY_NUMBER = {
    _ENTRIES: HEADER_BYTES + 20,  # a reply without entries
    **dict.fromkeys(_HEARTBEAT_REPLIES, UNVALIDATED_BYTES_MAX - HEADER_BYTES - PROBE_BYTES),
    _HEARTBEAT_WANTED: 0,
}
"""Lower limits than `UNVALIDATED_BYTES_MAX`, where one request may get any number of replies."""


class _DeferredReplies(Struct):
    """The deferred replies to one address, in order, keyed by kind, request, epoch and offset."""

    since: float
    size: int = 0
    replies: dict[tuple[int, RequestId, int, int], Encoded] = field(default_factory=dict)
    requests: set[RequestId] = field(default_factory=set)


class AddressValidator:
    """Tracks validated addresses, and defers long replies to all others."""

    def __init__(self, rng: random.Random, outbox: FrameOutbox) -> None:
        """Start without validated addresses.

        Args:
            rng: The source of the secret, which is drawn on first use. It must be unpredictable.
            outbox: The outbox in which probes are queued.
        """
        self.on_validated: Callable[[Address, float, float], None] = lambda _to, _until, _now: None
        """Called with the address, its renewal time and the current time after each validation."""
        self._rng = rng
        self._secret = b""
        self._outbox = outbox
        self._validated_at: dict[Address, float] = {}
        self._deferred: dict[Address, _DeferredReplies] = {}
        self._first_deferred_offset: dict[tuple[Address, RequestId], int] = {}
        """For each Read, the start offset of its first deferred reply."""
        self.deferred_bytes = 0
        """The bytes of all deferred replies, including overhead."""

    def admit(self, to: Address, reply: Encoded, now: float) -> bool:
        """Return True if a reply may be sent now. Otherwise defer it, or drop it if out of room."""
        deferred = self._deferred.get(to) if self._deferred else None
        number = reply.kind
        if number == _EXTENDED_REPLY:
            number = int.from_bytes(reply.parts[0][:EXTENDED_NUMBER_BYTES])
        if number == _PROBED or number in _HEARTBEAT_REPLIES:
            # Validate these addresses in advance. A replica requests long replies after a unit has
            # died, when every round trip matters. A Probe is long enough that its reply and the
            # validation probe together stay below three times its size. A group member must be
            # validated before the leader can ask it for a heartbeat.
            self.challenge(to, reply.request, now)
        if deferred is None or reply.request not in deferred.requests:
            limit = _UNVALIDATED_BYTES_MAX_BY_NUMBER.get(number, UNVALIDATED_BYTES_MAX)
            if HEADER_BYTES + reply.size <= limit:
                return True
        if self._validation_age(to, now) < VALID_S:
            self.challenge(to, reply.request, now)
            return True
        if not self._is_follow_up(to, reply):
            self.challenge(to, reply.request, now)
        self._defer(to, reply, now)
        return False

    def _is_follow_up(self, to: Address, reply: Encoded) -> bool:
        """Return True if this is a further reply to a request that has already caused a probe."""
        if reply.kind != _ENTRIES:
            return reply.kind == _HEARTBEAT_WANTED
        if len(self._first_deferred_offset) >= _ADDRESSES_MAX:
            del self._first_deferred_offset[next(iter(self._first_deferred_offset))]
        return reply.offset > self._first_deferred_offset.setdefault(
            (to, reply.request), reply.offset
        )

    def challenge(self, to: Address, trigger: RequestId, now: float) -> None:
        """Probe an address unless it was validated recently; at most once per outbox flush."""
        challenged = self._outbox.challenged
        if to not in challenged and self._validation_age(to, now) >= RENEW_S:
            challenged.add(to)
            serial = self._serial_for(to, int(now // _SERIAL_PERIOD_S))
            self._outbox.put_probe(to, FragmentProbe(VALIDATION_PROBE, serial), trigger)

    def on_response(self, sender: Address, serial: int, now: float) -> list[Encoded]:
        """Check an echoed serial. If it validates the sender, return the deferred replies."""
        period = int(now // _SERIAL_PERIOD_S)
        if serial not in (self._serial_for(sender, period), self._serial_for(sender, period - 1)):
            return []
        self._validated_at.pop(sender, None)
        if len(self._validated_at) >= _ADDRESSES_MAX:
            del self._validated_at[next(iter(self._validated_at))]
        self._validated_at[sender] = now
        self.on_validated(sender, now + RENEW_S, now)
        return self._pop_deferred(sender)

    def is_validated(self, address: Address, now: float) -> bool:
        """Return True if an address has recently proved that it receives our datagrams."""
        return self._validation_age(address, now) < VALID_S

    def _validation_age(self, to: Address, now: float) -> float:
        """Return the seconds since an address was validated; infinity if it was not."""
        return now - self._validated_at.get(to, -math.inf)

    def _serial_for(self, to: Address, period: int) -> int:
        """Return the serial that this address must echo in this period. It is never 0."""
        self._secret = self._secret or self._rng.randbytes(16)
        name = f"{period} {to.port} {to.host}".encode()
        digest = hashlib.blake2b(name, key=self._secret, digest_size=8).digest()
        return 1 + int.from_bytes(digest) % 0xFFFF_FFFF

    def _defer(self, to: Address, reply: Encoded, now: float) -> None:
        cost = reply.size + _REPLY_OVERHEAD_BYTES
        while self._deferred and self.deferred_bytes + cost > DEFERRED_BYTES_MAX:
            oldest = next(iter(self._deferred))
            if now - self._deferred[oldest].since < DEFERRED_S:
                return
            self._pop_deferred(oldest)
        if cost > DEFERRED_BYTES_MAX:
            return
        deferred = self._deferred.setdefault(to, _DeferredReplies(now))
        key = (reply.kind, reply.request, reply.epoch, reply.offset)
        if key not in deferred.replies:
            deferred.replies[key] = reply
            deferred.requests.add(reply.request)
            deferred.size += cost
            self.deferred_bytes += cost

    def _pop_deferred(self, to: Address) -> list[Encoded]:
        deferred = self._deferred.pop(to, None)
        if deferred is None:
            return []
        self.deferred_bytes -= deferred.size
        return list(deferred.replies.values())
