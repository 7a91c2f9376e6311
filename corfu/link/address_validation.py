"""Nobody is flooded: long answers leave only to an address that has shown that it hears us.

A datagram names its own sender, and can name anybody. So who is not known to hear us gets a probe
with a number that nobody can guess. It proves itself by returning that number, as every program
does with the serial of a probe; meanwhile its answer waits.
"""

from __future__ import annotations

import hashlib
import math
import random
from collections.abc import Callable

from msgspec import Struct, field

from corfu.codec import HEADER_BYTES, Encoded
from corfu.link.control import PROBE_BYTES, VALIDATION_PROBE, FragmentProbe
from corfu.link.outbox import FrameOutbox
from corfu.messages import (
    KIND_OF,
    Entries,
    GroupHeartbeatReply,
    GroupHeartbeatWanted,
    Probed,
)
from corfu.types import Address, RequestId

UNVALIDATED_BYTES_MAX = 3 * HEADER_BYTES
"""An answer up to this length leaves to anybody: a request has a header at least, and three times
what came in its name is what QUIC, too, sends to an address without proof (RFC 9000, 8.1)."""

VALID_S = 120.0
"""So long a proof counts."""

RENEW_S = 60.0
"""Who proved itself so long ago is probed again while its answers leave."""

DEFERRED_BYTES_MAX = 1 << 20
"""Answers that wait for a proof, of all addresses. What finds no room is asked for again."""

DEFERRED_S = 1.0
"""After this time an answer gives up its place: the request has been repeated, or given up."""

_REPLY_OVERHEAD_BYTES = 512
"""What a waiting answer costs beside its bytes."""

_ADDRESSES_MAX = 16_384
"""Addresses whose proofs are remembered; the one whose is oldest is forgotten first."""

_SERIAL_PERIOD_S = 60.0
"""Each such time has numbers of its own; those of the time before still count."""

_ENTRIES = KIND_OF[Entries]
_PROBED = KIND_OF[Probed]
_HEARTBEAT_REPLY, _HEARTBEAT_WANTED = KIND_OF[GroupHeartbeatReply], KIND_OF[GroupHeartbeatWanted]

_UNVALIDATED_BYTES_MAX_BY_KIND = {
    _ENTRIES: HEADER_BYTES + 20,  # lists nothing
    _HEARTBEAT_REPLY: UNVALIDATED_BYTES_MAX - HEADER_BYTES - PROBE_BYTES,
    _HEARTBEAT_WANTED: 0,
}
"""In place of `UNVALIDATED_BYTES_MAX`, where one request may get any number of answers."""


class _DeferredReplies(Struct):
    """Answers to one address, in their order, by what tells them apart."""

    since: float
    size: int = 0
    replies: dict[tuple[int, RequestId, int, int], Encoded] = field(default_factory=dict)
    requests: set[RequestId] = field(default_factory=set)


class AddressValidator:
    """Who has proven itself, and what waits for a proof."""

    def __init__(self, rng: random.Random, outbox: FrameOutbox) -> None:
        """Make one that knows nobody.

        Args:
            rng: Gives, when it is first needed, a secret that nobody may guess.
            outbox: Takes the probes.
        """
        self.on_validated: Callable[[Address, float, float], None] = lambda _to, _until, _now: None
        """Is called with who has proven itself, until when that needs no renewal, and the time."""
        self._rng = rng
        self._secret = b""
        self._outbox = outbox
        self._validated_at: dict[Address, float] = {}
        self._deferred: dict[Address, _DeferredReplies] = {}
        self._first_deferred_offset: dict[tuple[Address, RequestId], int] = {}
        """Where the first answer to a Read began that was held back."""
        self.deferred_bytes = 0
        """What waiting answers take."""

    def admit(self, to: Address, reply: Encoded, now: float) -> bool:
        """Tell whether an answer may leave now; else it waits, or is dropped for lack of room."""
        deferred = self._deferred.get(to) if self._deferred else None
        if reply.kind in (_PROBED, _HEARTBEAT_REPLY):
            # A replica asks for long answers when a unit has died, and then every trip counts. A
            # Probe is so long that this and its answer are less than three times of it.
            # A member is asked now, so that it can be called later.
            self.challenge(to, reply.request, now)
        if deferred is None or reply.request not in deferred.requests:
            limit = _UNVALIDATED_BYTES_MAX_BY_KIND.get(reply.kind, UNVALIDATED_BYTES_MAX)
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
        """Tell whether this is a later answer to a request, which has had its probe."""
        if reply.kind != _ENTRIES:
            return reply.kind == _HEARTBEAT_WANTED
        if len(self._first_deferred_offset) >= _ADDRESSES_MAX:
            del self._first_deferred_offset[next(iter(self._first_deferred_offset))]
        return reply.offset > self._first_deferred_offset.setdefault(
            (to, reply.request), reply.offset
        )

    def challenge(self, to: Address, trigger: RequestId, now: float) -> None:
        """Probe an address that has no fresh proof; once for all that leaves together."""
        challenged = self._outbox.challenged
        if to not in challenged and self._validation_age(to, now) >= RENEW_S:
            challenged.add(to)
            serial = self._serial_for(to, int(now // _SERIAL_PERIOD_S))
            self._outbox.put_probe(to, FragmentProbe(VALIDATION_PROBE, serial), trigger)

    def on_response(self, sender: Address, serial: int, now: float) -> list[Encoded]:
        """Take what an address returned; if that proves it, return what waited for it."""
        period = int(now // _SERIAL_PERIOD_S)
        if serial not in (self._serial_for(sender, period), self._serial_for(sender, period - 1)):
            return []
        self._validated_at.pop(sender, None)
        if len(self._validated_at) >= _ADDRESSES_MAX:
            del self._validated_at[next(iter(self._validated_at))]
        self._validated_at[sender] = now
        self.on_validated(sender, now + RENEW_S, now)
        return self._pop_deferred(sender)

    def _validation_age(self, to: Address, now: float) -> float:
        """Return how old a proof is."""
        return now - self._validated_at.get(to, -math.inf)

    def _serial_for(self, to: Address, period: int) -> int:
        """Return the number that this address is to return, never 0."""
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
