"""The datagram cipher: the Rust and Python implementations agree byte for byte."""

from __future__ import annotations

import random
from collections import Counter

import pytest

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


@pytest.mark.more
def test_random_calls_do_the_same_in_both(fast_path):
    seen = Counter()
    for seed in range(20):
        seen += run_calls(fast_path, seed)
    reasons = {"junk", "key", "tag", "pass", "copy", "revoked", "name", "role", "plain"}
    assert set(seen) >= {"opened", *reasons, *range(cipher.PLAINTEXT + 1)}


def connected(fast_path):
    client, server = BothCiphers(fast_path, KEYS[0]), BothCiphers(fast_path, KEYS[2])
    client.set_route(ADDRESSES[2], KEYS[0].name, server.cookie_for(ADDRESSES[0], 0.0), 0.0)
    return client, server, [(frame(KIND_OF[Read], KEYS[0].name), ADDRESSES[2])]


def test_window_ends_at_the_same_counter_in_both(fast_path):
    client, server, read = connected(fast_path)
    sent = client.encrypt(read * (2 * cipher.WINDOW + 10), 0.0)
    for top in (cipher.WINDOW + 1, 2 * cipher.WINDOW + 9):
        behind = (0, cipher.WINDOW, cipher.WINDOW - 1, cipher.WINDOW - 1, 8)
        taken = [len(server.decrypt(sent[top - n][0], ADDRESSES[0], 0.0)) for n in behind]
        assert taken == [1, 0, 1, 0, 1]


def test_flood_exhausts_the_attempts_in_both_and_spares_valid_cookies(fast_path):
    client, server, read = connected(fast_path)
    ((data, _),) = client.encrypt(read, 0.0)
    for _ in range(cipher.TRIES_MAX):
        server.decrypt(data, ADDRESSES[1], 0.0)
        server.decrypt(read[0][0], ADDRESSES[1], 0.0)
    assert server.drops()["flood"]
    assert server.take_events()
    assert server.decrypt(data, ADDRESSES[0], 0.0)


@pytest.mark.more
def test_full_session_table_expires_the_cookies_in_both(fast_path):
    client, server, read = connected(fast_path)
    for n in range(cipher.SESSIONS_MAX + 1500):
        client.end_session(ADDRESSES[2])
        server.decrypt(client.encrypt(read, 0.0)[0][0], ADDRESSES[0], n / 1000)
    assert {"sessions", "pass"} <= set(server.drops())
