"""Encryption and authentication of all datagrams of an endpoint that has a key.

This is the Python fallback of the fast path's cipher. It does the per-datagram work, and queues
anything unusual as an event for `corfu.link.handshake`. The byte layout is in
docs/internals/formats.md. The design follows OSCORE (RFC 8613): derived keys, counters and a replay
window, with a cookie exchange in place of a key exchange.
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
from corfu.config import CIPHER_OVERHEAD_BYTES
from corfu.keys import ClusterKey, Role, derive
from corfu.link.control import (
    DIAGNOSTIC_PROBE,
    FRAGMENT_ACK,
    KEEPALIVE_PROBE,
    LINK_KINDS,
    REFUSAL,
    VALIDATION_PROBE,
)
from corfu.types import Address, ClusterId

MAGIC = b"\xc0\xf5"
PLAINTEXT_MAGIC = codec.MAGIC.to_bytes(2)

TO_SERVER, TO_CLIENT, CONTROL = 0x10, 0x11, 0x12
"""Version (1) and direction of a datagram. Control messages carry the handshake."""

HEAD = struct.Struct(">2sBH17sI6sI")
"""Header: magic, direction, total length, key name and session, cookie, salt, counter."""

CONTROL_BYTES = 29
PLAINTEXT_BYTES_MAX = 256
"""When keys are required, a longer plaintext datagram is dropped without a refusal."""

SESSION_DATAGRAMS = 1 << 23
"""Most datagrams to encrypt under one AES-GCM key (RFC 9001, section 6.6)."""

WINDOW = 8192
SESSIONS_MAX = 16_384
CACHED_MAX = 4096
"""Size limit of each table whose oldest row can safely be evicted."""

SECRET_S = 60.0
"""Rotation interval of the cookie secret. The previous secret stays valid too."""

COOKIE_RENEW_S = 20.0
COOKIE_USE_S = 55.0

TRIES_MAX, TRIES_S = 1000, 0.1
"""Decryption attempts per interval for unknown sessions, with and without a cookie each."""

EVENTS_MAX = 16_384

CipherEvent = tuple[int, Address, bytes, bytes]
"""Event type, peer, key name or b"", and data that depends on the type."""

NO_COOKIE = 0
"""The frames in the data cannot be sent until the peer has issued a cookie."""
RENEW = 1
"""The cookie from the peer is due for renewal."""
CONTROL_RECEIVED = 2
"""The data is a received control message."""
WRONG_COOKIE = 3
"""A datagram of the session in the data had a wrong cookie or a revoked key."""
REPLAYED = 4
"""A counter of the session in the data was repeated: a replay, or a cloned sender."""
LACKS_ROLE = 5
"""The frame whose header is in the data needs a higher role."""
PLAINTEXT = 6
"""The plaintext datagram in the data was not accepted."""

_FRAME = struct.Struct(">3xB8xI12x9s")
"""Fields of a frame header: kind, payload length, and the key name in the request id."""

_WINDOW_MASK = (1 << WINDOW) - 1
_SERVER = int(Role.SERVER)

K = TypeVar("K")


class _SendSession(Struct):
    """An outgoing session. `session_id` is the key name followed by 8 random bytes."""

    direction: int
    session_id: bytes
    cipher: AESGCM
    counter: int = 0
    cookie: int = 0
    renew_at: float = math.inf
    until: float = math.inf


class _ReceiveSession(Struct):
    """An incoming session. Bit n of `missing` is set until counter `highest - n` arrives."""

    cipher: AESGCM
    sender: Address
    cookie: int
    highest: int = -1
    missing: int = 0
    record_at: float = -math.inf
    report_at: float = -math.inf


def evict_for(table: dict[K, Any], key: K) -> None:
    """Prepare a table of at most `CACHED_MAX` rows for inserting `key` as its newest row."""
    table.pop(key, None)
    if len(table) >= CACHED_MAX:
        del table[next(iter(table))]


def _frames(plaintext: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the kind, key name and bytes of each frame. The link validates them later."""
    at, size = 0, len(plaintext)
    while at + HEADER_BYTES <= size:
        kind, length, name = _FRAME.unpack_from(plaintext, at)
        yield kind, name, plaintext[at : (at := at + HEADER_BYTES + length)]


