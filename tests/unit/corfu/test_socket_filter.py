"""What the kernel lets through to a server with keys, on real sockets of loopback."""

from __future__ import annotations

import contextlib
import errno
import socket

import pytest

from corfu.config import CIPHER_OVERHEAD_BYTES
from corfu.keys import CLUSTER_KEYS_MAX, ClusterKey, Role
from corfu.link import KeyPolicy, cipher
from corfu.runtime.socket_filter import FAVOURED_MAX, FLOOD_PER_S, SocketFilter
from corfu.runtime.sockets import drops
from corfu.types import Address

*KEYS, FOREIGN = (ClusterKey.of(b"cluster!", bytes([n]) * 32) for n in range(CLUSTER_KEYS_MAX + 1))
REQUIRED = KeyPolicy(tuple(KEYS), required=True)


def encrypted(key, size=200):
    head = cipher.HEAD.pack(
        cipher.MAGIC, cipher.TO_SERVER, size, key.key(Role.READER).name, 0, b"", 0
    )
    return head.ljust(size)


REQUEST, HELLO = (
    encrypted(KEYS[0]),
    encrypted(KEYS[0], CIPHER_OVERHEAD_BYTES + cipher.CONTROL_BYTES),
)
LONG_PLAINTEXT = cipher.PLAINTEXT_MAGIC.ljust(cipher.PLAINTEXT_BYTES_MAX + 1)


class Refusing(socket.socket):
    refuses = False

    def setsockopt(self, level, option, value):
        if self.refuses and isinstance(value, bytes):
            raise OSError(errno.ENOMEM, "no memory")
        super().setsockopt(level, option, value)


class Filtered:
    def __init__(self, own, peer):
        self.own, self.peer, self.sender = own, peer, Address(*peer.getsockname()[:2])
        self.junk, self.now, self.said = 0, 0.0, []
        self.filter = SocketFilter(own, REQUIRED, lambda: {"tag": self.junk}, self.said.append)

    def passed(self, datagram, count=100):
        dropped, received = drops(self.own), 0
        for sent in range(count):
            self.peer.sendto(datagram, self.own.getsockname())
            while received + drops(self.own) - dropped <= sent:
                with contextlib.suppress(BlockingIOError):
                    assert self.own.recv(65536, socket.MSG_DONTWAIT) == datagram
                    received += 1
        return received

    def second(self, junk=20 * FLOOD_PER_S):
        self.junk, self.now = self.junk + junk, self.now + 1
        self.filter.poll(self.now)


@pytest.fixture(params=[(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")], ids=["4", "6"])
def server(request):
    family, host = request.param
    with contextlib.ExitStack() as stack:
        try:
            pair = [stack.enter_context(Refusing(family, socket.SOCK_DGRAM)) for _ in range(2)]
            for each in pair:
                each.bind((host, 0))
        except OSError:
            pytest.skip(f"no {host} here")
        yield Filtered(*pair)


def test_only_known_cluster_keys_and_short_plaintext_datagrams_pass(server):
    for good in (*map(encrypted, KEYS), encrypted(KEYS[0], 60_000), LONG_PLAINTEXT[:-1]):
        assert server.passed(good, 1) == 1
    for junk in (b"", cipher.MAGIC, b"xx" + REQUEST[2:], encrypted(FOREIGN), LONG_PLAINTEXT):
        assert server.passed(junk, 1) == 0


def test_open_server_accepts_all_plaintext_even_in_a_flood(server):
    server.second()
    server.filter.set_policy(KeyPolicy(tuple(KEYS)))
    server.second()
    assert (server.passed(LONG_PLAINTEXT), server.passed(encrypted(FOREIGN))) == (100, 0)


def test_flood_favours_an_address_once_it_has_a_cookie(server):
    host, port = server.sender
    server.filter.on_cookie_issued(Address(host, port ^ 1), 0.0)
    server.filter.on_cookie_issued(Address("fd00::1" if ":" in host else "10.0.0.1", port), 0.0)
    server.second()
    assert server.passed(REQUEST) < 20
    assert server.passed(HELLO) == 100
    server.filter.on_cookie_issued(server.sender, server.now)
    assert server.passed(REQUEST) == 100


def test_strong_flood_is_noticed_at_once_and_a_short_burst_is_none(server):
    server.junk = 200
    server.filter.poll(0.01)
    assert server.passed(REQUEST) == 100
    server.junk = 1000
    server.filter.poll(0.02)
    assert server.passed(REQUEST) < 20


def test_lasting_flood_limits_handshakes_until_it_ends(server):
    server.second()
    server.second()
    assert 0 < server.passed(HELLO, 1000) < 100
    server.second(0)
    assert server.passed(HELLO) == server.passed(REQUEST) == 100


@pytest.mark.more
def test_flood_shuts_out_nobody_if_too_many_have_a_cookie(server):
    server.second()
    for port in range(1, FAVOURED_MAX + 2):
        server.filter.on_cookie_issued(Address(server.sender.host, port), 0.0)
    assert server.passed(REQUEST) == 100


def test_filter_that_the_kernel_refuses_leaves_no_old_one_and_is_logged_once(server):
    server.own.refuses = True
    for _ in range(2):
        server.filter.set_policy(KeyPolicy(tuple(KEYS)))
    assert server.passed(LONG_PLAINTEXT) == 100
    assert len(server.said) == 1
