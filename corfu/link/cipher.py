"""The seal: the one way in and out of an endpoint that has a key.

`Sealer` does what every datagram needs, and has a compiled twin. What is unusual it only notes as
news, for `corfu.link.handshake`. The bytes are in docs/formats.md. After OSCORE (RFC 8613): derived
keys, counters, a window against copies, and a greeting in place of a handshake.
"""

from __future__ import annotations

import hmac
import math
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import Struct

from corfu import codec
from corfu.codec import HEADER_BYTES, NO_CLUSTER
from corfu.config import SEAL_BYTES
from corfu.keys import ClusterKey, Role, derive
from corfu.link.transfer import FRAGMENT_ACK, GREETING, LINK_KINDS_MIN, PASS, QUESTION, REFUSAL
from corfu.types import Address, ClusterId

MAGIC = b"\xc0\xf5"
PLAIN_MAGIC = codec.MAGIC.to_bytes(2)

TO_SERVER, TO_PROGRAM, NOTE = 0x10, 0x11, 0x12
"""The version, 1, and the direction. Notes go from guard to guard: greetings and their answers."""

HEAD = struct.Struct(">2sBH17sI6sI")
"""Magic, direction, length of the whole datagram, key name and session, pass, salt, counter."""

NOTE_BYTES = 29
PLAIN_BYTES_MAX = 256
"""Where keys are required, a longer plain datagram is not even refused."""

SESSION_DATAGRAMS = 1 << 23
"""RFC 9001, 6.6: so many may be sealed under one key of AES-GCM."""

WINDOW = 8192
SESSIONS_MAX = 16_384
CACHED_MAX = 4096
"""Of each table whose oldest row can be forgotten without harm."""

SECRET_S = 60.0
"""How often the secret of the passes is drawn anew. The one before counts, too."""

PASS_RENEW_S = 20.0
PASS_USE_S = 55.0

TRIES_MAX, TRIES_S = 1000, 0.1
"""So many tags outside known sessions are tried in this time without a right pass, and with one."""

NEWS_MAX = 16_384

News = tuple[int, Address, bytes, bytes]
"""What happened, the peer, a key name or nothing, and bytes as said below."""

NO_PASS = 0
"""These frames cannot leave before the peer has given a pass."""
RENEW = 1
"""The peer's pass is getting old."""
NOTED = 2
"""This note came."""
WRONG_PASS = 3
"""A datagram of this session had a wrong pass, or a revoked key."""
SEEN = 4
"""A counter of this session came twice: a copy, or its sender is a clone."""
LACKS_ROLE = 5
"""The frame with this header takes a higher role."""
PLAIN = 6
"""A plain datagram that begins with these bytes was not taken."""

_FRAME = struct.Struct(">3xB8xI12x9s")
"""Of a frame's header: its kind, the length of its payload, the key name in its request id."""

_WINDOW_MASK = (1 << WINDOW) - 1
_SERVER = int(Role.SERVER)

K = TypeVar("K")


class _Sending(Struct):
    """An own session. `who` is the key name and the session's 8 bytes."""

    direction: int
    who: bytes
    cipher: AESGCM
    counter: int = 0
    pass_: int = 0
    renew_at: float = math.inf
    until: float = math.inf


class _Hearing(Struct):
    """A peer's session. Bit n of `missing`: the counter `highest - n` has not come yet."""

    cipher: AESGCM
    sender: Address
    pass_: int
    highest: int = -1
    missing: int = 0
    note_at: float = -math.inf
    tell_at: float = -math.inf


def make_room(table: dict[K, Any], key: K) -> None:
    """Let `key` become the newest row of a table that has at most `CACHED_MAX`."""
    table.pop(key, None)
    if len(table) >= CACHED_MAX:
        del table[next(iter(table))]


