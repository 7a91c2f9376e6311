"""Endpoints with and without keys, in virtual time: handshakes, roles and refusals."""

from __future__ import annotations

import asyncio
import os
import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from corfu import AccessError, UnavailableError
from corfu.client.cluster import Cluster
from corfu.client.settings import ClientSettings
from corfu.config import LinkSettings
from corfu.core.effects import Send
from corfu.fastpath import native
from corfu.keys import ClusterKey, Role
from corfu.link import KeyPolicy
from corfu.link.cipher import MAGIC, TO_SERVER
from corfu.link.handshake import CONTROL_BODY, WAIT_BYTES_MAX, ControlType
from corfu.messages import (
    Entries,
    Entry,
    Fill,
    FindStreams,
    Forward,
    GetServer,
    Read,
    Scrub,
    ServerIs,
    Trim,
    Write,
    Written,
)
from corfu.ports import DeniedError, UnansweredError
from corfu.runtime.endpoint import open_endpoint
from corfu.tools.lab.sim.machine.loop import VirtualLoop
from corfu.types import Address, State

CLUSTER, ID = b"cluster1", b"entry-id-0000001"
OLD, NEW = (ClusterKey.of(CLUSTER, bytes([n]) * 32) for n in (1, 2))
READER, WRITER = OLD.key(Role.READER, 7), OLD.key(Role.WRITER, 8)
OPEN = KeyPolicy((OLD,))
REQUIRED = replace(OPEN, required=True)
BOTH = KeyPolicy((OLD, NEW), required=True)
HEAD, TAIL, CLIENT, OTHER = (Address(f"10.0.0.{n}", 7000) for n in range(1, 5))
HOP_S = 0.001


class Unit:
    """Forwards Writes to the tail unit, which replies. Answers a Read at its maximum size."""

    journal = deadline = None

    def __init__(self, got):
        self.got = got

    def handle(self, message, sender, now):
        self.got.append(message)
        request = message.request
        match message:
            case Write():
                return [Send(TAIL, Forward(request, 1, 0, ID, sender, message.entry))]
            case Forward():
                return [Send(message.client, Written(request, 1, 0, ID))]
            case Read():
                entry = Entry(0, State.DATA, ID, 0, bytes(message.bytes_max))
                return [Send(sender, Entries(request, 1, 0, 1, 0, (entry,)))]
        return []


class Socket:
    segments = False

    def __init__(self, net, address):
        self.net, self.address = net, address

    def has_input(self):
        return False

    def listen(self, receive):
        self.net.listeners[self.address] = receive

    def send(self, datagrams):
        for data, to in datagrams:
            self.net.sent.append((data, self.address, to))
            self.net.loop.call_later(HOP_S, self.net.deliver, data, self.address, to)

    def close(self):
        del self.net.listeners[self.address]


class Net:
    """A network of endpoints. Records what they `sent`, their cores `got`, and log `lines`."""

    def __init__(self, module):
        self.module, self.loop, self.rng = module, VirtualLoop(), random.Random(1)
        self.listeners, self.sent, self.got, self.lines = {}, [], [], []
        self.settings = LinkSettings()

    def deliver(self, data, sender, to):
        if to in self.listeners:
            self.listeners[to](data, sender)

    def open(self, address, key):
        return open_endpoint(
            Socket(self, address),
            cluster=CLUSTER,
            settings=self.settings,
            rng=self.rng,
            entropy=self.rng.randbytes,
            loop=self.loop,
            core=(lambda _link: Unit(self.got)) if address in (HEAD, TAIL) else None,
            native=self.module,
            log=self.lines.append if address in (HEAD, TAIL) else None,
            key=key,
        )

    def chain(self, head=REQUIRED, tail=REQUIRED, key=WRITER):
        return self.open(HEAD, head), self.open(TAIL, tail), self.open(CLIENT, key)

    def ask(self, driver, kind, *fields, to=HEAD):
        return self.loop.run(driver.ask(to, kind(driver.new_request(), *fields), 2.0))

    def append(self, driver, entry=b"record"):
        """Return how long it took."""
        began = self.loop.time()
        assert isinstance(self.ask(driver, Write, 1, 0, ID, 9, entry), Written)
        return self.loop.time() - began

    def wait(self, seconds):
        self.loop.run(asyncio.sleep(seconds))


@pytest.fixture(params=["python", "compiled"])
def net(request):
    module = native() if request.param == "compiled" else None
    if request.param == "compiled" and module is None:
        pytest.skip("the compiled module is not built")
    net = Net(module)
    yield net
    net.loop.close()


