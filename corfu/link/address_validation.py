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
from corfu.link.control import PASS, PROBE_BYTES, FragmentProbe
from corfu.link.outbox import FrameOutbox
from corfu.messages import (
    KIND_OF,
    Entries,
    GroupHeartbeatReply,
    GroupHeartbeatWanted,
    Probed,
)
from corfu.types import Address, RequestId

ANSWER_BYTES_MAX = 3 * HEADER_BYTES
"""An answer up to this length leaves to anybody: a request has a header at least, and three times
what came in its name is what QUIC, too, sends to an address without proof (RFC 9000, 8.1)."""

PROVEN_S = 120.0
"""So long a proof counts."""

RENEW_S = 60.0
"""Who proved itself so long ago is probed again while its answers leave."""

WAITING_BYTES_MAX = 1 << 20
"""Answers that wait for a proof, of all addresses. What finds no room is asked for again."""

WAITING_S = 1.0
"""After this time an answer gives up its place: the request has been repeated, or given up."""

_ANSWER_BYTES_MIN = 512
"""What a waiting answer costs beside its bytes."""

_PROVEN_MAX = 16_384
"""Addresses whose proofs are remembered; the one whose is oldest is forgotten first."""

_PASS_S = 60.0
"""Each such time has numbers of its own; those of the time before still count."""

_ENTRIES = KIND_OF[Entries]
_PROBED = KIND_OF[Probed]
_WORD_HEARD, _WORD_WANTED = KIND_OF[GroupHeartbeatReply], KIND_OF[GroupHeartbeatWanted]

_UNPROVEN_BYTES_MAX = {
    _ENTRIES: HEADER_BYTES + 20,  # lists nothing
    _WORD_HEARD: ANSWER_BYTES_MAX - HEADER_BYTES - PROBE_BYTES,
    _WORD_WANTED: 0,
}
"""In place of `ANSWER_BYTES_MAX`, where one request may get any number of answers."""


class _Waiting(Struct):
    """Answers to one address, in their order, by what tells them apart."""

    since: float
    size: int = 0
    answers: dict[tuple[int, RequestId, int, int], Encoded] = field(default_factory=dict)
    requests: set[RequestId] = field(default_factory=set)


class Gate:
    """Who has proven itself, and what waits for a proof."""

    def __init__(self, rng: random.Random, outbox: FrameOutbox) -> None:
        """Make one that knows nobody.

        Args:
            rng: Gives, when it is first needed, a secret that nobody may guess.
            outbox: Takes the probes.
        """
        self.proven: Callable[[Address, float, float], None] = lambda _to, _until, _now: None
        """Is called with who has proven itself, until when that needs no renewal, and the time."""
        self._rng = rng
        self._secret = b""
        self._outbox = outbox
        self._proven_at: dict[Address, float] = {}
        self._waiting: dict[Address, _Waiting] = {}
        self._read_from: dict[tuple[Address, RequestId], int] = {}
        """Where the first answer to a Read began that was held back."""
        self.waiting_bytes = 0
        """What waiting answers take."""

    def opens(self, to: Address, answer: Encoded, now: float) -> bool:
        """Tell whether an answer may leave now; else it waits, or is dropped for lack of room."""
        waiting = self._waiting.get(to) if self._waiting else None
        if answer.kind in (_PROBED, _WORD_HEARD):
            # A replica asks for long answers when a unit has died, and then every trip counts. A
            # Probe is so long that this and its answer are less than three times of it.
            # A member is asked now, so that it can be called later.
            self.ask(to, answer.request, now)
        if waiting is None or answer.request not in waiting.requests:
            most = _UNPROVEN_BYTES_MAX.get(answer.kind, ANSWER_BYTES_MAX)
            if HEADER_BYTES + answer.size <= most:
                return True
        if self._age(to, now) < PROVEN_S:
            self.ask(to, answer.request, now)
            return True
        if not self._continues(to, answer):
            self.ask(to, answer.request, now)
        self._keep(to, answer, now)
        return False

    def _continues(self, to: Address, answer: Encoded) -> bool:
        """Tell whether this is a later answer to a request, which has had its probe."""
        if answer.kind != _ENTRIES:
            return answer.kind == _WORD_WANTED
        if len(self._read_from) >= _PROVEN_MAX:
            del self._read_from[next(iter(self._read_from))]
        return answer.offset > self._read_from.setdefault((to, answer.request), answer.offset)

    def ask(self, to: Address, cause: RequestId, now: float) -> None:
        """Probe an address that has no fresh proof; once for all that leaves together."""
        probed = self._outbox.probed
        if to not in probed and self._age(to, now) >= RENEW_S:
            probed.add(to)
            serial = self._pass(to, int(now // _PASS_S))
            self._outbox.put_probe(to, FragmentProbe(PASS, serial), cause)

    def returned(self, sender: Address, serial: int, now: float) -> list[Encoded]:
        """Take what an address returned; if that proves it, return what waited for it."""
        minute = int(now // _PASS_S)
        if serial not in (self._pass(sender, minute), self._pass(sender, minute - 1)):
            return []
        self._proven_at.pop(sender, None)
        if len(self._proven_at) >= _PROVEN_MAX:
            del self._proven_at[next(iter(self._proven_at))]
        self._proven_at[sender] = now
        self.proven(sender, now + RENEW_S, now)
        return self._take(sender)

    def _age(self, to: Address, now: float) -> float:
        """Return how old a proof is."""
        return now - self._proven_at.get(to, -math.inf)

    def _pass(self, to: Address, minute: int) -> int:
        """Return the number that this address is to return, never 0."""
        self._secret = self._secret or self._rng.randbytes(16)
        name = f"{minute} {to.port} {to.host}".encode()
        digest = hashlib.blake2b(name, key=self._secret, digest_size=8).digest()
        return 1 + int.from_bytes(digest) % 0xFFFF_FFFF

    def _keep(self, to: Address, answer: Encoded, now: float) -> None:
        cost = answer.size + _ANSWER_BYTES_MIN
        while self._waiting and self.waiting_bytes + cost > WAITING_BYTES_MAX:
            oldest = next(iter(self._waiting))
            if now - self._waiting[oldest].since < WAITING_S:
                return
            self._take(oldest)
        if cost > WAITING_BYTES_MAX:
            return
        waiting = self._waiting.setdefault(to, _Waiting(now))
        key = (answer.kind, answer.request, answer.epoch, answer.offset)
        if key not in waiting.answers:
            waiting.answers[key] = answer
            waiting.requests.add(answer.request)
            waiting.size += cost
            self.waiting_bytes += cost

    def _take(self, to: Address) -> list[Encoded]:
        waiting = self._waiting.pop(to, None)
        if waiting is None:
            return []
        self.waiting_bytes -= waiting.size
        return list(waiting.answers.values())