class DatagramCipher:
    """Encrypts outgoing and decrypts incoming datagrams, once it has been given keys."""

    def __init__(self, roles: bytes, answers: bytes, entropy: Callable[[int], bytes]) -> None:
        """Create a cipher without keys.

        Args:
            roles: For each of the 256 message kinds, the lowest role that may send it; 0 for none.
            answers: For each kind, 1 if it is a reply.
            entropy: Returns random bytes for sessions, salts and secrets.
        """
        self.has_events = False
        self._roles, self._answers, self._entropy = roles, answers, entropy
        self._name = self._key = b""
        self._cluster_keys: dict[bytes, ClusterKey] = {}
        self._revoked: frozenset[bytes] = frozenset()
        self._required = True
        self._closed = False
        self._events: list[CipherEvent] = []
        self._drops: dict[str, int] = {}
        self._last_seen: dict[tuple[bytes, Address], float] = {}
        self._routes: dict[Address, _SendSession] = {}
        self._reply_sessions: dict[bytes, _SendSession] = {}
        self._control_sessions: dict[bytes, _SendSession] = {}
        self._reply_ciphers: dict[bytes, AESGCM] = {}
        self._sessions: dict[bytes, _ReceiveSession] = {}
        self._previous_sessions: dict[bytes, _ReceiveSession] = {}
        self._secrets = [b"", b""]
        self._newest = 0
        self._rotate_at = self._tries_at = -math.inf
        self._tries = [0, 0]

    # Interface for the handshaker.

    def set_client_key(self, name: bytes, key: bytes) -> None:
        """Act as a client with this key."""
        self._name, self._key = name, key

    def set_server_keys(
        self, cluster: bytes, secrets: list[bytes], revoked: list[bytes], required: bool
    ) -> None:
        """Act as a server with these cluster keys. `revoked` has key names and cluster key ids."""
        keys = [ClusterKey.of(ClusterId(cluster), secret) for secret in secrets]
        self._cluster_keys = {key.id: key for key in keys}
        self._revoked, self._required = frozenset(revoked), required
        self._routes = {
            to: outbound
            for to, outbound in self._routes.items()
            if self.is_valid_key(outbound.session_id[:9])
        }
        for session in self._sessions.values():
            # Force its key to be checked again with its next datagram.
            session.cookie = -1

    def close(self) -> None:
        """Stop encrypting permanently. Called in a forked child."""
        self._closed = True

    def knows_key(self, name: bytes) -> bool:
        """Return True if this 9-byte name belongs to a key that is held or can be derived."""
        if self._name:
            return name == self._name
        return name[:4] in self._cluster_keys and 0 < name[4] <= _SERVER

    def is_valid_key(self, name: bytes) -> bool:
        """Return True if the key is known and not revoked."""
        return self.knows_key(name) and name not in self._revoked and name[:4] not in self._revoked

    def cookie_for(self, peer: Address, now: float) -> int:
        """Return the cookie that this process issues to an address."""
        self._rotate_if_due(now)
        return self._cookie(peer, self._newest)

    def set_route(self, to: Address, name: bytes, cookie: int, asked_at: float) -> None:
        """Set the key and cookie for sending to a server. `asked_at` dates the hello."""
        outbound = self._routes.get(to)
        if outbound is None or outbound.session_id[:9] != name:
            outbound = self._new_session(TO_SERVER, name)
        outbound.cookie, outbound.renew_at, outbound.until = (
            cookie,
            asked_at + COOKIE_RENEW_S,
            asked_at + COOKIE_USE_S,
        )
        evict_for(self._routes, to)
        self._routes[to] = outbound

    def route(self, to: Address) -> tuple[bytes, int]:
        """Return the session and cookie used for a server, or (b"", 0) if there is none."""
        outbound = self._routes.get(to)
        return (b"", 0) if outbound is None else (outbound.session_id[9:], outbound.cookie)

    def end_session(self, to: Address) -> None:
        """Start a new session with a server, keeping the cookie."""
        if to in self._routes:
            self._routes[to].counter = SESSION_DATAGRAMS

    def forget_route(self, to: Address | None) -> None:
        """Forget the session and cookie for one server, or for all if `to` is None."""
        if to is None:
            self._routes.clear()
        else:
            self._routes.pop(to, None)

    def take_events(self) -> list[CipherEvent]:
        """Return and clear the queued events."""
        events, self._events, self.has_events = self._events, [], False
        return events

    def drops(self) -> dict[str, int]:
        """Return the number of dropped datagrams or frames, by reason."""
        return dict(self._drops)

    def last_seen(self) -> list[tuple[bytes, Address, float]]:
        """Return when each key (b"" for none) was last seen from each address, within a second."""
        return [(name, sender, at) for (name, sender), at in self._last_seen.items()]

    # Sending.

    def encrypt(
        self, datagrams: Iterable[tuple[bytes, Address]], now: float
    ) -> list[tuple[bytes, Address]]:
        """Encrypt datagrams of frames, each with the right key. Return those that can be sent."""
        outgoing: list[tuple[bytes, Address]] = []
        if self._closed:
            return outgoing
        # Draw the salt after the contents are fixed. A clone of this process then encrypts either
        # the same bytes or under a different nonce.
        salt = self._entropy(6)
        for datagram, to in datagrams:
            for name, plaintext in (
                ((b"", datagram),) if self._name else self._split_by_key(datagram)
            ):
                if name:
                    if self._revoked and not self.is_valid_key(name):
                        self._drop("revoked")
                        continue
                    outbound = self._reply_sessions.get(name) or self._cache_session(
                        self._reply_sessions, TO_CLIENT, name
                    )
                elif (found := self._routes.get(to)) is not None and now < found.until:
                    outbound = found
                    if now >= outbound.renew_at:
                        outbound.renew_at = now + 1
                        self._emit(RENEW, to, b"", b"")
                else:
                    if self._required:
                        self._emit(NO_COOKIE, to, b"", plaintext)
                    else:
                        outgoing.append((plaintext, to))
                    continue
                outgoing.append((self._encrypt(outbound, salt, plaintext), to))
        return outgoing

    def encrypt_control(self, name: bytes, cookie: int, control: bytes) -> bytes | None:
        """Encrypt a control message, even with a revoked key. None if unknown or closed."""
        if self._closed or not self.knows_key(name):
            return None
        outbound = self._control_sessions.get(name) or self._cache_session(
            self._control_sessions, CONTROL, name
        )
        outbound.cookie = cookie
        return self._encrypt(outbound, self._entropy(6), control)

    def _split_by_key(self, datagram: bytes) -> list[tuple[bytes, bytes]]:
        """Split a datagram into runs of frames, each with its client's key name or b""."""
        runs: list[tuple[bytes, bytes]] = []
        at = start = 0
        size, before = len(datagram), b""
        while at < size:
            kind, length, name = _FRAME.unpack_from(datagram, at)
            if kind not in LINK_KINDS:
                is_reply = self._answers[kind]
            elif (inner_kind := datagram[at + HEADER_BYTES]) in (KEEPALIVE_PROBE, VALIDATION_PROBE):
                is_reply = True
            elif kind == FRAGMENT_ACK:
                # A Forward also carries its client's request id, but it came from a server.
                is_reply = self._roles[inner_kind] < _SERVER
            else:
                is_reply = self._answers[inner_kind]
            if not (is_reply and name[:4] in self._cluster_keys and 0 < name[4] < _SERVER):
                name = b""
            if at and name != before:
                runs.append((before, datagram[start:at]))
                start = at
            before = name
            at += HEADER_BYTES + length
        runs.append((before, datagram[start:]))
        return runs

    def _encrypt(self, outbound: _SendSession, salt: bytes, plaintext: bytes) -> bytes:
        if outbound.counter >= SESSION_DATAGRAMS:
            fresh = self._new_session(outbound.direction, outbound.session_id[:9])
            outbound.session_id, outbound.cipher, outbound.counter = (
                fresh.session_id,
                fresh.cipher,
                0,
            )
        size = len(plaintext) + CIPHER_OVERHEAD_BYTES
        head = HEAD.pack(
            MAGIC,
            outbound.direction,
            size,
            outbound.session_id,
            outbound.cookie,
            salt,
            outbound.counter,
        )
        outbound.counter += 1
        return head + outbound.cipher.encrypt(head[26:] + b"\0\0", plaintext, head)

    def _new_session(self, direction: int, name: bytes) -> _SendSession:
        session_id = name + self._entropy(8)
        return _SendSession(direction, session_id, self._cipher(direction, session_id))

    def _cache_session(
        self, table: dict[bytes, _SendSession], direction: int, name: bytes
    ) -> _SendSession:
        evict_for(table, name)
        outbound = table[name] = self._new_session(direction, name)
        return outbound

    def _cipher(self, direction: int, session_id: bytes) -> AESGCM:
        key = self._key
        if not key:
            key = (
                self._cluster_keys[session_id[:4]]
                .key(Role(session_id[4]), int.from_bytes(session_id[5:9]))
                .secret
            )
        return AESGCM(derive(key, b"corfu session", bytes([direction]) + session_id[9:]))

    # Receiving.

    def decrypt(self, data: bytes, sender: Address, now: float) -> list[bytes]:
        """Decrypt `data`, which may be several coalesced datagrams. Return their valid frames."""
        if now >= self._rotate_at:
            self._rotate_if_due(now)
        if data[:2] == PLAINTEXT_MAGIC:
            return self._handle_plaintext(data, sender, now)
        opened: list[bytes] = []
        at, size = 0, len(data)
        while size - at > CIPHER_OVERHEAD_BYTES:
            magic, direction, length, session_id, cookie, _, counter = HEAD.unpack_from(data, at)
            if magic != MAGIC or not CIPHER_OVERHEAD_BYTES < length <= size - at:
                break
            datagram = data[at : (at := at + length)]
            plaintext = b""
            # A client can derive the keys of both directions, so each side accepts only one.
            if direction == TO_SERVER and not self._name:
                plaintext = self._decrypt_request(
                    datagram, session_id, cookie, counter, sender, now
                )
            elif direction == TO_CLIENT and self._name:
                plaintext = self._decrypt_reply(datagram, session_id, now)
            elif direction == CONTROL and length == CIPHER_OVERHEAD_BYTES + CONTROL_BYTES:
                self._decrypt_control(datagram, session_id, cookie, sender, now)
            else:
                self._drop("junk")
            if plaintext and (plaintext := self._filter_frames(plaintext, session_id[:9], sender)):
                opened.append(plaintext)
        if at < size:
            self._drop("junk")
        return opened

    def _decrypt_request(
        self,
        datagram: bytes,
        session_id: bytes,
        cookie: int,
        counter: int,
        sender: Address,
        now: float,
    ) -> bytes:
        name = session_id[:9]
        session = self._sessions.get(session_id)
        unchanged = session is not None and session.cookie == cookie and session.sender == sender
        if not (unchanged or (self.is_valid_key(name) and self._is_valid_cookie(sender, cookie))):
            if self._decrypt(self._try_key(TO_SERVER, session_id, False, now), datagram):
                self._drop("pass" if self.is_valid_key(name) else "revoked")
                self._emit(WRONG_COOKIE, sender, name, session_id[9:])
            return b""
        if session is None and (session := self._previous_sessions.get(session_id)) is None:
            if (cipher := self._try_key(TO_SERVER, session_id, True, now)) is None:
                return b""
            session = _ReceiveSession(cipher, sender, cookie)
        ahead = counter - session.highest
        if ahead <= 0 and not session.missing >> -ahead & 1:
            self._drop("copy")
            if now >= session.report_at and self._decrypt(session.cipher, datagram):
                session.report_at = now + 1
                self._emit(REPLAYED, sender, name, session_id[9:])
            return b""
        plaintext = self._decrypt(session.cipher, datagram)
        if not plaintext or not (
            unchanged or self._admit(session_id, session, sender, cookie, now)
        ):
            return b""
        if ahead <= 0:
            session.missing ^= 1 << -ahead
        else:
            session.highest = counter
            if ahead > 1 or session.missing:
                ahead = min(ahead, WINDOW)
                session.missing = (session.missing << ahead | (1 << ahead) - 2) & _WINDOW_MASK
        if now >= session.record_at:
            session.record_at = now + 1
            self._record_seen(name, sender, now)
        return plaintext

    def _admit(
        self, session_id: bytes, session: _ReceiveSession, sender: Address, cookie: int, now: float
    ) -> bool:
        """Store a session for as long as its cookie is valid. Return False if the table is full."""
        full = len(self._sessions) + len(self._previous_sessions) >= SESSIONS_MAX
        if full and session.highest < 0 and session_id[4] != _SERVER:
            # Forgetting a session would allow replays. Instead, expire cookies early, and their
            # sessions with them, at most once per second.
            self._drop("sessions")
            if now >= self._rotate_at - SECRET_S + 1:
                self._rotate_secret()
                self._rotate_at = now + SECRET_S
            return False
        self._previous_sessions.pop(session_id, None)
        self._sessions[session_id] = session
        session.sender, session.cookie = sender, cookie
        return True

    def _decrypt_reply(self, datagram: bytes, session_id: bytes, now: float) -> bytes:
        """Decrypt a reply. It needs no cookie or replay window, as its request id must match."""
        known = self._reply_ciphers.get(session_id)
        cipher = known or self._try_key(TO_CLIENT, session_id, False, now)
        plaintext = self._decrypt(cipher, datagram)
        if plaintext and cipher is not None and known is None:
            evict_for(self._reply_ciphers, session_id)
            self._reply_ciphers[session_id] = cipher
        return plaintext

    def _decrypt_control(
        self, datagram: bytes, session_id: bytes, cookie: int, sender: Address, now: float
    ) -> None:
        control = self._decrypt(
            self._try_key(CONTROL, session_id, self._is_valid_cookie(sender, cookie), now), datagram
        )
        if control:
            self._emit(CONTROL_RECEIVED, sender, session_id[:9], control)

    def _try_key(
        self, direction: int, session_id: bytes, has_cookie: bool, now: float
    ) -> AESGCM | None:
        """Derive the key of an unknown session, unless the rate limit has been reached."""
        if not self.knows_key(session_id[:9]):
            self._drop("key")
            return None
        if now >= self._tries_at:
            self._tries_at, self._tries = now + TRIES_S, [0, 0]
        if self._tries[has_cookie] >= TRIES_MAX:
            self._drop("flood")
            return None
        self._tries[has_cookie] += 1
        return self._cipher(direction, session_id)

    def _decrypt(self, cipher: AESGCM | None, datagram: bytes) -> bytes:
        if cipher is None:
            return b""
        try:
            return cipher.decrypt(datagram[26:36] + b"\0\0", datagram[36:], datagram[:36])
        except InvalidTag:
            self._drop("tag")
            return b""

    def _filter_frames(self, plaintext: bytes, name: bytes, sender: Address) -> bytes:
        """Return the frames that the sender's key is authorized to send."""
        kept: list[bytes] = []
        role, at, last = name[4], 0, len(plaintext) - HEADER_BYTES
        while at <= last:
            kind, length, requester = _FRAME.unpack_from(plaintext, at)
            frame = plaintext[at : (at := at + HEADER_BYTES + length)]
            needed = self._roles[kind]
            if not needed or (role != _SERVER and requester != name):
                self._drop("name" if needed else "role")
            elif (self._answers[kind] or kind in LINK_KINDS) if self._name else needed <= role:
                kept.append(frame)
            else:
                self._drop("role")
                if not self._name:
                    self._emit(LACKS_ROLE, sender, name, frame[:HEADER_BYTES])
        return b"".join(kept)

    def _handle_plaintext(self, data: bytes, sender: Address, now: float) -> list[bytes]:
        size = len(data)
        for_handshaker = size >= HEADER_BYTES and (
            data[3] == REFUSAL
            or (data[3] in LINK_KINDS and size > HEADER_BYTES and data[76] == DIAGNOSTIC_PROBE)
        )
        if self._required or for_handshaker:
            self._drop("plain")
            if now >= self._tries_at:
                self._tries_at, self._tries = now + TRIES_S, [0, 0]
            # Use only the first tenth of the attempts, which leaves the rest for handshakes.
            if HEADER_BYTES <= size <= PLAINTEXT_BYTES_MAX and self._tries[0] < TRIES_MAX // 10:
                self._tries[0] += 1
                self._emit(PLAINTEXT, sender, b"", data)
            return []
        kept: list[bytes] = []
        for kind, requester, frame in _frames(data):
            if self._roles[kind] < _SERVER:
                # Cores trust the key name in a client's request id, so plaintext must not use one.
                if kind not in LINK_KINDS and self.knows_key(requester):
                    self._drop("name")
                    continue
                if frame[20:28] != NO_CLUSTER:
                    self._record_seen(b"", sender, now)
            kept.append(frame)
        return [b"".join(kept)] if kept else []

    # Cookies.

    def _rotate_if_due(self, now: float) -> None:
        """Rotate the cookie secret if it is due, or both secrets after a long pause."""
        if now >= self._rotate_at + SECRET_S:
            self._rotate_secret()
            self._rotate_at = now
        if now >= self._rotate_at:
            self._rotate_secret()
            self._rotate_at += SECRET_S

    def _rotate_secret(self) -> None:
        # A session not seen under the newest secret has no valid cookie after this rotation.
        self._previous_sessions, self._sessions = self._sessions, {}
        self._newest ^= 1
        self._secrets[self._newest] = self._entropy(32)

    def _cookie(self, peer: Address, which: int) -> int:
        """Compute a cookie. Its lowest bit identifies which of the two secrets was used."""
        digest = hmac.digest(self._secrets[which], f"{peer.host} {peer.port}".encode(), "sha256")
        return int.from_bytes(digest[:4]) & ~1 | which

    def _is_valid_cookie(self, peer: Address, cookie: int) -> bool:
        return cookie == self._cookie(peer, cookie & 1)

    def _record_seen(self, name: bytes, sender: Address, now: float) -> None:
        if now >= self._last_seen.get((name, sender), -math.inf) + 1:
            evict_for(self._last_seen, (name, sender))
            self._last_seen[name, sender] = now

    def _emit(self, event: int, peer: Address, name: bytes, data: bytes) -> None:
        if len(self._events) < EVENTS_MAX:
            self._events.append((event, peer, name, data))
            self.has_events = True

    def _drop(self, reason: str) -> None:
        self._drops[reason] = self._drops.get(reason, 0) + 1
