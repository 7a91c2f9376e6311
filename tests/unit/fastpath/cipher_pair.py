"""Test helpers: runs the same calls on the Python and the Rust cipher."""

from __future__ import annotations

import random
from collections import Counter

from corfu import codec
from corfu.keys import ClusterKey, Role
from corfu.link import cipher
from corfu.link.control import (
    DIAGNOSTIC_PROBE,
    FRAGMENT_ACK,
    FRAGMENT_PROBE,
    KEEPALIVE_PROBE,
    REFUSAL,
    VALIDATION_PROBE,
)
from corfu.link.handshake import ANSWER_BY_KIND, ROLE_BY_KIND
from corfu.messages import KIND_OF, Forward, Read, Trim, Write, Written
from corfu.types import Address

CLUSTER = b"cluster!"

OLD, NEW = (ClusterKey.of(CLUSTER, bytes([n]) * 32) for n in (1, 2))

KEYS = [
    OLD.key(Role.READER, 7),
    NEW.key(Role.WRITER, 8),
    OLD.key(Role.SERVER),
    NEW.key(Role.SERVER),
]

ADDRESSES = [
    Address(*at) for at in [("10.0.0.1", 1), ("fd00::2", 2), ("10.0.0.3", 3), ("10.0.0.3", 4)]
]

KINDS = [KIND_OF[each] for each in (Read, Write, Written, Trim, Forward)]


class BothCiphers:
    """Calls each method on both ciphers, checks that they agree, and returns the result."""

    def __init__(self, fast_path, key, seed=0):
        self.seed = seed
        self.both = [
            each.DatagramCipher(
                ROLE_BY_KIND, ANSWER_BY_KIND, random.Random(f"{key} {seed}").randbytes
            )
            for each in (cipher, fast_path)
        ]
        if key.role is Role.SERVER:
            self.set_server_keys(CLUSTER, [OLD.secret, NEW.secret], [], True)
        else:
            self.set_client_key(key.name, key.secret)

    def __getattr__(self, name):
        def call(*arguments):
            python, native = (
                (getattr(each, name)(*arguments), each.has_events, each.drops())
                for each in self.both
            )
            assert python == native, f"{name}, seed {self.seed}"
            return python[0]

        return call


def frame(kind, name, payload=b"x", cluster=CLUSTER):
    """Return a frame with only the fields that the cipher reads."""
    head = (
        cipher.PLAINTEXT_MAGIC + bytes([2, kind]) + bytes(8) + len(payload).to_bytes(4) + bytes(4)
    )
    return (head + cluster + name).ljust(codec.HEADER_BYTES, b"\0") + payload


def any_frames(rng, own):
    return b"".join(
        frame(
            rng.choice([*KINDS, FRAGMENT_ACK, FRAGMENT_PROBE, REFUSAL, rng.randrange(256)]),
            rng.choice([own, own, rng.choice(KEYS).name, OLD.id + rng.randbytes(5)]),
            bytes([rng.choice([*KINDS, KEEPALIVE_PROBE, VALIDATION_PROBE, DIAGNOSTIC_PROBE])])
            * rng.choice([1, 5, 200]),
            rng.choice([CLUSTER, codec.NO_CLUSTER]),
        )
        for _ in range(rng.randint(1, 3))
    )


def damaged(rng, data):
    at = rng.randrange(rng.choice([min(36, len(data)), len(data)]))
    flipped = data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
    return rng.choice([flipped, flipped, data[: at + 1], data + rng.randbytes(at)])


def run_calls(fast_path, seed):
    """Run two clients and two servers on a faulty network, and count the outcomes."""
    rng, now, wire, seen = random.Random(seed), 0.0, [], Counter()
    ends = [BothCiphers(fast_path, key, seed) for key in KEYS]
    for _ in range(500):
        now += rng.choices([0, 0.25, 20, 130], [200, 50, 3, 0.3])[0]
        a, b = rng.sample(range(4), 2)
        own, name, draw = ends[a], KEYS[a].name, rng.randrange(100)
        if draw < 25:
            plaintext = [any_frames(rng, name) for _ in range(rng.randint(0, 3))]
            if a < 2 and draw < 5:
                plaintext = [damaged(rng, each) for each in plaintext]
            sent = [
                data for data, _ in own.encrypt([(each, ADDRESSES[b]) for each in plaintext], now)
            ]
            wire += [(each, a, b) for each in rng.choice([sent, sent, [b"".join(sent)], plaintext])]
        elif draw < 30:
            cookie = rng.choice([0, ends[b].cookie_for(ADDRESSES[a], now)])
            control = own.encrypt_control(
                rng.choice(KEYS).name, cookie, rng.randbytes(cipher.CONTROL_BYTES)
            )
            wire.append((control or b"", a, b))
        elif draw < 42 and own.knows_key(name):
            own.set_route(ADDRESSES[b], name, ends[b].cookie_for(ADDRESSES[a], now), now)
        elif draw == 42:
            rng.choice([own.end_session, own.forget_route])(ADDRESSES[b])
        elif draw in (43, 44) and a >= 2:
            revoked = rng.sample([KEYS[0].name, KEYS[1].name, OLD.id], rng.randint(0, 1))
            secrets = [OLD.secret, NEW.secret][rng.random() < 0.2 :]
            own.set_server_keys(CLUSTER, secrets, revoked, rng.random() < 0.6)
        elif draw == 45 and rng.random() < 0.2:
            own.close() if a == 0 else own.forget_route(None)
        elif wire:
            data, sender, to = rng.choice(wire[-rng.choice([3, 3, 60]) :])
            sender, to = rng.choices([(sender, to), (a, to), (sender, b)], [8, 1, 1])[0]
            data = damaged(rng, data) if data and rng.random() < 0.2 else data
            seen["opened"] += len(ends[to].decrypt(data, ADDRESSES[sender], now))
        own.route(ADDRESSES[b])
        own.is_valid_key(KEYS[b].name)
        own.last_seen()
        seen.update(what for what, *_ in own.take_events())
    return sum((Counter(each.drops()) for each in ends), seen)
