"""Handshakes and authentication failures of encrypted links.

A sender needs a cookie from a server before the server accepts its datagrams. It gets one by
sending a hello, and holds its datagrams meanwhile. There is no timer: the hello is repeated when
there is more to send, and the link retransmits requests.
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
from corfu.admin_changes import change_of
from corfu.cluster.addresses import is_name, is_unspecified
from corfu.codec import NO_CLUSTER, Frame
from corfu.errors import AccessError
from corfu.keys import AccessKey, KeyName, Role, cluster_key_of, role_of
from corfu.link import cipher
from corfu.link.access import Denial, DenialReason, KeyPolicy, denial, role_needed, role_text
from corfu.link.cipher import DatagramCipher, evict_for
from corfu.link.control import (
    DIAGNOSTIC_PROBE,
    FRAGMENT_ACK,
    FRAGMENT_PROBE,
    REFUSAL,
    FragmentProbe,
    encode_probe,
)
from corfu.messages import KIND_OF, KINDS, REPLY_KINDS, ROLE_OF_KIND, AdminChange, Fill, Message
from corfu.types import Address, Epoch, Incarnation, Offset, RequestId

if TYPE_CHECKING:
    from corfu.link.core import Link

_MIN_ROLES = ROLE_OF_KIND | {FRAGMENT_ACK: Role.READER, FRAGMENT_PROBE: Role.READER}

ROLE_BY_KIND = bytes(_MIN_ROLES.get(kind, 0) for kind in range(256))
ANSWER_BY_KIND = bytes(kind in REPLY_KINDS for kind in range(256))

CONTROL_BODY = struct.Struct(">B24sI")
"""Body of a control message: its `ControlType`, a subject and a number."""

_REQUEST = struct.Struct(">16sQ")


class ControlType(enum.IntEnum):
    """Type of a control message, which defines the meaning of its subject and number."""

    HELLO = 1
    """Requests a cookie. Subject: nonce and destination. Number: a cookie for the reply."""
    HELLO_BACK = 2
    """Like `HELLO`, from a server that used plaintext until it received a hello."""
    COOKIE = 3
    """The number is the cookie. Subject: the hello's nonce and source, and a misdirected flag."""
    REVOKED = 4
    """The key is revoked. Subject: that of the hello. Number: a `DenialReason`."""
    HELLO_AGAIN = 5
    """A datagram was rejected, so a new handshake is needed. Subject: its session."""
    REPLAYED = 6
    """A counter was received twice. Subject: its session."""
    LACKS_ROLE = 7
    """The role is too low. Subject: the request id. Number: 256 * required role + kind."""


HELLO_GAP_S = 0.02
HANDSHAKE_S = 5.0
"""Time for which a reply to a hello is accepted."""

DIAGNOSE_AFTER_S = 0.2
"""Time without a reply to a hello before sending a plaintext probe and trying other keys."""

WAIT_S = 1.0
WAIT_BYTES_MAX = 1 << 20
"""Bytes held for one server's cookie, and 8 times that in total. The rest is dropped."""

REFUSALS_MAX, REFUSALS_EACH_MAX = 10, 3
"""Plaintext refusals allowed per second: in total, and per address and reason."""


class _Handshake(Struct):
    """A handshake that is waiting for its cookie. Its `nonce` was drawn at `drawn_at`."""

    nonce: bytes
    drawn_at: float
    diagnose_at: float
    sent_at: float = -math.inf
    asked_at: float = -math.inf
    turn: int = 0


class _HeldDatagrams(Struct):
    """Datagrams that are waiting for a cookie, in order and without duplicates."""

    since: float
    size: int = 0
    datagrams: dict[bytes, None] = field(default_factory=dict)


def _address_digest(address: Address) -> bytes:
    """Return an 8-byte digest of a numeric address that is independent of its notation."""
    host = ipaddress.ip_address(address.host).packed.removeprefix(bytes(10) + b"\xff\xff")
    return hashlib.sha256(host + address.port.to_bytes(2)).digest()[:8]


