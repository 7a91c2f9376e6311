"""The thread of the fast path that repeats heartbeats, against sockets that act as replicas."""

import itertools
import os
import random
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from corfu import codec
from corfu.client.thread_standby import ThreadStandby
from corfu.cluster.addresses import is_name
from corfu.config import LinkSettings
from corfu.fastpath import native
from corfu.keys import ClusterKey, Role
from corfu.link import KeyPolicy, Link
from corfu.link.handshake import Handshaker
from corfu.messages import GroupHeartbeat, NotLeader
from corfu.types import Address, RequestId
from tests.integration.running import DEADLINE_S, eventually

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.rule("standby-only-repeats"),
    pytest.mark.skipif(native() is None, reason="needs the fast path"),
]

CLUSTER = b"cluster1"
CLUSTER_KEY = ClusterKey.of(CLUSTER, bytes(32))
KEY = CLUSTER_KEY.key(Role.READER, 5)
INTERVAL_S = 0.02

both_links = pytest.mark.parametrize("key", [None, KEY], ids=["plaintext", "encrypted"])


class Replica:
    def __init__(self, sock, key):
        sock.bind(("127.0.0.1", 0))
        self.sock, self.key, self.address = sock, key, Address(*sock.getsockname())
        self.restart()

    def restart(self):
        """Forget all sessions and cookies, and the datagrams that have arrived."""
        self.sock.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                self.sock.recv(1)
        link = Link(
            cluster=CLUSTER, session=bytes(16), settings=LinkSettings(), rng=random.Random()
        )
        self.handshaker = Handshaker(KeyPolicy((CLUSTER_KEY,), required=True), link, os.urandom)

    def receive(self, seconds=DEADLINE_S):
        """Return the next heartbeat, or raise TimeoutError."""
        payloads, deadline = {}, time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            self.sock.settimeout(left)
            datagram, sender = self.sock.recvfrom(1 << 16)
            assert len(datagram) <= 512
            self.sender, plaintexts = Address(*sender), [datagram]
            if self.key is not None:
                plaintexts = self.handshaker.cipher.decrypt(datagram, self.sender, time.monotonic())
                self._send([])
            for frame in codec.decode_untrusted(b"".join(plaintexts)).frames:
                assert frame.cluster == CLUSTER
                parts = payloads.setdefault(frame.request, {})
                parts[frame.fragment] = bytes(frame.payload)
                if len(parts) == frame.fragments:
                    body = b"".join(parts[number] for number in sorted(parts))
                    return codec.decode_body(frame.kind, frame.request, 0, 0, body)
        raise TimeoutError

    def reply(self, message):
        self._send([(codec.encode_whole(codec.encode(message), CLUSTER), self.sender)])

    def _send(self, datagrams):
        if self.key is not None:
            datagrams = self.handshaker.outgoing(datagrams, time.monotonic())
        for datagram, to in datagrams:
            self.sock.sendto(datagram, to)


@pytest.fixture
def key():
    return None


@pytest.fixture
def replicas(key):
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(2)]
        yield [Replica(each, key) for each in sockets]


def standby_for(addresses, key=None, is_mapped=False):
    client, numbers = (key.name if key else b"").ljust(16, b"c"), itertools.count(1)
    endpoint = SimpleNamespace(
        new_request=lambda: RequestId(client, next(numbers)),
        resolve=lambda to: None if is_name(to) else to,
    )
    layout = SimpleNamespace(cluster=CLUSTER)
    cluster = SimpleNamespace(endpoint=endpoint, layout=layout, leader=None, replicas=addresses)
    return ThreadStandby(native(), cluster, key, is_mapped=is_mapped)


def heartbeat(number, label="worker"):
    request = RequestId(bytes(16), 0)
    return GroupHeartbeat(request, "group", 1, 2, number, label, (), (), (), False)


def count_threads():
    names = []
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):
            names.append((task / "comm").read_text())
    return names.count("corfu-standby\n")


