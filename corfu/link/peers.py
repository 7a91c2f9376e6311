"""What a link knows of those at the other end, and what it may send them.

`Peer` has round trips, the window and the budget for repetitions; `FrameOutbox` what is to leave;
`Gate` who has shown that it hears us; `Greetings` who may have to answer unasked; `HeldBytes` what
large answers take; `Strangers` who came from another cluster.

Sources: RFC 6298 (retransmission timer), RFC 8085 section 3.1 (a window even for UDP), RFC 5681
section 3.1 (how it grows), Bronson et al., Metastable Failures in Distributed Systems, HotOS 2021
(why repetitions need a budget).
"""

from __future__ import annotations

import hashlib
import math
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from msgspec import Struct, field

from corfu.codec import HEADER_BYTES, NO_CLUSTER, Encoded, Frame, encode_frame, encode_whole
from corfu.config import LinkSettings
from corfu.keys import KeyName
from corfu.link.transfer import (
    FRAGMENT_PROBE,
    PASS,
    PROBE_BYTES,
    Ask,
    BodyTransfer,
    FragmentProbe,
    LinkCounters,
    encode_probe,
    fragment_frame,
    fragments_of,
)
from corfu.messages import (
    KIND_OF,
    KINDS,
    REPLIES,
    Entries,
    GroupHeartbeatReply,
    GroupHeartbeatWanted,
    PaxosMessage,
    Probed,
    Rejected,
    Rejection,
)
from corfu.types import Address, ClusterId, Epoch, Incarnation, Offset, RequestId

WINDOW_STEP_BYTES = 64 << 10
"""What the window grows by while one window of bytes is answered. To a peer that is far away it
doubles until it has once been halved."""

QUEUE_S_MAX = 0.1
"""A window stays as it is while round trips are so much longer than the shortest one. What is sent
waits in some queue then: more of it would wait longer, and keep others waiting. Only for peers that
are far away: on one machine each would stop at another size, and the least one would be slow."""

SHORTEST_S = 10.0
"""So long the shortest round trip counts: the path may have become a longer one."""

FAR_S = 0.005
"""A peer is far away if no round trip was ever shorter. Nearer ones are on the same machine or
beside it: what takes longer there is not lost but late, and sent again would make them later."""

FAR_TIMEOUT_S_MIN = 0.01
"""The least timeout for peers that are far away; for others it is a setting."""

LOST_SHARE = 50
"""One lost byte for so many that were answered does not halve the window: a path that is full drops
more, and one that is only bad would never be used."""

SPARE_BYTES_MAX = 16 << 10
"""So much may be lost at once without that."""

RETRIES_PER_S = 20.0
"""Allowance beside the ratio, so that a peer that answers nothing is still asked again."""

BACKOFF_MAX = 8
JITTER = 0.25


