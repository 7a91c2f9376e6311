"""The guard: all that is unusual about the seal. Greetings, what waits for them, and refusals.

It has no timer: a greeting is repeated when more is to leave, and the link repeats requests.
"""

from __future__ import annotations

import enum
import hashlib
import ipaddress
import math
import struct
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import Struct, field, structs

from corfu import codec
from corfu.addresses import is_name, is_unspecified
from corfu.codec import NO_CLUSTER, Frame
from corfu.errors import AccessError
from corfu.keys import AccessKey, KeyName, Role, cluster_key_of, role_of
from corfu.link import cipher
from corfu.link.access import Denial, KeyPolicy, Why, denial, role_needed, role_text
from corfu.link.cipher import Sealer, make_room
from corfu.link.transfer import (
    FRAGMENT_ACK,
    FRAGMENT_PROBE,
    QUESTION,
    REFUSAL,
    FragmentProbe,
    encode_probe,
)
from corfu.messages import KIND_OF, KINDS, REPLIES, Fill, Message
from corfu.messages.kinds import ROLES
from corfu.types import Address, Epoch, Incarnation, Offset, RequestId

if TYPE_CHECKING:
    from corfu.link.core import Link

_LEAST = {number: ROLES[message] for number, message in KINDS.items()}
_LEAST |= {FRAGMENT_ACK: Role.READER, FRAGMENT_PROBE: Role.READER}

ROLE_BY_KIND = bytes(_LEAST.get(kind, 0) for kind in range(256))
ANSWER_BY_KIND = bytes(KINDS.get(kind) in REPLIES for kind in range(256))

NOTE = struct.Struct(">B24sI")
"""What it says, what about, and a number."""

_REQUEST = struct.Struct(">16sQ")


class Says(enum.IntEnum):
    """What a note says."""

    GREETING = 1
    """Give me a pass. About 8 random bytes and who is greeted; the number is a pass back."""
    GREETING_BACK = 2
    """The same, from a server that spoke plainly until it was greeted."""
    PASS = 3
    """The number is your pass. About the greeting, from where it came, and if it went astray."""
    REVOKED = 4
    """Your key is revoked; the number is a `Why`. About the greeting."""
    GREET_AGAIN = 5
    """A datagram was not taken. About its session."""
    SEEN = 6
    """A counter came twice. About its session."""
    LACKS_ROLE = 7
    """The number is 256 times the role that it takes, plus the kind. About the request."""


GREET_GAP_S = 0.02
GREETING_S = 5.0
"""So long the answer to a greeting is believed."""

DOUBT_S = 0.2
"""A greeting is unanswered for so long before the plain question, and before other keys."""

WAIT_S = 1.0
WAIT_BYTES_MAX = 1 << 20
"""What may wait for the pass of one server; eight times that for all. The rest is lost."""

REFUSALS_MAX, REFUSALS_EACH_MAX = 10, 3
"""Plain refusals in a second: in all, and to one address for one reason."""


class _Greeting(Struct):
    """One that nobody has answered with a pass. Its `nonce` was drawn at `drawn_at`."""

    nonce: bytes
    drawn_at: float
    doubt_at: float
    sent_at: float = -math.inf
    asked_at: float = -math.inf
    turn: int = 0


class _Passless(Struct):
    """Datagrams that wait for a pass, each once, in their order."""

    since: float
    size: int = 0
    datagrams: dict[bytes, None] = field(default_factory=dict)


def _mark(address: Address) -> bytes:
    """Return 8 bytes that stand for a numeric address, however it is written."""
    host = ipaddress.ip_address(address.host).packed.removeprefix(bytes(10) + b"\xff\xff")
    return hashlib.sha256(host + address.port.to_bytes(2)).digest()[:8]