@pytest.mark.parametrize(
    ("size", "datagram"), [(10, 1200), (5000, 1200), (100_000, 1200), (70_000, 256)]
)
@pytest.mark.parametrize("policy", [OPEN, REQUIRED])
def test_messages_of_any_size_arrive_unread_and_nothing_is_repeated(net, policy, size, datagram):
    net.settings = LinkSettings(datagram_bytes_max=datagram)
    *_, client = net.chain(policy, policy)
    entry = b"plain text" * (size // 10)
    assert net.append(client, entry) < 0.03
    assert [message.entry for message in net.got] == [entry, entry]
    assert net.ask(client, Read, 1, 0, 1, size, 0, to=TAIL).entries[0].entry == bytes(size)
    net.wait(1)
    assert client.counters().retransmits == 0
    for data, *ends in net.sent:
        assert len(data) <= datagram
        assert (CLUSTER not in data) == (data[:2] == MAGIC) == (policy.required or CLIENT in ends)


def test_cookies_are_renewed_before_anything_waits_for_them(net):
    *_, client = net.chain()
    assert net.append(client) == pytest.approx(7 * HOP_S)
    for _ in range(30):
        net.wait(11)
        assert net.append(client) == pytest.approx(3 * HOP_S)


def test_idle_client_keeps_its_cookie_and_its_address_validation(net):
    *_, client = net.chain()
    client.keep_alive([TAIL])
    net.wait(610)
    net.ask(client, Read, 1, 0, 1, 5000, 0, to=TAIL)
    assert net.loop.time() == pytest.approx(610 + 2 * HOP_S)


@pytest.mark.parametrize("which", [0, 1])
def test_handshake_is_repeated_with_a_restarted_server(net, which):
    *servers, client = net.chain()
    net.append(client)
    servers[which].stop()
    net.open(servers[which].address, REQUIRED)
    assert net.append(client) < 0.05


def test_replayed_traffic_has_no_effect_and_is_not_amplified(net):
    *_, client = net.chain()
    net.append(client, bytes(3000))
    net.ask(client, Read, 1, 0, 1, 3000, 0)
    recorded, net.sent = net.sent, []
    net.got.clear()
    for later_s in (0, 61, 61, 3600):
        net.wait(later_s)
        for data, sender, _ in recorded:
            for to in (HEAD, TAIL, CLIENT):
                net.sent.clear()
                net.deliver(data, sender, to)
                net.deliver(data, OTHER, to)
                net.wait(0.03)
                assert sum(len(each) for each, _, at in net.sent if at == OTHER) <= 3 * len(data)
    assert net.got == []
    assert net.append(client) < 0.01


def test_counter_seen_twice_ends_the_session_once_a_second(net):
    *_, client = net.chain()
    sessions = set()
    for _ in range(10):
        net.append(client)
        data = [each for each, at, _ in net.sent if at == CLIENT and each[2] == TO_SERVER][-1]
        sessions.add(data[14:22])
        net.deliver(data, CLIENT, HEAD)
        net.wait(0.01)
    assert len(sessions) == 2


def test_cookie_is_accepted_only_for_the_matching_server_and_hello(net):
    head, client = net.open(HEAD, REQUIRED), net.open(CLIENT, WRITER)
    head.send(TAIL, GetServer(head.new_request()))
    net.wait(0.01)
    nonce = head.handshaker._handshakes[TAIL].nonce
    server, name = net.open(OTHER, REQUIRED), REQUIRED.outgoing_keys[0]
    for by, key, about, sender, believed in [
        (client, WRITER.name, nonce, TAIL, False),
        (server, name, b"another", TAIL, False),
        (server, name, nonce, OTHER, False),
        (server, name, nonce, TAIL, True),
    ]:
        net.deliver(
            by.handshaker.cipher.encrypt_control(
                key, 0, CONTROL_BODY.pack(ControlType.COOKIE, about, 5)
            ),
            sender,
            HEAD,
        )
        net.wait(0.01)
        assert (head.handshaker.cipher.route(TAIL)[1] == 5) == believed


@pytest.mark.rule("hello-not-diverted")
@pytest.mark.parametrize(
    ("greeted", "seen_as", "known", "counts"),
    [
        (OTHER, CLIENT, True, False),
        (OTHER, OTHER, False, False),
        (OTHER, HEAD, True, True),
        (TAIL, CLIENT, True, True),
    ],
)
def test_hello_may_be_translated_at_one_end_but_not_diverted(net, greeted, seen_as, known, counts):
    head, tail = net.open(HEAD, REQUIRED), net.open(TAIL, REQUIRED)
    for each in (head, tail):
        each.handshaker.set_address(each.address if known else Address("::", 7000))
    deliver, ways = net.deliver, {HEAD: (seen_as, TAIL), TAIL: (greeted, HEAD)}
    net.deliver = lambda data, sender, _to: deliver(data, *ways[sender])
    head.send(greeted, Trim(head.new_request(), 5, False))
    net.wait(0.1)
    assert len(net.got) == counts


def test_server_may_ask_itself(net):
    assert isinstance(net.ask(net.open(HEAD, REQUIRED), GetServer), ServerIs)


def test_forged_refusals_are_not_amplified_by_an_open_server(net):
    net.open(TAIL, REQUIRED)
    with pytest.raises(DeniedError):
        net.ask(net.open(CLIENT, None), GetServer, to=TAIL)
    refusal = net.sent[-1][0]
    net.open(HEAD, OPEN)
    for _ in range(5):
        net.sent.clear()
        net.deliver(refusal, OTHER, HEAD)
        net.wait(0.3)
        assert 0 < sum(len(data) for data, *_ in net.sent) <= 3 * len(refusal)


def test_datagrams_held_for_a_cookie_are_bounded(net):
    net.settings = LinkSettings(datagram_bytes_max=65_000)
    head = net.open(HEAD, REQUIRED)
    net.open(TAIL, REQUIRED)
    for _ in range(40):
        head.send(TAIL, Forward(head.new_request(), 1, 0, ID, CLIENT, bytes(60_000)))
    net.wait(0.1)
    assert len(net.got) == WAIT_BYTES_MAX // 60_000


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.rule("switch-in-any-order")
def test_servers_change_their_policy_one_by_one_without_a_pause(net, order):
    opened = replace(BOTH, required=False, preferred=OLD.id)
    *servers, client = net.chain(opened, opened, NEW.key(Role.WRITER, 3))
    net.append(client)
    revoked = replace(BOTH, revoked=frozenset({OLD.id}))
    for policy in (replace(opened, required=True), revoked, opened):
        for server in servers[::order]:
            server.set_policy(policy)
            for _ in range(3):
                assert net.append(client) < 0.2
                net.wait(40)


def test_servers_find_the_cluster_key_that_both_have(net):
    *_, client = net.chain(BOTH, REQUIRED)
    assert net.append(client) < 0.5


def test_open_server_serves_clients_with_and_without_keys_and_lists_them(net):
    head, _, client = net.chain(OPEN, OPEN)
    net.append(client)
    net.append(net.open(OTHER, None))
    assert [each[:2] for each in head.handshaker.last_seen()] == [
        (WRITER.name, CLIENT),
        (b"", OTHER),
    ]
    assert [head.link.key_of_request(each.request) for each in net.got[::2]] == [WRITER.name, None]


@pytest.mark.parametrize(
    ("policy", "key", "text", "certain"),
    [
        (REQUIRED, None, "requires a key: name its file in CORFU_KEY", True),
        (replace(OPEN, revoked={WRITER.name}), WRITER, "writer-.*-00000008 was revoked", True),
        (replace(BOTH, revoked={OLD.id}), WRITER, f"key {OLD.id.hex()}, which was revoked", True),
        (KeyPolicy((NEW,)), WRITER, "an old cluster key or another cluster", False),
        (None, WRITER, "runs without keys", False),
    ],
)
@pytest.mark.rule("refused-hears-why")
def test_refused_client_learns_the_reason_immediately(net, policy, key, text, certain):
    net.open(HEAD, policy)
    with pytest.raises(DeniedError, match=text) as caught:
        net.ask(net.open(CLIENT, key), GetServer)
    assert caught.value.certain == certain
    assert net.loop.time() < (0.01 if certain else 0.3)


@pytest.mark.rule("refused-hears-why")
@pytest.mark.parametrize(("revoking", "ends"), [(0, False), (1, False), (2, True)])
def test_open_log_ends_only_when_most_replicas_refuse_it_under_its_key(net, revoking, ends):
    replicas, why = (HEAD, TAIL, OTHER), []
    for number, address in enumerate(replicas):
        revoked = replace(REQUIRED, revoked={WRITER.name})
        net.open(address, revoked if number < revoking else KeyPolicy((NEW,)))
    client = net.open(CLIENT, WRITER)
    cluster = Cluster(client, ClientSettings(), net.rng, replicas)
    cluster._layout = SimpleNamespace(replicas=[SimpleNamespace(address=at) for at in replicas])
    cluster._leader, cluster.on_fatal_error = HEAD, why.append
    with pytest.raises(UnavailableError):
        net.loop.run(cluster.ask_leader(GetServer(client.new_request()), 5, "ask"))
    assert len(cluster._denials) == 3
    assert {"was revoked" in str(each) for each in why} == ({True} if ends else set())


def test_revoked_key_is_out_at_once_and_gets_no_late_answer(net):
    head, _, client = net.chain()
    net.append(client)
    head.set_policy(replace(REQUIRED, revoked={WRITER.name}))
    net.sent.clear()
    head.send(CLIENT, Written(client.new_request(), 1, 0, ID))
    net.wait(0.1)
    assert net.sent == []
    with pytest.raises(DeniedError, match="revoked"):
        net.append(client)
    assert len(net.got) == 2
    assert isinstance(net.ask(net.open(OTHER, READER), GetServer), ServerIs)


def test_server_restarted_without_the_key_is_detected(net):
    head, _, client = net.chain()
    net.append(client)
    head.stop()
    net.open(HEAD, KeyPolicy((NEW,)))
    with pytest.raises(UnansweredError):
        net.append(client)
    with pytest.raises(DeniedError, match="does not know"):
        net.append(client)


@pytest.mark.parametrize(
    ("policy", "text"),
    [
        (None, "with --key cluster.key"),
        (REQUIRED, "the same cluster.key"),
        (OPEN, "the same cluster.key"),
    ],
)
def test_refused_server_goes_on_asking_and_logs_one_line(net, policy, text):
    head, *_ = net.chain(policy, KeyPolicy((NEW,), required=True))
    with pytest.raises(UnansweredError, match="no answer"):
        net.ask(head, GetServer, to=TAIL)
    [line] = net.lines
    assert line.endswith(text)


def test_plaintext_refusals_are_short_and_few(net):
    client = net.open(CLIENT, None)
    client.send(HEAD, GetServer(client.new_request()))
    net.wait(0.1)
    question = net.sent.pop()[0]
    net.open(HEAD, REQUIRED)
    for port in range(90):
        net.deliver(question, Address("10.0.1.1", 1 + port // 10), HEAD)
        net.wait(0.01)
    assert [to.port for *_, to in net.sent] == [1, 1, 1, 2, 2, 2, 3, 3, 3, 4]
    assert all(len(data) <= len(question) and CLUSTER not in data for data, *_ in net.sent)


@pytest.mark.parametrize(
    ("key", "message", "text"),
    [
        (READER, (Write, 1, 0, ID, 9, bytes(99_000)), "appending takes a writer's key, not a read"),
        (READER, (FindStreams, ("a",), True), "creating a stream takes a writer's key"),
        (WRITER, (Trim, 5, False), "trimming takes an admin's key, not a writer's"),
        (WRITER, (Scrub, 1, bytes(16), True), "starting a scrub takes an admin's key"),
    ],
)
def test_missing_role_is_named_by_the_client_and_by_the_server(net, key, message, text):
    head, _, client = net.chain(key=key)
    with pytest.raises(AccessError, match=text):
        net.ask(client, *message)
    assert net.sent == []
    client.handshaker.check = lambda _message: None
    with pytest.raises(DeniedError, match=text):
        net.ask(client, *message)
    assert (net.got, head.link._reassembly.bytes_held) == ([], 0)


@pytest.mark.parametrize(("key", "taken"), [(READER, (6, True)), (WRITER, (9, False))])
def test_fill_of_a_reader_counts_as_only_if_written(net, key, taken):
    *_, client = net.chain(key=key)
    client.send(HEAD, Fill(client.new_request(), 1, 5, 9, False))
    net.wait(0.1)
    assert [(fill.end, fill.only_if_written) for fill in net.got] == [taken]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_encrypts_nothing(net):
    *_, client = net.chain()
    net.append(client)
    datagram_cipher = client.handshaker.cipher

    def sealed():
        note = datagram_cipher.encrypt_control(WRITER.name, 0, bytes(CONTROL_BODY.size))
        return len(datagram_cipher.encrypt([(bytes(76), HEAD)], net.loop.time())) + (
            note is not None
        )

    if (child := os.fork()) == 0:
        status = 9
        try:
            status = sealed()
        finally:
            os._exit(status)
    assert (os.waitpid(child, 0)[1], sealed()) == (0, 2)