class Peer:
    """State towards one address."""

    __slots__ = (
        "_answered",
        "_answered_at",
        "_backoff",
        "_enough",
        "_halved_at",
        "_nearest",
        "_overdue_at",
        "_retries",
        "_retries_at",
        "_rng",
        "_settings",
        "_shortest",
        "_shortest_at",
        "_spare",
        "_timeout",
        "_variance",
        "flight",
        "heard_at",
        "long_at",
        "mean",
        "sent",
        "waiting",
        "window",
    )

    def __init__(
        self, settings: LinkSettings, rng: random.Random, now: float, *, here: bool = False
    ) -> None:
        """Make one of which nothing is known, but perhaps that it is on this machine (`here`)."""
        self._settings = settings
        self._rng = rng
        self._timeout = settings.retransmit_s_initial
        self._variance = 0.0
        self._backoff = 0
        self.sent = 0
        """How many requests have left for the first time."""
        self._answered = 0
        self._answered_at = -1.0
        self._overdue_at = self._halved_at = -1.0
        self._shortest = math.inf
        # A machine that has much to do makes its own processes look far away.
        self._nearest = 0.0 if here else math.inf
        self._shortest_at = now
        self._spare = SPARE_BYTES_MAX
        self._enough = settings.window_bytes_max
        self._retries = float(settings.retry_budget_burst)
        self._retries_at = now
        self.heard_at = -math.inf
        """When it has answered or acknowledged anything last."""
        self.long_at = -math.inf
        """When a part of a long answer came from it last."""
        self.mean: float | None = None
        """Smoothed round trip in seconds; None before the first sample."""
        self.window = settings.window_bytes_initial
        self.flight = 0
        self.waiting: deque[Ask | BodyTransfer] = deque()

    @property
    def idle(self) -> bool:
        """Nothing is under way to this peer: it can be forgotten."""
        return not self.flight and not self.waiting

    def fits(self, size: int) -> bool:
        """Tell whether `size` more bytes may be in flight; something always may."""
        return not self.flight or self.flight + size <= self.window

    def took_off(self, size: int) -> None:
        """Count bytes as in flight."""
        self.flight += size

    def landed(self, size: int, *, answered: bool) -> None:
        """Count bytes as out of flight; `answered` lets the window grow."""
        if answered:
            self._spare = min(SPARE_BYTES_MAX, self._spare + size // LOST_SHARE)
            # A window that is not used proves nothing and does not grow (RFC 7661).
            if 2 * self.flight > self.window and not self._waits_in_queue:
                doubles = self._is_far and self.window < self._enough
                step = size if doubles else max(1, WINDOW_STEP_BYTES * size // self.window)
                self.window = min(self._settings.window_bytes_max, self.window + step)
        self.flight -= size
        assert self.flight >= 0

    @property
    def _waits_in_queue(self) -> bool:
        waits = self.mean is not None and self.mean > self._shortest + QUEUE_S_MAX
        return self._is_far and waits

    @property
    def _is_far(self) -> bool:
        return self._nearest > FAR_S

    def answered(self, number: int, now: float) -> None:
        """Note that the request which left as that many-th was answered."""
        self._answered_at = now
        self._answered = max(self._answered, number)

    def answers_within(self, seconds: float, now: float) -> bool:
        """Tell whether it has answered or acknowledged anything for so long.

        Only then what waits for the window has more time: else all that waits for a peer that is
        gone would be given up one window after the other.
        """
        return now < self.heard_at + seconds

    def is_behind(self, number: int, now: float) -> bool:
        """Tell whether the peer works on what was sent before the request of that number.

        It has answered something lately, and nothing that was sent later: then it has yet to come
        to this one, most likely, and to send that again would make it slower still.
        """
        return number > self._answered and now - self._answered_at < self._timeout

    def sample(self, round_trip_s: float, now: float) -> None:
        """Take a measured round trip. Karn: never one of something that was sent twice."""
        settings = self._settings
        if round_trip_s <= self._shortest or now > self._shortest_at + SHORTEST_S:
            self._shortest, self._shortest_at = round_trip_s, now
        if self.mean is None:
            self.mean, self._variance = round_trip_s, round_trip_s / 2
        else:
            self._variance += (abs(round_trip_s - self.mean) - self._variance) / 4
            self.mean += (round_trip_s - self.mean) / 8
        # However even round trips are, the next one may take a little longer.
        timeout = self.mean + max(4 * self._variance, self.mean / 4)
        self._nearest = min(self._nearest, round_trip_s)
        least = settings.retransmit_s_min
        if self._is_far:
            least = min(least, FAR_TIMEOUT_S_MIN)
        self._timeout = min(max(timeout, least), settings.retransmit_s_max)
        self._backoff = 0

    def interval(self, repetitions: int) -> float:
        """Return how long to wait for an answer after so many repetitions, with jitter.

        The peer's own backoff counts too and lasts until the next sample (RFC 6298, 5.5 to
        5.7): else, after round trips have grown, everything would be sent twice for ever
        and nothing could be sampled. One timeout of a peer far away does not tell that:
        something was lost.
        """
        doublings = min(max(repetitions, self._backoff - self._is_far), BACKOFF_MAX)
        waited = min(self._timeout * (1 << doublings), self._settings.retransmit_s_max)
        return waited * (1 + JITTER * self._rng.random())

    def timed_out(self, size: int, now: float) -> None:
        """Note that the answer to so many bytes did not come in time."""
        if now >= self._overdue_at + self._timeout:
            self._overdue_at = now
            self._backoff = min(self._backoff + 1, BACKOFF_MAX)
        # The first timeout is only a guess: all that it can tell is that the path is longer.
        if self.mean is not None:
            self.lost(size, now)

    def lacked(self, size: int, now: float) -> None:
        """Note that the peer said in time which bytes did not arrive: trips are as they were."""
        self._backoff = 0
        self.lost(size, now)

    def lost(self, size: int, now: float) -> None:
        """Note bytes that did not arrive; if they are many, the window halves, once for all."""
        many = size > self._spare
        self._spare = max(0, self._spare - size)
        if many and now >= self._halved_at + self._timeout:
            self._halved_at = now
            self.window = max(self._settings.window_bytes_min, self.window // 2)
            self._enough = self.window

    def earn_retry(self) -> None:
        """Note a first send."""
        allowance = self._settings.retry_budget_burst
        self._retries = min(allowance, self._retries + self._settings.retry_budget_ratio)

    def spend_retry(self, now: float) -> bool:
        """Take one repetition from the budget; False if there is none."""
        earned = max(0.0, now - self._retries_at) * RETRIES_PER_S
        self._retries = min(self._settings.retry_budget_burst, self._retries + earned)
        self._retries_at = now
        if self._retries < 1:
            return False
        self._retries -= 1
        return True


# Frames on their way out, packed into datagrams.

_NO_TRANSFER = Frame(
    0, 0, 0, 1, 0, NO_CLUSTER, RequestId(Incarnation(bytes(16)), 0), Epoch(0), Offset(0), b""
)


KEPT_BYTES_MAX = 4 << 20
"""Bursts of several fragments that are kept, the newest ones: what is lost of them is sent again
when the receiver says so, and nobody has to wait until the whole message is."""


class MessageKey(NamedTuple):
    """What a receiver names when it says what it lacks."""

    to: Address
    kind: int
    request: RequestId
    epoch: Epoch
    offset: Offset


class _Kept(Struct):
    """A burst, and how many of its frames may be sent again: as many as it has."""

    frames: list[bytes]
    size: int
    left: int


class FrameOutbox:
    """Frames per peer, in order. `cluster` is stamped on every frame made from now on."""

    __slots__ = (
        "_counters",
        "_datagram_bytes_max",
        "_frames",
        "_kept",
        "_kept_bytes",
        "asker",
        "cluster",
        "probed",
    )

    def __init__(
        self, cluster: ClusterId | None, datagram_bytes_max: int, counters: LinkCounters
    ) -> None:
        self.cluster = cluster or NO_CLUSTER
        self._datagram_bytes_max = datagram_bytes_max
        self._counters = counters
        self._frames: dict[Address, list[bytes]] = {}
        self._kept: dict[MessageKey, _Kept] = {}
        self._kept_bytes = 0
        self.asker: Callable[[RequestId], KeyName | None] = lambda _request: None
        self.probed: set[Address] = set()
        """Who is asked to prove that it hears us, with what is to leave now."""

    def burst(self, wire: Encoded) -> list[bytes]:
        """Return all frames of a message."""
        size = wire.size
        if HEADER_BYTES + size <= self._datagram_bytes_max:
            return [encode_whole(wire, self.cluster)]
        layout = fragments_of(size, self._datagram_bytes_max)
        body = memoryview(wire.body)
        cluster = self.cluster
        return [fragment_frame(wire, body, cluster, 0, n, layout) for n in range(layout[0])]

    def put(self, to: Address, frame: bytes) -> None:
        """Let a frame leave with the next datagrams."""
        frames = self._frames.get(to)
        if frames is None:
            self._frames[to] = [frame]
        else:
            frames.append(frame)

    def put_burst(self, to: Address, wire: Encoded, frames: list[bytes]) -> None:
        """Let all frames of a message leave with the next datagrams."""
        self._frames.setdefault(to, []).extend(frames)
        if len(frames) > 1:
            self._keep(MessageKey(to, wire.kind, wire.request, wire.epoch, wire.offset), frames)

    def put_missing(self, key: MessageKey, gaps: list[int]) -> int:
        """Let leave again what a receiver lacks of a burst; returns its bytes."""
        kept = self._kept.get(key)
        if kept is None:
            return 0
        frames = [kept.frames[number] for number in gaps if number < len(kept.frames)][: kept.left]
        if not frames:
            return 0
        kept.left -= len(frames)
        self._frames.setdefault(key.to, []).extend(frames)
        self._counters.retransmits += len(frames)
        return sum(map(len, frames))

    def _keep(self, key: MessageKey, frames: list[bytes]) -> None:
        before = self._kept.pop(key, None)
        size = sum(map(len, frames))
        self._kept[key] = _Kept(frames, size, len(frames))
        self._kept_bytes += size - (0 if before is None else before.size)
        while self._kept_bytes > KEPT_BYTES_MAX:
            self._kept_bytes -= self._kept.pop(next(iter(self._kept))).size

    def put_control(self, to: Address, kind: int, about: Frame, payload: bytes) -> None:
        """Let a link's own frame leave, about the transfer that `about` belongs to."""
        head = (kind, about.flags, 0, 1, len(payload), self.cluster)
        frame = Frame(*head, about.request, about.epoch, about.offset, payload)
        self.put(to, encode_frame(frame))

    def put_probe(self, to: Address, probe: FragmentProbe, cause: RequestId) -> None:
        """Let a probe about no transfer leave, under the key of a request, if that names one."""
        about = _NO_TRANSFER
        if (name := self.asker(cause)) is not None:
            about = about._replace(request=RequestId(Incarnation(name.ljust(16, b"\0")), 0))
        self.put_control(to, FRAGMENT_PROBE, about, encode_probe(probe))

    @property
    def is_empty(self) -> bool:
        """Nothing is to leave."""
        return not self._frames

    def take(self) -> list[tuple[bytes, Address]]:
        """Return and forget the datagrams to send: per peer in order, frames packed together."""
        if not self._frames:
            return []
        self.probed.clear()
        queued, self._frames = self._frames, {}
        datagrams: list[tuple[bytes, Address]] = []
        counters = self._counters
        for to, frames in queued.items():
            counters.frames_out += len(frames)
            for datagram in frames if len(frames) == 1 else self._packed(frames):
                counters.bytes_out += len(datagram)
                datagrams.append((datagram, to))
        counters.datagrams_out += len(datagrams)
        return datagrams

    def _packed(self, frames: list[bytes]) -> Iterator[bytes]:
        group: list[bytes] = []
        size = 0
        for frame in frames:
            if group and size + len(frame) > self._datagram_bytes_max:
                yield group[0] if len(group) == 1 else b"".join(group)
                group, size = [], 0
            group.append(frame)
            size += len(frame)
        yield b"".join(group)


# Nobody is flooded: long answers leave only to an address that has shown that it hears us.
#
# A datagram names its own sender, and can name anybody. So who is not known to hear us gets a probe
# with a number that nobody can guess. It proves itself by returning that number, as every program
# does with the serial of a probe; meanwhile its answer waits.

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


# Greetings: a small datagram now and then to each address that may have to answer unasked.
#
# A chain's tail unit answers what its head was asked. A firewall that remembers who spoke to whom
# lets that answer through only if the client has sent something to the tail unit lately.

GREET_S = 25.0
"""Linux forgets who spoke to whom after 30 s of silence (nf_conntrack_udp_timeout)."""

AGAIN_S = 0.25
"""A greeting that nobody answers is repeated after this time, then after twice that, and so on."""

_EARLY_S = 5.0
"""What is due so soon leaves with what is due now: an idle program wakes up once for all."""


class _Greeted(Struct):
    """An address: when its next greeting is due, and how long the pause after that one is."""

    due: float
    pause: float = AGAIN_S
    sent_at: float | None = None
    """When the greeting left that nobody has answered yet."""


class Greetings:
    """Whom to greet, and when next."""

    __slots__ = ("_greeted", "deadline")

    def __init__(self) -> None:
        self.deadline = math.inf
        """When the next greeting is due."""
        self._greeted: dict[Address, _Greeted] = {}

    def keep(self, addresses: Iterable[Address], now: float) -> None:
        """Greet these from now on, and no others; who is greeted already is not sooner."""
        before = self._greeted
        self._greeted = {to: before.get(to) or _Greeted(now) for to in addresses}
        self._look()

    def take_due(self, now: float) -> list[Address]:
        """Return whom to greet now."""
        if now < self.deadline:
            return []
        found = []
        for to, greeted in self._greeted.items():
            calm = greeted.sent_at is None or greeted.pause >= GREET_S
            if greeted.due <= now + (_EARLY_S if calm else 0):
                found.append(to)
                greeted.due, greeted.sent_at = now + greeted.pause, now
                greeted.pause = min(2 * greeted.pause, GREET_S)
        self._look()
        return found

    def answered(self, sender: Address) -> None:
        """Note that a greeting has arrived: its answer has come back."""
        greeted = self._greeted.get(sender)
        if greeted is not None and greeted.sent_at is not None:
            greeted.due = greeted.sent_at + GREET_S
            greeted.pause, greeted.sent_at = AGAIN_S, None
            self._look()

    def _look(self) -> None:
        self.deadline = min([greeted.due for greeted in self._greeted.values()], default=math.inf)


# How many bytes of large one-way messages are held until they have arrived: a bound for a server.
#
# Whoever asks for many large entries and then falls silent must not fill its memory, nor keep out
# the answers to others, nor what units send each other.

_ANSWERS = frozenset(KIND_OF[message] for message in REPLIES)


class HeldBytes:
    """Counts them: all, those of answers, and those of answers to each address."""

    __slots__ = ("_answers", "_answers_to", "_most", "bytes")

    def __init__(self, most: int) -> None:
        self._most = most
        self.bytes = 0
        """All of them."""
        self._answers = 0
        self._answers_to: dict[Address, int] = {}

    def has_room(self, to: Address, wire: Encoded) -> bool:
        """Tell whether another message may be held."""
        size, most = wire.size, self._most
        if wire.kind in _ANSWERS:
            own = self._answers_to.get(to, 0)
            # One alone always may.
            if self._answers + size > most // 2 or (own and own + size > most // 8):
                return False
        return self.bytes + size <= most

    def add(self, to: Address, wire: Encoded) -> None:
        """Count a message as held."""
        self._count(to, wire, wire.size)

    def remove(self, to: Address, wire: Encoded) -> None:
        """Count it no more."""
        self._count(to, wire, -wire.size)

    def _count(self, to: Address, wire: Encoded, size: int) -> None:
        self.bytes += size
        if wire.kind in _ANSWERS:
            self._answers += size
            own = self._answers_to.pop(to, 0) + size
            if own:
                self._answers_to[to] = own


# Processes of another cluster at an address where one of the own was expected.
#
# Pure. A server refuses what they ask, so that they hear at once why nobody answers them; and who
# gets such a refusal can tell which cluster is there instead.

REFUSALS_GAP_S = 0.01
"""At most one refusal in this time: whoever floods a server with wrong requests gets no flood."""

_MET_MAX = 100
"""So many are told of; a process that met more has said enough."""

_ASKED = frozenset(
    number
    for number, message in KINDS.items()
    if message not in REPLIES and not issubclass(message, PaxosMessage)
)


class Stranger(NamedTuple):
    """Somebody of another cluster.

    Attributes:
        address: From where it spoke.
        cluster: Its cluster.
        request: What it answered.
        new: Nobody of that cluster was met at that host before.
    """

    address: Address
    cluster: ClusterId
    request: RequestId
    new: bool


class Strangers:
    """Those that one link has met; `waiting` are to be told of, with `take`."""

    def __init__(self) -> None:
        self._met: set[tuple[str, ClusterId]] = set()
        self.waiting: list[Stranger] = []
        self._refuse_from = 0.0

    def meet(self, frame: Frame, sender: Address, now: float) -> Rejected | None:
        """Note whose frame this is; return what to answer, if anything."""
        if frame.cluster == NO_CLUSTER or frame.kind not in KINDS:
            return None
        who = sender.host, frame.cluster
        new = who not in self._met and len(self._met) < _MET_MAX
        if new:
            self._met.add(who)
        answers = KINDS[frame.kind] in REPLIES
        if new or answers:
            self.waiting.append(Stranger(sender, frame.cluster, frame.request, new))
        if frame.kind not in _ASKED or now < self._refuse_from:
            return None
        self._refuse_from = now + REFUSALS_GAP_S
        return Rejected(frame.request, Epoch(0), Rejection.FOREIGN, "")

    def take(self) -> list[Stranger]:
        """Return and forget those met since the last call."""
        waiting, self.waiting = self.waiting, []
        return waiting