class Guard:
    """Stands between a link and its socket. What arrives goes to `sealer.open` directly."""

    def __init__(
        self,
        key: AccessKey | KeyPolicy,
        link: Link,
        entropy: Callable[[int], bytes],
        sealer: type[Sealer] = Sealer,
    ) -> None:
        """Make one for a program's key, or a server's policy. Denials go to `link.denials`."""
        self.sealer = sealer(ROLE_BY_KIND, ANSWER_BY_KIND, entropy)
        self.policy: KeyPolicy | None = None
        """None in a program."""
        self.gave_pass: Callable[[Address, float], None] | None = None
        """Is told who gets a pass, and when."""
        self._link = link
        self._own_mark: bytes | None = None
        self._entropy = entropy
        self._names: list[KeyName] = []
        """The keys to greet under; the preferred one first."""
        self._greetings: dict[Address, _Greeting] = {}
        self._waiting: dict[Address, _Passless] = {}
        self._ended_at: dict[Address, float] = {}
        self._refused: list[tuple[float, Address, Why]] = []
        self._leaving: list[tuple[bytes, Address]] = []
        link.tell_askers(self._asker)
        if isinstance(key, AccessKey):
            self._names = [key.name]
            self.sealer.hold(key.name, key.secret)
        else:
            self.set_policy(key)

    def set_policy(self, policy: KeyPolicy) -> None:
        """Follow another policy from now on."""
        before, self.policy = self.policy, policy
        keys = policy.cluster_keys
        secrets = [key.secret for key in keys]
        self.sealer.serve(keys[0].cluster, secrets, sorted(policy.revoked), policy.required)
        self._names = policy.spoken
        if before is not None and (
            before.spoken[:1] != self._names[:1] or before.required > policy.required
        ):
            self.sealer.forget_way(None)
            self._greetings.clear()

    def set_address(self, own: Address) -> None:
        """Note where other servers find this one. A name or a wildcard tells nothing."""
        self._own_mark = None if is_name(own) or is_unspecified(own) else _mark(own)

    def heard(self) -> list[tuple[bytes, Address, float]]:
        """Return which key (b"": none) was last heard from where and when; servers, too."""
        return self.sealer.heard()

    def outgoing(
        self, datagrams: list[tuple[bytes, Address]], now: float
    ) -> list[tuple[bytes, Address]]:
        """Return what leaves now: of these datagrams, of those that waited, and its own."""
        sealer = self.sealer
        if sealer.has_news:
            self._take_news(now)
        if datagrams:
            self._leaving += sealer.seal(datagrams, now)
        while sealer.has_news:
            self._take_news(now)
        leaving, self._leaving = self._leaving, []
        return leaving

    def unanswered(self, to: Address, now: float) -> None:
        """Begin anew with a server that let a request expire: it may have lost the key."""
        if self.sealer.way(to)[0] and self._end_session(to, now):
            self._greet(to, now)
            self._ask_plainly(to, now)

    # Roles.

    def check(self, message: Message) -> None:
        """Raise AccessError if no server would take this from this process."""
        if self.policy is None and (takes := role_needed(message)) > self._names[0][4]:
            raise AccessError(role_text(type(message), takes, role_of(self._names[0])))

    def admit(self, message: Message, sender: Address) -> Message | None:
        """Return a message of a kind that depends on its fields, as its asker may have it."""
        name = self._asker(message.request)
        if name is None:
            return message
        if isinstance(message, Fill) and role_of(name) is Role.READER:
            end = Offset(min(message.end, message.offset + 1))
            return structs.replace(message, end=end, only_if_written=True)
        if (takes := role_needed(message)) <= role_of(name):
            return message
        about = _REQUEST.pack(*message.request)
        self._note(sender, name, Says.LACKS_ROLE, about, takes << 8 | KIND_OF[type(message)])
        return None

    def _asker(self, request: RequestId) -> KeyName | None:
        name = KeyName(request.client[:9])
        return name if self.sealer.knows(name) else None

    # News.

    def _take_news(self, now: float) -> None:
        # A burst brings the same news for each of its datagrams.
        for what, peer, name, data in dict.fromkeys(self.sealer.take_news()):
            match what:
                case cipher.NO_PASS:
                    self._wait(peer, data, now)
                    self._greet(peer, now)
                case cipher.RENEW:
                    if not self._speaks_plainly:
                        self._greet(peer, now)
                case cipher.NOTED:
                    self._take_note(peer, KeyName(name), data, now)
                case cipher.WRONG_PASS:
                    self._note(peer, name, Says.GREET_AGAIN, data)
                case cipher.SEEN:
                    self._note(peer, name, Says.SEEN, data)
                case cipher.LACKS_ROLE:
                    kind, request = data[3], data[28:52]
                    self._note(peer, name, Says.LACKS_ROLE, request, ROLE_BY_KIND[kind] << 8 | kind)
                case _:
                    assert what == cipher.PLAIN
                    for frame in codec.decode_untrusted(data).frames[:1]:
                        self._take_plain(peer, frame, now)

    @property
    def _speaks_plainly(self) -> bool:
        return self.policy is not None and not self.policy.required

    def _take_note(self, peer: Address, name: KeyName, note: bytes, now: float) -> None:
        says, about, number = NOTE.unpack(note)
        if says in (Says.GREETING, Says.GREETING_BACK):
            if self.policy is not None:
                self._welcome(peer, name, about, number, now)
            if says == Says.GREETING and self._speaks_plainly and name in self._names:
                # That server requires keys, and this one has not heard of it yet.
                self._greet(peer, now, back=name)
        elif name not in self._names:
            # No program tells a server anything.
            return
        elif (greeting := self._greeting(peer, about[:8], now)) is not None:
            if says == Says.PASS and not self._was_diverted(peer, about, number, now):
                self._passed(peer, name, number, now)
            elif says == Says.REVOKED and number in (Why.REVOKED, Why.OLD_CLUSTER_KEY):
                greeting.doubt_at, greeting.asked_at = now, now
                self._deny(denial(peer, Why(number), name))
        elif about[:8] == self.sealer.way(peer)[0]:
            if says == Says.GREET_AGAIN:
                self.sealer.forget_way(peer)
                self._greet(peer, now)
            elif says == Says.SEEN:
                self._end_session(peer, now)
        elif says == Says.LACKS_ROLE and number & 255 in KINDS and 0 < number >> 8 <= Role.SERVER:
            text = role_text(KINDS[number & 255], Role(number >> 8), role_of(name))
            self._link.denials.append(Denial(peer, text, True, RequestId(*_REQUEST.unpack(about))))

    def _note(
        self,
        to: Address,
        name: bytes,
        says: Says,
        about: bytes,
        number: int = 0,
        pass_: int | None = None,
    ) -> None:
        """Let a note leave. It needs no pass, but with one it gets through a flood."""
        if pass_ is None:
            pass_ = self.sealer.way(to)[1]
        datagram = self.sealer.seal_note(name, pass_, NOTE.pack(says, about, number))
        if datagram is not None:
            self._leaving.append((datagram, to))

    # Greetings.

    def _greet(self, to: Address, now: float, back: KeyName | None = None) -> None:
        greeting = self._greetings.get(to)
        if greeting is None or now >= greeting.sent_at + GREETING_S:
            make_room(self._greetings, to)
            greeting = self._greetings[to] = _Greeting(self._entropy(8), now, now + DOUBT_S)
        elif now >= greeting.drawn_at + GREETING_S:
            greeting.nonce, greeting.drawn_at = self._entropy(8), now
        if not self._names or now < greeting.sent_at + GREET_GAP_S:
            return
        doubts = now >= greeting.doubt_at
        # Here a plain refusal may be the cause, and both together are over three times its length.
        in_turns = self._speaks_plainly
        if doubts and in_turns and back is None and greeting.asked_at + DOUBT_S < greeting.sent_at:
            self._ask_plainly(to, now)
            return
        greeting.sent_at = now
        greeting.turn += doubts
        name = back or self._names[greeting.turn % len(self._names)]
        says = Says.GREETING if back is None else Says.GREETING_BACK
        self._note(to, name, says, greeting.nonce + _mark(to), self._give_pass(to, now))
        if doubts and not in_turns:
            self._ask_plainly(to, now)

    def _ask_plainly(self, to: Address, now: float) -> None:
        """Ask why a greeting gets no answer. It tells nothing but the key's name."""
        greeting = self._greetings[to]
        if now >= greeting.asked_at + DOUBT_S:
            greeting.asked_at = now
            asker = Incarnation(self._names[0] + bytes(7))
            request = RequestId(asker, int.from_bytes(greeting.nonce))
            self._plain(to, FRAGMENT_PROBE, request, 0, encode_probe(FragmentProbe(QUESTION, 1)))

    def _give_pass(self, to: Address, now: float) -> int:
        if self.gave_pass is not None:
            self.gave_pass(to, now)
        return self.sealer.pass_for(to, now)

    def _greeting(self, peer: Address, nonce: bytes, now: float) -> _Greeting | None:
        """Return the greeting that an answer with this nonce is for, unless it is too late."""
        greeting = self._greetings.get(peer)
        if greeting is None or greeting.nonce != nonce or now >= greeting.sent_at + GREETING_S:
            return None
        return greeting

    def _welcome(self, peer: Address, name: KeyName, about: bytes, pass_: int, now: float) -> None:
        if (why := self._why_not(name)) is None:
            astray = self._own_mark not in (None, about[8:16])
            about = about[:8] + _mark(peer) + bytes([astray])
            self._note(peer, name, Says.PASS, about, self._give_pass(peer, now), pass_)
        else:
            self._note(peer, name, Says.REVOKED, about, why, pass_)

    def _was_diverted(self, peer: Address, about: bytes, pass_: int, now: float) -> bool:
        """Tell whether a server's greeting was taken to a second one in the name of a third.

        With that pass a head's Forwards would count at the tail unit as those of the unit between.
        If only one end differs, that is address translation: rule `greeting-not-diverted`.
        """
        seen_as, astray = about[8:16], about[16]
        if astray and self._own_mark not in (None, seen_as):
            return True
        # This much can be told without knowing any own address. A server may greet itself.
        return seen_as == _mark(peer) and pass_ != self.sealer.pass_for(peer, now)

    def _passed(self, peer: Address, name: KeyName, pass_: int, now: float) -> None:
        self.sealer.set_way(peer, name, pass_, self._greetings.pop(peer).drawn_at)
        waiting = self._waiting.pop(peer, None)
        if waiting is not None and now < waiting.since + WAIT_S:
            self._leaving += self.sealer.seal([(each, peer) for each in waiting.datagrams], now)

    def _wait(self, to: Address, datagram: bytes, now: float) -> None:
        self._waiting = {at: w for at, w in self._waiting.items() if now < w.since + WAIT_S}
        waiting = self._waiting.get(to) or _Passless(now)
        in_all = sum(each.size for each in self._waiting.values())
        room = min(WAIT_BYTES_MAX - waiting.size, 8 * WAIT_BYTES_MAX - in_all)
        if len(datagram) <= room and datagram not in waiting.datagrams:
            waiting.datagrams[datagram] = None
            waiting.size += len(datagram)
            self._waiting[to] = waiting

    def _end_session(self, peer: Address, now: float) -> bool:
        """Part from a clone; at most once a second, for the server keeps every session."""
        if now < self._ended_at.get(peer, -math.inf) + 1:
            return False
        make_room(self._ended_at, peer)
        self._ended_at[peer] = now
        self.sealer.end_session(peer)
        return True

    # Refusals.

    def _why_not(self, name: KeyName) -> Why | None:
        assert self.policy is not None
        if cluster_key_of(name) in self.policy.revoked:
            return Why.OLD_CLUSTER_KEY
        if not self.sealer.knows(name):
            return Why.UNKNOWN_CLUSTER_KEY
        return Why.REVOKED if name in self.policy.revoked else None

    def _take_plain(self, peer: Address, frame: Frame, now: float) -> None:
        of_question = frame.payload[:1] == bytes([QUESTION])
        if frame.kind == REFUSAL or (frame.kind == FRAGMENT_ACK and of_question):
            if self._names and self._greeting(peer, frame.request.sequence.to_bytes(8), now):
                # A server without a key answers the question as it does any probe.
                why = frame.epoch if frame.kind == REFUSAL else Why.SERVER_WITHOUT_KEY
                if why in tuple(Why):
                    self._deny(denial(peer, Why(why), self._names[0])._replace(certain=False))
            elif self._speaks_plainly:
                self._greet(peer, now)
        elif self.policy is not None:
            asks = frame.kind == FRAGMENT_PROBE and of_question
            reason = self._why_not(KeyName(frame.request.client[:9])) if asks else Why.NO_KEY
            if reason is not None:
                self._refuse(peer, frame.request, reason, now)

    def _refuse(self, to: Address, request: RequestId, why: Why, now: float) -> None:
        self._refused = lately = [each for each in self._refused if now < each[0] + 1]
        same = sum(each[1:] == (to, why) for each in lately)
        if len(lately) < REFUSALS_MAX and same < REFUSALS_EACH_MAX:
            lately.append((now, to, why))
            self._plain(to, REFUSAL, request, why, b"")

    def _deny(self, denied: Denial) -> None:
        if self.policy is None:
            # So each later request greets, and hears the reason, too.
            self.sealer.forget_way(denied.server)
            self._waiting.pop(denied.server, None)
        self._link.denials.append(denied)

    def _plain(self, to: Address, kind: int, request: RequestId, why: int, payload: bytes) -> None:
        head = (kind, 0, 0, 1, len(payload), NO_CLUSTER)
        frame = Frame(*head, request, Epoch(why), Offset(0), payload)
        # A single question is as long as the greeting before it. The kernel would join the two, and
        # a server that cannot open the greeting would drop both.
        times = 2 if kind == FRAGMENT_PROBE else 1
        self._leaving.append((codec.encode_frame(frame) * times, to))