class Handshaker:
    """Encrypts a link's outgoing datagrams, performs handshakes and reports denials.

    Incoming datagrams go directly to the cipher, which queues events for this class.
    """

    def __init__(
        self,
        key: AccessKey | KeyPolicy,
        link: Link,
        entropy: Callable[[int], bytes],
        datagram_cipher: type[DatagramCipher] = DatagramCipher,
    ) -> None:
        """`key` is a client's key or a server's policy. Denials go to `link.denials`."""
        self.cipher = datagram_cipher(ROLE_BY_KIND, ANSWER_BY_KIND, entropy)
        self.policy: KeyPolicy | None = None
        """The server's policy, or None in a client."""
        self.on_cookie_issued: Callable[[Address, float], None] | None = None
        """Called with the address and the time whenever a cookie is issued."""
        self._link = link
        self._own_digest: bytes | None = None
        self._entropy = entropy
        self._names: list[KeyName] = []
        """The keys to use for hellos, with the preferred one first."""
        self._handshakes: dict[Address, _Handshake] = {}
        self._waiting: dict[Address, _HeldDatagrams] = {}
        self._ended_at: dict[Address, float] = {}
        self._refused: list[tuple[float, Address, DenialReason]] = []
        self._outgoing: list[tuple[bytes, Address]] = []
        link.set_key_lookup(self._key_of_request)
        if isinstance(key, AccessKey):
            self._names = [key.name]
            self.cipher.set_client_key(key.name, key.secret)
        else:
            self.set_policy(key)

    def set_policy(self, policy: KeyPolicy) -> None:
        """Switch to a new key policy."""
        before, self.policy = self.policy, policy
        keys = policy.cluster_keys
        secrets = [key.secret for key in keys]
        self.cipher.set_server_keys(
            keys[0].cluster, secrets, sorted(policy.revoked), policy.required
        )
        self._names = policy.outgoing_keys
        if before is not None and (
            before.outgoing_keys[:1] != self._names[:1] or before.required > policy.required
        ):
            self.cipher.forget_route(None)
            self._handshakes.clear()

    def set_address(self, own: Address) -> None:
        """Record the address at which other servers reach this one, if it is a specific IP."""
        self._own_digest = None if is_name(own) or is_unspecified(own) else _address_digest(own)

    def last_seen(self) -> list[tuple[bytes, Address, float]]:
        """Return the last time that each key (b"" for none) was seen from each address."""
        return self.cipher.last_seen()

    def outgoing(
        self, datagrams: list[tuple[bytes, Address]], now: float
    ) -> list[tuple[bytes, Address]]:
        """Return the datagrams to send now: new ones, released held ones and control messages."""
        datagram_cipher = self.cipher
        if datagram_cipher.has_events:
            self._handle_events(now)
        if datagrams:
            self._outgoing += datagram_cipher.encrypt(datagrams, now)
        # Encryption raises events too. A loop might never end, since a data-path thread adds more.
        if datagram_cipher.has_events:
            self._handle_events(now)
        outgoing_now, self._outgoing = self._outgoing, []
        return outgoing_now

    def unanswered(self, to: Address, now: float) -> None:
        """Redo the handshake with a server after a timeout, since it may have lost the key."""
        if self.cipher.route(to)[0] and self._end_session(to, now):
            self._send_hello(to, now)
            self._send_plaintext_probe(to, now)

    # Roles.

    def check(self, message: Message) -> None:
        """Raise AccessError if this client's role does not allow the message."""
        if self.policy is None and (needed := role_needed(message)) > self._names[0][4]:
            named = change_of(message) if isinstance(message, AdminChange) else message
            raise AccessError(role_text(type(named), needed, role_of(self._names[0])))

    def admit(self, message: Message, sender: Address) -> Message | None:
        """Check a message whose required role depends on its fields.

        Returns the message, restricted to what its sender may do, or None if it is refused.
        """
        name = self._key_of_request(message.request)
        if name is None:
            return message
        if isinstance(message, Fill) and role_of(name) is Role.READER:
            end = Offset(min(message.end, message.offset + 1))
            return structs.replace(message, end=end, only_if_written=True)
        if (needed := role_needed(message)) <= role_of(name):
            return message
        subject = _REQUEST.pack(*message.request)
        self._send_control(
            sender, name, ControlType.LACKS_ROLE, subject, needed << 8 | KIND_OF[type(message)]
        )
        return None

    def _key_of_request(self, request: RequestId) -> KeyName | None:
        name = KeyName(request.client[:9])
        return name if self.cipher.knows_key(name) else None

    # Events from the cipher.

    def _handle_events(self, now: float) -> None:
        # Deduplicate: a burst produces the same event for each of its datagrams.
        for event, peer, name, data in dict.fromkeys(self.cipher.take_events()):
            match event:
                case cipher.NO_COOKIE:
                    self._hold(peer, data, now)
                    self._send_hello(peer, now)
                case cipher.RENEW:
                    if not self._allows_plaintext:
                        self._send_hello(peer, now)
                case cipher.CONTROL_RECEIVED:
                    self._handle_control(peer, KeyName(name), data, now)
                case cipher.WRONG_COOKIE:
                    self._send_control(peer, name, ControlType.HELLO_AGAIN, data)
                case cipher.REPLAYED:
                    self._send_control(peer, name, ControlType.REPLAYED, data)
                case cipher.LACKS_ROLE:
                    kind, request = data[3], data[28:52]
                    self._send_control(
                        peer, name, ControlType.LACKS_ROLE, request, ROLE_BY_KIND[kind] << 8 | kind
                    )
                case _:
                    assert event == cipher.PLAINTEXT
                    for frame in codec.decode_untrusted(data).frames[:1]:
                        self._handle_plaintext(peer, frame, now)

    @property
    def _allows_plaintext(self) -> bool:
        return self.policy is not None and not self.policy.required

    def _handle_control(self, peer: Address, name: KeyName, control: bytes, now: float) -> None:
        control_type, subject, number = CONTROL_BODY.unpack(control)
        peer = self._asked_address(peer, subject[:8])
        if control_type in (ControlType.HELLO, ControlType.HELLO_BACK):
            if self.policy is not None:
                self._answer_hello(peer, name, subject, number, now)
            if control_type == ControlType.HELLO and self._allows_plaintext and name in self._names:
                # That server requires keys, and this one has not learned of that yet.
                self._send_hello(peer, now, back=name)
        elif name not in self._names:
            # Servers accept no other control messages from clients.
            return
        elif (handshake := self._pending_handshake(peer, subject[:8], now)) is not None:
            if control_type == ControlType.COOKIE and not self._was_diverted(
                peer, subject, number, now
            ):
                self._complete_handshake(peer, name, number, now)
            elif control_type == ControlType.REVOKED and number in (
                DenialReason.REVOKED,
                DenialReason.OLD_CLUSTER_KEY,
            ):
                handshake.diagnose_at, handshake.asked_at = now, now
                self._deny(denial(peer, DenialReason(number), name))
        elif subject[:8] == self.cipher.route(peer)[0]:
            if control_type == ControlType.HELLO_AGAIN:
                self.cipher.forget_route(peer)
                self._send_hello(peer, now)
            elif control_type == ControlType.REPLAYED:
                self._end_session(peer, now)
        elif (
            control_type == ControlType.LACKS_ROLE
            and number & 255 in ROLE_OF_KIND
            and 0 < number >> 8 <= Role.SERVER
        ):
            text = role_text(KINDS.get(number & 255), Role(number >> 8), role_of(name))
            self._link.denials.append(
                Denial(peer, text, True, RequestId(*_REQUEST.unpack(subject)))
            )

    def _send_control(
        self,
        to: Address,
        name: bytes,
        control_type: ControlType,
        subject: bytes,
        number: int = 0,
        cookie: int | None = None,
    ) -> None:
        """Queue a control message. It needs no cookie, but one gets it through a flood."""
        if cookie is None:
            cookie = self.cipher.route(to)[1]
        datagram = self.cipher.encrypt_control(
            name, cookie, CONTROL_BODY.pack(control_type, subject, number)
        )
        if datagram is not None:
            self._outgoing.append((datagram, to))

    # Handshakes.

    def _send_hello(self, to: Address, now: float, back: KeyName | None = None) -> None:
        handshake = self._handshakes.get(to)
        if handshake is None or now >= handshake.sent_at + HANDSHAKE_S:
            evict_for(self._handshakes, to)
            handshake = self._handshakes[to] = _Handshake(
                self._entropy(8), now, now + DIAGNOSE_AFTER_S
            )
        elif now >= handshake.drawn_at + HANDSHAKE_S:
            handshake.nonce, handshake.drawn_at = self._entropy(8), now
        if not self._names or now < handshake.sent_at + HELLO_GAP_S:
            return
        overdue = now >= handshake.diagnose_at
        # The trigger may be a plaintext refusal. Alternate hello and probe, because together they
        # are more than three times its length and would amplify traffic.
        alternates = self._allows_plaintext
        if (
            overdue
            and alternates
            and back is None
            and handshake.asked_at + DIAGNOSE_AFTER_S < handshake.sent_at
        ):
            self._send_plaintext_probe(to, now)
            return
        handshake.sent_at = now
        handshake.turn += overdue
        name = back or self._names[handshake.turn % len(self._names)]
        control_type = ControlType.HELLO if back is None else ControlType.HELLO_BACK
        self._send_control(
            to,
            name,
            control_type,
            handshake.nonce + _address_digest(to),
            self._issue_cookie(to, now),
        )
        if overdue and not alternates:
            self._send_plaintext_probe(to, now)

    def _send_plaintext_probe(self, to: Address, now: float) -> None:
        """Ask in plaintext why a hello gets no reply. This reveals only the key's name."""
        handshake = self._handshakes[to]
        if now >= handshake.asked_at + DIAGNOSE_AFTER_S:
            handshake.asked_at = now
            requester = Incarnation(self._names[0] + bytes(7))
            request = RequestId(requester, int.from_bytes(handshake.nonce))
            self._send_plaintext(
                to, FRAGMENT_PROBE, request, 0, encode_probe(FragmentProbe(DIAGNOSTIC_PROBE, 1))
            )

    def _issue_cookie(self, to: Address, now: float) -> int:
        if self.on_cookie_issued is not None:
            self.on_cookie_issued(to, now)
        return self.cipher.cookie_for(to, now)

    def _asked_address(self, sender: Address, nonce: bytes) -> Address:
        """Return the address to which a client sent the hello with this nonce, or else `sender`.

        A server that listens on all addresses may reply from another one. Servers do not accept
        that, because they identify each other by address (rule `hello-not-diverted`).
        """
        if self.policy is not None:
            return sender
        return next((to for to, each in self._handshakes.items() if each.nonce == nonce), sender)

    def _pending_handshake(self, peer: Address, nonce: bytes, now: float) -> _Handshake | None:
        """Return the handshake that a reply with this nonce belongs to, unless it has expired."""
        handshake = self._handshakes.get(peer)
        if handshake is None or handshake.nonce != nonce or now >= handshake.sent_at + HANDSHAKE_S:
            return None
        return handshake

    def _answer_hello(
        self, peer: Address, name: KeyName, subject: bytes, cookie: int, now: float
    ) -> None:
        if (denial_code := self._denial_reason(name)) is None:
            misdirected = self._own_digest not in (None, subject[8:16])
            subject = subject[:8] + _address_digest(peer) + bytes([misdirected])
            self._send_control(
                peer, name, ControlType.COOKIE, subject, self._issue_cookie(peer, now), cookie
            )
        else:
            self._send_control(peer, name, ControlType.REVOKED, subject, denial_code, cookie)

    def _was_diverted(self, peer: Address, subject: bytes, cookie: int, now: float) -> bool:
        """Return True if a server's hello was redirected to a second server as if from a third.

        With the resulting cookie, the tail unit would accept a head's Forwards as coming from the
        middle unit. If only one of the two addresses differs, that is address translation. See rule
        `hello-not-diverted`.
        """
        seen_as, misdirected = subject[8:16], subject[16]
        if misdirected and self._own_digest not in (None, seen_as):
            return True
        # This check works without knowing the own address. A server may send itself a hello.
        return seen_as == _address_digest(peer) and cookie != self.cipher.cookie_for(peer, now)

    def _complete_handshake(self, peer: Address, name: KeyName, cookie: int, now: float) -> None:
        self.cipher.set_route(peer, name, cookie, self._handshakes.pop(peer).drawn_at)
        waiting = self._waiting.pop(peer, None)
        if waiting is not None and now < waiting.since + WAIT_S:
            self._outgoing += self.cipher.encrypt([(each, peer) for each in waiting.datagrams], now)

    def _hold(self, to: Address, datagram: bytes, now: float) -> None:
        self._waiting = {at: w for at, w in self._waiting.items() if now < w.since + WAIT_S}
        waiting = self._waiting.get(to) or _HeldDatagrams(now)
        total = sum(each.size for each in self._waiting.values())
        room = min(WAIT_BYTES_MAX - waiting.size, 8 * WAIT_BYTES_MAX - total)
        if len(datagram) <= room and datagram not in waiting.datagrams:
            waiting.datagrams[datagram] = None
            waiting.size += len(datagram)
            self._waiting[to] = waiting

    def _end_session(self, peer: Address, now: float) -> bool:
        """Start a new session, as a cloned process must. Return False if rate-limited.

        The limit is once per second, because the server stores every session.
        """
        if now < self._ended_at.get(peer, -math.inf) + 1:
            return False
        evict_for(self._ended_at, peer)
        self._ended_at[peer] = now
        self.cipher.end_session(peer)
        return True

    # Refusals.

    def _denial_reason(self, name: KeyName) -> DenialReason | None:
        assert self.policy is not None
        if cluster_key_of(name) in self.policy.revoked:
            return DenialReason.OLD_CLUSTER_KEY
        if not self.cipher.knows_key(name):
            return DenialReason.UNKNOWN_CLUSTER_KEY
        return DenialReason.REVOKED if name in self.policy.revoked else None

    def _handle_plaintext(self, peer: Address, frame: Frame, now: float) -> None:
        is_diagnostic = frame.payload[:1] == bytes([DIAGNOSTIC_PROBE])
        if frame.kind == REFUSAL or (frame.kind == FRAGMENT_ACK and is_diagnostic):
            nonce = frame.request.sequence.to_bytes(8)
            peer = self._asked_address(peer, nonce)
            if self._names and self._pending_handshake(peer, nonce, now):
                # A server without a key acknowledges the diagnostic probe like any other probe.
                denial_code = (
                    frame.epoch if frame.kind == REFUSAL else DenialReason.SERVER_WITHOUT_KEY
                )
                if denial_code in tuple(DenialReason):
                    self._deny(
                        denial(peer, DenialReason(denial_code), self._names[0])._replace(
                            certain=False
                        )
                    )
            elif self._allows_plaintext:
                self._send_hello(peer, now)
        elif self.policy is not None:
            asks = frame.kind == FRAGMENT_PROBE and is_diagnostic
            reason = (
                self._denial_reason(KeyName(frame.request.client[:9]))
                if asks
                else DenialReason.NO_KEY
            )
            if reason is not None:
                self._refuse(peer, frame.request, reason, now)

    def _refuse(
        self, to: Address, request: RequestId, denial_code: DenialReason, now: float
    ) -> None:
        self._refused = recent = [each for each in self._refused if now < each[0] + 1]
        same = sum(each[1:] == (to, denial_code) for each in recent)
        if len(recent) < REFUSALS_MAX and same < REFUSALS_EACH_MAX:
            recent.append((now, to, denial_code))
            self._send_plaintext(to, REFUSAL, request, denial_code, b"")

    def _deny(self, denied: Denial) -> None:
        if self.policy is None:
            # Each later request then starts a handshake and learns the reason too.
            self.cipher.forget_route(denied.server)
            self._waiting.pop(denied.server, None)
        self._link.denials.append(denied)

    def _send_plaintext(
        self, to: Address, kind: int, request: RequestId, denial_code: int, payload: bytes
    ) -> None:
        head = (kind, 0, 0, 1, len(payload), NO_CLUSTER)
        frame = Frame(*head, request, Epoch(denial_code), Offset(0), payload)
        # A single probe is as long as the preceding hello. The kernel would coalesce the two, and a
        # server that cannot decrypt the hello would drop both.
        times = 2 if kind == FRAGMENT_PROBE else 1
        self._outgoing.append((codec.encode_frame(frame) * times, to))
