"""Fuzz target: a server and a client with keys. Mutants are encrypted, so they authenticate."""

from __future__ import annotations

import functools
import random

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from corfu.codec import HEADER_BYTES, decode_untrusted, encode_frame
from corfu.config import CIPHER_OVERHEAD_BYTES
from corfu.fastpath import native
from corfu.keys import ClusterKey, Role, derive
from corfu.link import KeyPolicy, Link, cipher
from corfu.link.handshake import CONTROL_BODY, ControlType, Handshaker
from corfu.messages import REPLIES
from corfu.messages.kinds import ROLES
from corfu.types import RequestId

from .bounds import LINK, BrokenRuleError, check_link
from .corpus import build
from .stages import Stages
from .target_link import PEERS
from .values import EDGES
from .world import UNIT_NAMES

CLUSTER_KEY = ClusterKey.of(UNIT_NAMES.cluster, bytes(range(32)))
KEYS = {role: CLUSTER_KEY.key(role) for role in Role if role is not Role.TENANT}
_SESSION = b"fuzzing!"
_RENEWED_EVERY = 500
_STEP_S = 0.01


@functools.cache
def _cipher(key, direction):
    return AESGCM(derive(key.secret, b"corfu session", bytes([direction]) + _SESSION))


def _in_the_name_of(key, datagram):
    """Give the valid frames request ids that this key may use."""
    frames = decode_untrusted(datagram).frames
    rest = datagram[sum(HEADER_BYTES + len(frame.payload) for frame in frames) :]
    client = key.name.ljust(16)
    named = [each._replace(request=RequestId(client, each.request.sequence)) for each in frames]
    return b"".join(map(encode_frame, named)) + rest


class CipherTarget:
    """Two encrypted links, which alternate between the Rust and the Python cipher."""

    name = "seal"
    dispatched_min = 0.0

    def __init__(self, seed):
        self.stages = Stages()
        self.corpus = build(UNIT_NAMES, seed, each=6)
        self._rng = random.Random(seed)
        self._now, self._counter = 0.0, 0
        self._sides = []

    def _side(self, key):
        rng, compiled = self._rng, self.stages.datagrams // _RENEWED_EVERY % 2 and native()
        link = Link(cluster=UNIT_NAMES.cluster, session=bytes(16), settings=LINK, rng=rng)
        return Handshaker(
            key, link, rng.randbytes, compiled.DatagramCipher if compiled else cipher.DatagramCipher
        ), link

    def take(self, datagram, kind):
        if not self.stages.datagrams % _RENEWED_EVERY:
            self.finish()
            policy = KeyPolicy((CLUSTER_KEY,), required=True)
            self._sides = [self._side(policy), self._side(KEYS[Role.WRITER])]
        rng = self._rng
        self._now += _STEP_S
        to_program = rng.random() < 0.08
        role = Role.WRITER if to_program else rng.choices(list(KEYS), (1, 1, 1, 14))[0]
        (guard, link), key, peer = self._sides[to_program], KEYS[role], rng.choice(PEERS)
        if role is not Role.SERVER and rng.random() < 0.8:
            datagram = _in_the_name_of(key, datagram)
        direction = cipher.TO_CLIENT if to_program else cipher.TO_SERVER
        sealed = self._sealed(guard, key, direction, peer, datagram)
        for what, data in self._worthless(guard, key, peer, datagram, sealed):
            if guard.cipher.decrypt(data, peer, self._now):
                raise BrokenRuleError(f"{what} was handed on")
        opened = b"".join(guard.cipher.decrypt(sealed, peer, self._now))
        for message, _ in self.stages.receive(link, opened, kind, peer, self._now):
            self.stages.count(message)
            may = type(message) in REPLIES if to_program else ROLES[type(message)] <= role
            if not may or not (role is Role.SERVER or message.request.client[:9] == key.name):
                raise BrokenRuleError(f"{message} was taken under {key}")
        link.take_denials()
        for data, _ in guard.outgoing(link.outgoing(), self._now):
            if UNIT_NAMES.cluster in data:
                raise BrokenRuleError(f"{data.hex()} left unsealed")

    def _worthless(self, guard, key, peer, plain, sealed):
        """Yield datagrams that must be dropped without affecting later ones."""
        rng = self._rng
        yield "a plain datagram", plain
        changed = bytearray(sealed)
        changed[rng.randrange(rng.choice((36, len(sealed))))] ^= rng.randint(1, 255)
        yield "a changed datagram", bytes(changed)
        yield "part of a datagram", sealed[: rng.randrange(len(sealed))]
        if rng.random() < 0.2:
            # Refer to the pending handshake, or the rest of the datagram would be ignored.
            handshake = guard._handshakes.get(peer)
            about = rng.choice((plain, guard.cipher.route(peer)[0], handshake and handshake.nonce))
            number = rng.choice((rng.choice(EDGES) % 2**32, rng.randrange(1500), rng.randrange(8)))
            note = CONTROL_BODY.pack(rng.randrange(max(ControlType) + 2), about or b"", number)
            yield "a note", self._sealed(guard, key, cipher.CONTROL, peer, note)

    def _sealed(self, guard, key, direction, peer, plain):
        self._counter += self._rng.choice((1, 1, 1, 2, cipher.WINDOW))
        pass_, size = guard.cipher.cookie_for(peer, self._now), len(plain) + CIPHER_OVERHEAD_BYTES
        who = key.name + _SESSION
        head = cipher.HEAD.pack(cipher.MAGIC, direction, size, who, pass_, bytes(6), self._counter)
        return head + _cipher(key, direction).encrypt(head[26:] + bytes(2), plain, head)

    def close(self):
        """Free what the target holds: nothing."""

    def finish(self):
        self._counter = 0
        for _, link in self._sides:
            check_link(link)
            self.stages.take_drops(link)