@both_links
@pytest.mark.parametrize("label", ["worker", "fragments" * 300], ids=["short", "long"])
def test_late_heartbeat_is_repeated_to_all_replicas_also_after_a_restart(replicas, key, label):
    standby = standby_for([each.address for each in replicas], key)
    standby.put(heartbeat(7, label), 0, INTERVAL_S)
    for replica in replicas * 2:
        copy = replica.receive()
        assert (copy.number, copy.label) == (7, label)
        replica.restart()
    standby.close()


def test_unusable_address_does_not_keep_the_heartbeat_from_the_others(replicas):
    standby = standby_for([Address("::1%lo", replicas[1].address.port), replicas[0].address])
    standby.put(heartbeat(7), 0, INTERVAL_S)
    assert replicas[0].receive().number == 7
    standby.close()


def test_heartbeat_that_is_replaced_in_time_is_not_sent(replicas):
    standby = standby_for([replicas[0].address])
    standby.put(heartbeat(1), 1000, INTERVAL_S)
    standby.put(heartbeat(2), 0, INTERVAL_S)
    assert replicas[0].receive().number == 2
    standby.put(heartbeat(3), 1000, INTERVAL_S)
    late = []
    with suppress(TimeoutError):
        while len(late) < 100:
            late.append(replicas[0].receive(10 * INTERVAL_S).number)
    assert len(late) < 100
    assert {*late} <= {2}
    standby.close()


@pytest.mark.parametrize("delay_s", [0, 1000], ids=["repeating", "waiting"])
def test_thread_ends_with_its_member(replicas, delay_s):
    eventually(lambda: count_threads() == 0)
    standby = standby_for([replicas[0].address])
    standby.put(heartbeat(1), delay_s, INTERVAL_S)
    eventually(lambda: count_threads() == 1)
    standby.close()
    eventually(lambda: count_threads() == 0)


@both_links
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_heartbeat_reaches_a_leader_that_was_added_later(replicas, key, host):
    follower, leader = replicas
    standby = standby_for([follower.address], key)
    standby.put(heartbeat(7), 0, INTERVAL_S)
    follower.reply(NotLeader(follower.receive().request, 1, Address(host, leader.address.port)))
    assert [leader.receive().number for _ in range(3)] == [7] * 3
    standby.close()


@pytest.mark.parametrize("cause", ["address map", "other request"])
def test_redirect_is_not_followed(replicas, cause):
    follower, other = replicas
    standby = standby_for([follower.address], is_mapped=cause == "address map")
    standby.put(heartbeat(7), 0, INTERVAL_S)
    client, number = follower.receive().request
    request = RequestId(client, number + (cause == "other request"))
    follower.reply(NotLeader(request, 1, other.address))
    with pytest.raises(TimeoutError):
        other.receive(10 * INTERVAL_S)
    standby.close()


def test_heartbeat_reaches_a_replica_whose_name_has_another_address(replicas):
    standby = standby_for([replicas[0].address, Address("localhost", replicas[1].address.port)])
    standby.put(heartbeat(7), 0, INTERVAL_S)
    assert replicas[1].receive().number == 7
    standby.close()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_neither_repeats_nor_withdraws_the_heartbeat(replicas):
    standby = standby_for([replicas[0].address])
    standby.put(heartbeat(7), 0, INTERVAL_S)
    replicas[0].receive()
    if not (child := os.fork()):
        try:
            standby.close()
            os._exit(count_threads())
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    replicas[0].restart()
    assert replicas[0].receive().number == 7
    standby.close()


def test_thread_runs_while_the_gil_is_held_and_does_not_delay_the_exit(replicas):
    program = f"""
import ctypes
from {__name__} import Address, heartbeat, standby_for
standby = standby_for([{replicas[0].address!r}])
standby.put(heartbeat(7), 0.1, {INTERVAL_S})
ctypes.PyDLL(None).getchar()
"""
    argv, root = (sys.executable, "-c", program), Path(__file__).parents[3]
    with subprocess.Popen(argv, cwd=root, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as member:
        assert [replicas[0].receive().number for _ in range(3)] == [7] * 3
        assert member.communicate(timeout=DEADLINE_S) == (None, b"")
        assert member.returncode == 0