def _frames(plain: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield kind, key name and bytes of each frame. The link judges whether they are sound."""
    at, size = 0, len(plain)
    while at + HEADER_BYTES <= size:
        kind, length, name = _FRAME.unpack_from(plain, at)
        yield kind, name, plain[at : (at := at + HEADER_BYTES + length)]


class Sealer:
    """Seals what leaves and opens what arrives, once `hold` or `serve` has given it keys."""

    def __init__(self, roles: bytes, answers: bytes, entropy: Callable[[int], bytes]) -> None:
        """Make one without keys.

        Args:
            roles: For each of the 256 kinds the least role that may send it; 0: nobody may.
            answers: For each kind 1 if it answers a request.
            entropy: Gives sessions, salts and secrets.
        """
        self.has_news = False
        self._roles, self._answers, self._entropy = roles, answers, entropy
        self._name = self._key = b""
        self._cluster_keys: dict[bytes, ClusterKey] = {}
        self._revoked: frozenset[bytes] = frozenset()
        self._required = True
        self._closed = False
        self._news: list[News] = []
        self._drops: dict[str, int] = {}
        self._heard: dict[tuple[bytes, Address], float] = {}
        self._ways: dict[Address, _Sending] = {}
        self._answering: dict[bytes, _Sending] = {}
        self._noting: dict[bytes, _Sending] = {}
        self._answered: dict[bytes, AESGCM] = {}
        self._sessions: dict[bytes, _Hearing] = {}
        self._sessions_before: dict[bytes, _Hearing] = {}
        self._secrets = [b"", b""]
        self._newest = 0
        self._turn_at = self._tries_at = -math.inf
        self._tries = [0, 0]

    # What the guard says and asks.

    def hold(self, name: bytes, key: bytes) -> None:
        """Be a program with this key."""
        self._name, self._key = name, key

    def serve(
        self, cluster: bytes, secrets: list[bytes], revoked: list[bytes], required: bool
    ) -> None:
        """Be a server with these cluster keys. `revoked`: key names, and ids of cluster keys."""
        keys = [ClusterKey.of(ClusterId(cluster), secret) for secret in secrets]
        self._cluster_keys = {key.id: key for key in keys}
        self._revoked, self._required = frozenset(revoked), required
        self._ways = {to: way for to, way in self._ways.items() if self.counts(way.who[:9])}
        for session in self._sessions.values():
            # Its key is checked again with its next datagram.
            session.pass_ = -1

    def close(self) -> None:
        """Seal nothing from now on: this is a forked child."""
        self._closed = True

    def knows(self, name: bytes) -> bool:
        """Tell whether these 9 bytes name a key that can be computed here."""
        if self._name:
            return name == self._name
        return name[:4] in self._cluster_keys and 0 < name[4] <= _SERVER

    def counts(self, name: bytes) -> bool:
        """Tell whether a key is known and not revoked."""
        return self.knows(name) and name not in self._revoked and name[:4] not in self._revoked

    def pass_for(self, peer: Address, now: float) -> int:
        """Return the pass that this process gives to an address."""
        self._keep_time(now)
        return self._pass(peer, self._newest)

    def set_way(self, to: Address, name: bytes, pass_: int, asked_at: float) -> None:
        """Speak to a server under this key, with the pass that it gave when it was asked."""
        way = self._ways.get(to)
        if way is None or way.who[:9] != name:
            way = self._begin(TO_SERVER, name)
        way.pass_, way.renew_at, way.until = pass_, asked_at + PASS_RENEW_S, asked_at + PASS_USE_S
        make_room(self._ways, to)
        self._ways[to] = way

    def way(self, to: Address) -> tuple[bytes, int]:
        """Return the session with a server and its pass; (b"", 0) if there is none."""
        way = self._ways.get(to)
        return (b"", 0) if way is None else (way.who[9:], way.pass_)

    def end_session(self, to: Address) -> None:
        """Go on in a new session with a server, with the same pass."""
        if to in self._ways:
            self._ways[to].counter = SESSION_DATAGRAMS

    def forget_way(self, to: Address | None) -> None:
        """Forget the session with a server and its pass; None: those of all."""
        if to is None:
            self._ways.clear()
        else:
            self._ways.pop(to, None)

    def take_news(self) -> list[News]:
        """Return and forget what was unusual."""
        news, self._news, self.has_news = self._news, [], False
        return news

    def drops(self) -> dict[str, int]:
        """Return how many datagrams or frames were dropped, by reason."""
        return dict(self._drops)

    def heard(self) -> list[tuple[bytes, Address, float]]:
        """Return which key (b"": none) was last heard from where and when, to about a second."""
        return [(name, sender, at) for (name, sender), at in self._heard.items()]

    # The way out.

    def seal(
        self, datagrams: Iterable[tuple[bytes, Address]], now: float
    ) -> list[tuple[bytes, Address]]:
        """Return what may leave of these datagrams of frames, each under the key that is due."""
        leaving: list[tuple[bytes, Address]] = []
        if self._closed:
            return leaving
        # Drawn after it is settled what leaves: copies of this process seal the same bytes, or
        # under another nonce.
        salt = self._entropy(6)
        for datagram, to in datagrams:
            for name, plain in ((b"", datagram),) if self._name else self._by_program(datagram):
                if name:
                    if self._revoked and not self.counts(name):
                        self._drop("revoked")
                        continue
                    way = self._answering.get(name) or self._keep(self._answering, TO_PROGRAM, name)
                elif (found := self._ways.get(to)) is not None and now < found.until:
                    way = found
                    if now >= way.renew_at:
                        way.renew_at = now + 1
                        self._tell(RENEW, to, b"", b"")
                else:
                    if self._required:
                        self._tell(NO_PASS, to, b"", plain)
                    else:
                        leaving.append((plain, to))
                    continue
                leaving.append((self._sealed(way, salt, plain), to))
        return leaving

    def seal_note(self, name: bytes, pass_: int, note: bytes) -> bytes | None:
        """Return a note under a key, revoked or not; None if that is unknown, or after `close`."""
        if self._closed or not self.knows(name):
            return None
        way = self._noting.get(name) or self._keep(self._noting, NOTE, name)
        way.pass_ = pass_
        return self._sealed(way, self._entropy(6), note)

    def _by_program(self, datagram: bytes) -> list[tuple[bytes, bytes]]:
        """Cut a datagram into runs of frames, each with the name of the program's key or b""."""
        runs: list[tuple[bytes, bytes]] = []
        at = start = 0
        size, before = len(datagram), b""
        while at < size:
            kind, length, name = _FRAME.unpack_from(datagram, at)
            if kind < LINK_KINDS_MIN:
                goes_back = self._answers[kind]
            elif (about := datagram[at + HEADER_BYTES]) in (GREETING, PASS):
                goes_back = True
            elif kind == FRAGMENT_ACK:
                # A Forward has its client's request id, too, but came from a server.
                goes_back = self._roles[about] < _SERVER
            else:
                goes_back = self._answers[about]
            if not (goes_back and name[:4] in self._cluster_keys and 0 < name[4] < _SERVER):
                name = b""
            if at and name != before:
                runs.append((before, datagram[start:at]))
                start = at
            before = name
            at += HEADER_BYTES + length
        runs.append((before, datagram[start:]))
        return runs

    def _sealed(self, way: _Sending, salt: bytes, plain: bytes) -> bytes:
        if way.counter >= SESSION_DATAGRAMS:
            fresh = self._begin(way.direction, way.who[:9])
            way.who, way.cipher, way.counter = fresh.who, fresh.cipher, 0
        size = len(plain) + SEAL_BYTES
        head = HEAD.pack(MAGIC, way.direction, size, way.who, way.pass_, salt, way.counter)
        way.counter += 1
        return head + way.cipher.encrypt(head[26:] + b"\0\0", plain, head)

    def _begin(self, direction: int, name: bytes) -> _Sending:
        who = name + self._entropy(8)
        return _Sending(direction, who, self._cipher(direction, who))

    def _keep(self, table: dict[bytes, _Sending], direction: int, name: bytes) -> _Sending:
        make_room(table, name)
        way = table[name] = self._begin(direction, name)
        return way

    def _cipher(self, direction: int, who: bytes) -> AESGCM:
        key = self._key
        if not key:
            key = self._cluster_keys[who[:4]].key(Role(who[4]), int.from_bytes(who[5:9])).secret
        return AESGCM(derive(key, b"corfu session", bytes([direction]) + who[9:]))

    # The way in.

    def open(self, data: bytes, sender: Address, now: float) -> list[bytes]:
        """Return the frames that count, for each of the datagrams that the kernel has joined."""
        if now >= self._turn_at:
            self._keep_time(now)
        if data[:2] == PLAIN_MAGIC:
            return self._take_plain(data, sender, now)
        opened: list[bytes] = []
        at, size = 0, len(data)
        while size - at > SEAL_BYTES:
            magic, direction, length, who, pass_, _, counter = HEAD.unpack_from(data, at)
            if magic != MAGIC or not SEAL_BYTES < length <= size - at:
                break
            datagram = data[at : (at := at + length)]
            plain = b""
            # A program can compute both directions of its key: each side opens only one.
            if direction == TO_SERVER and not self._name:
                plain = self._open_request(datagram, who, pass_, counter, sender, now)
            elif direction == TO_PROGRAM and self._name:
                plain = self._open_answer(datagram, who, now)
            elif direction == NOTE and length == SEAL_BYTES + NOTE_BYTES:
                self._open_note(datagram, who, pass_, sender, now)
            else:
                self._drop("junk")
            if plain and (plain := self._allowed(plain, who[:9], sender)):
                opened.append(plain)
        if at < size:
            self._drop("junk")
        return opened

    def _open_request(
        self, datagram: bytes, who: bytes, pass_: int, counter: int, sender: Address, now: float
    ) -> bytes:
        name = who[:9]
        session = self._sessions.get(who)
        usual = session is not None and session.pass_ == pass_ and session.sender == sender
        if not (usual or (self.counts(name) and self._is_pass(sender, pass_))):
            if self._decrypt(self._try(TO_SERVER, who, False, now), datagram):
                self._drop("pass" if self.counts(name) else "revoked")
                self._tell(WRONG_PASS, sender, name, who[9:])
            return b""
        if session is None and (session := self._sessions_before.get(who)) is None:
            if (cipher := self._try(TO_SERVER, who, True, now)) is None:
                return b""
            session = _Hearing(cipher, sender, pass_)
        ahead = counter - session.highest
        if ahead <= 0 and not session.missing >> -ahead & 1:
            self._drop("copy")
            if now >= session.tell_at and self._decrypt(session.cipher, datagram):
                session.tell_at = now + 1
                self._tell(SEEN, sender, name, who[9:])
            return b""
        plain = self._decrypt(session.cipher, datagram)
        if not plain or not (usual or self._admit(who, session, sender, pass_, now)):
            return b""
        if ahead <= 0:
            session.missing ^= 1 << -ahead
        else:
            session.highest = counter
            if ahead > 1 or session.missing:
                ahead = min(ahead, WINDOW)
                session.missing = (session.missing << ahead | (1 << ahead) - 2) & _WINDOW_MASK
        if now >= session.note_at:
            session.note_at = now + 1
            self._hear(name, sender, now)
        return plain

    def _admit(
        self, who: bytes, session: _Hearing, sender: Address, pass_: int, now: float
    ) -> bool:
        """Keep a session for as long as this pass counts; False if there is no room."""
        full = len(self._sessions) + len(self._sessions_before) >= SESSIONS_MAX
        if full and session.highest < 0 and who[4] != _SERVER:
            # To forget a session would let its copies in. So the passes end early, and the
            # sessions with them; at most once a second.
            self._drop("sessions")
            if now >= self._turn_at - SECRET_S + 1:
                self._turn()
                self._turn_at = now + SECRET_S
            return False
        self._sessions_before.pop(who, None)
        self._sessions[who] = session
        session.sender, session.pass_ = sender, pass_
        return True

    def _open_answer(self, datagram: bytes, who: bytes, now: float) -> bytes:
        """Answers need neither pass nor window: they count by their request id."""
        known = self._answered.get(who)
        cipher = known or self._try(TO_PROGRAM, who, False, now)
        plain = self._decrypt(cipher, datagram)
        if plain and cipher is not None and known is None:
            make_room(self._answered, who)
            self._answered[who] = cipher
        return plain

    def _open_note(
        self, datagram: bytes, who: bytes, pass_: int, sender: Address, now: float
    ) -> None:
        note = self._decrypt(self._try(NOTE, who, self._is_pass(sender, pass_), now), datagram)
        if note:
            self._tell(NOTED, sender, who[:9], note)

    def _try(self, direction: int, who: bytes, has_pass: bool, now: float) -> AESGCM | None:
        """Derive the key of an unknown session, unless too many were tried lately."""
        if not self.knows(who[:9]):
            self._drop("key")
            return None
        if now >= self._tries_at:
            self._tries_at, self._tries = now + TRIES_S, [0, 0]
        if self._tries[has_pass] >= TRIES_MAX:
            self._drop("flood")
            return None
        self._tries[has_pass] += 1
        return self._cipher(direction, who)

    def _decrypt(self, cipher: AESGCM | None, datagram: bytes) -> bytes:
        if cipher is None:
            return b""
        try:
            return cipher.decrypt(datagram[26:36] + b"\0\0", datagram[36:], datagram[:36])
        except InvalidTag:
            self._drop("tag")
            return b""

    def _allowed(self, plain: bytes, name: bytes, sender: Address) -> bytes:
        """Return the frames that may come under this key."""
        kept: list[bytes] = []
        role, at, last = name[4], 0, len(plain) - HEADER_BYTES
        while at <= last:
            kind, length, asker = _FRAME.unpack_from(plain, at)
            frame = plain[at : (at := at + HEADER_BYTES + length)]
            takes = self._roles[kind]
            if not takes or (role != _SERVER and asker != name):
                self._drop("name" if takes else "role")
            elif (self._answers[kind] or kind >= LINK_KINDS_MIN) if self._name else takes <= role:
                kept.append(frame)
            else:
                self._drop("role")
                if not self._name:
                    self._tell(LACKS_ROLE, sender, name, frame[:HEADER_BYTES])
        return b"".join(kept)

    def _take_plain(self, data: bytes, sender: Address, now: float) -> list[bytes]:
        size = len(data)
        for_guard = size >= HEADER_BYTES and (
            data[3] == REFUSAL
            or (data[3] >= LINK_KINDS_MIN and size > HEADER_BYTES and data[76] == QUESTION)
        )
        if self._required or for_guard:
            self._drop("plain")
            if now >= self._tries_at:
                self._tries_at, self._tries = now + TRIES_S, [0, 0]
            # Only from the first tenth of the tries, which leaves the rest to greetings.
            if HEADER_BYTES <= size <= PLAIN_BYTES_MAX and self._tries[0] < TRIES_MAX // 10:
                self._tries[0] += 1
                self._tell(PLAIN, sender, b"", data)
            return []
        kept: list[bytes] = []
        for kind, asker, frame in _frames(data):
            if self._roles[kind] < _SERVER:
                # Cores believe the key name in a program's request.
                if kind < LINK_KINDS_MIN and self.knows(asker):
                    self._drop("name")
                    continue
                if frame[20:28] != NO_CLUSTER:
                    self._hear(b"", sender, now)
            kept.append(frame)
        return [b"".join(kept)] if kept else []

    # Passes.

    def _keep_time(self, now: float) -> None:
        """Draw the secrets that are due: both, if the process stood still for so long."""
        if now >= self._turn_at + SECRET_S:
            self._turn()
            self._turn_at = now
        if now >= self._turn_at:
            self._turn()
            self._turn_at += SECRET_S

    def _turn(self) -> None:
        # A session that was not heard under the newest secret has no pass that counts after this.
        self._sessions_before, self._sessions = self._sessions, {}
        self._newest ^= 1
        self._secrets[self._newest] = self._entropy(32)

    def _pass(self, peer: Address, which: int) -> int:
        """Its lowest bit tells which of the two secrets it is made with."""
        digest = hmac.digest(self._secrets[which], f"{peer.host} {peer.port}".encode(), "sha256")
        return int.from_bytes(digest[:4]) & ~1 | which

    def _is_pass(self, peer: Address, pass_: int) -> bool:
        return pass_ == self._pass(peer, pass_ & 1)

    def _hear(self, name: bytes, sender: Address, now: float) -> None:
        if now >= self._heard.get((name, sender), -math.inf) + 1:
            make_room(self._heard, (name, sender))
            self._heard[name, sender] = now

    def _tell(self, what: int, peer: Address, name: bytes, data: bytes) -> None:
        if len(self._news) < NEWS_MAX:
            self._news.append((what, peer, name, data))
            self.has_news = True

    def _drop(self, reason: str) -> None:
        self._drops[reason] = self._drops.get(reason, 0) + 1
