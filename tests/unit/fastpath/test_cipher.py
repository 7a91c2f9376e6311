"""The datagram cipher: the Rust and Python implementations agree byte for byte."""

from __future__ import annotations

from collections import Counter

import pytest

from corfu.link import cipher
from corfu.messages import KIND_OF, Read
from tests.unit.fastpath.cipher_pair import ADDRESSES, KEYS, BothCiphers, frame, run_calls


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
