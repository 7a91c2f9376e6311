"""The datagram cipher, in Python and Rust: bytes, roles, cookies, sessions and limits."""

from __future__ import annotations

import random
import re
import subprocess
import sys

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from corfu.codec import Frame, encode_frame
from corfu.fastpath import native
from corfu.keys import ClusterKey, Role
from corfu.link import cipher
from corfu.link.handshake import ANSWER_BY_KIND, CONTROL_BODY, ROLE_BY_KIND, ControlType
from corfu.messages import KIND_OF, KINDS, REPLIES, Forward, GetTail, TailIs
from corfu.messages.kinds import ROLES
from corfu.types import Address, RequestId
from tests.rules import ROOT

CLUSTER = b"cluster1"
ROOT_KEY = ClusterKey.of(CLUSTER, bytes(range(32)))
KEY = ROOT_KEY.key(Role.WRITER, 7)
SERVER, CLIENT, OTHER = (Address(f"10.0.0.{n}", 7000) for n in (1, 2, 3))


def frame(kind=KIND_OF[GetTail], name=KEY.name, payload=b"\1"):
    request = RequestId(name + b"program", 7)
    return encode_frame(Frame(kind, 0, 0, 1, len(payload), CLUSTER, request, 0, 0, payload))


QUESTION, ANSWER = frame(), frame(KIND_OF[TailIs])


class Ends:
    """Creates ciphers of one implementation."""

    def __init__(self, datagram_cipher):
        self.cipher, self.entropy = datagram_cipher, random.Random(1).randbytes

    def server(self, required=True):
        made = self.cipher(ROLE_BY_KIND, ANSWER_BY_KIND, self.entropy)
        made.set_server_keys(CLUSTER, [ROOT_KEY.secret], [], required)
        return made

    def pair(self, key=KEY):
        """Return a server, and a client that has its cookie."""
        server, client = self.server(), self.cipher(ROLE_BY_KIND, ANSWER_BY_KIND, self.entropy)
        client.set_client_key(key.name, key.secret)
        client.set_route(SERVER, key.name, server.cookie_for(CLIENT, 0), 0)
        return server, client


@pytest.fixture(params=["python", "compiled"])
def ends(request):
    if request.param == "python":
        return Ends(cipher.DatagramCipher)
    if native() is None:
        pytest.skip("the compiled module is not built")
    return Ends(native().DatagramCipher)


def sealed(datagram_cipher, plain=QUESTION, to=SERVER, now=0):
    [(datagram, _)] = datagram_cipher.encrypt([(plain, to)], now)
    return datagram


def golden(name):
    text = (ROOT / "tests" / "unit" / "golden_vectors.md").read_text()
    block = text.split(f"```sealed {name}\n")[1].split("```")[0]
    return bytes.fromhex("".join(line[6:54] for line in block.splitlines()))


def examples(ends):
    """Return the contents of the golden datagrams and their encryption parameters."""
    ends.entropy = lambda count: {6: b"pepper", 8: b"session1", 32: bytes(32)}[count]
    server, client = ends.pair()
    note = CONTROL_BODY.pack(ControlType.HELLO, b"greeting", client.cookie_for(SERVER, 0))
    written = frame(3, payload=b"entry-id-0000001")
    return {
        "greeting": (note, client.encrypt_control(KEY.name, 0, note)),
        "request": (QUESTION, sealed(client)),
        "answer": (written, sealed(server, written, CLIENT)),
    }


def test_golden_datagrams_encrypt_and_decrypt_as_documented(ends):
    for name, (plain, datagram) in examples(ends).items():
        assert datagram == golden(name)
        info = b"corfu session\0" + datagram[2:3] + datagram[14:22]
        cipher = AESGCM(HKDF(SHA256(), 32, None, info).derive(KEY.secret))
        assert cipher.decrypt(datagram[26:36] + bytes(2), datagram[36:], datagram[:36]) == plain


def documented_roles():
    """Return each message kind's role from the documented tables. Replies follow `->`."""
    text = (ROOT / "docs" / "internals/messages.md").read_text()
    found = {number: Role.SERVER for number, kind in KINDS.items() if kind in REPLIES}
    numbers = {kind.__name__: number for number, kind in KINDS.items()}
    for role, cell in re.findall(r"\| (reader|writer|admin|server) \| ([A-Z][^|]*)", text):
        for number in (numbers[name] for name in re.findall(r"\w+", cell)):
            if KINDS[number] not in REPLIES:
                # Several kinds of server may handle a message, but for the same role.
                assert found.setdefault(number, Role[role.upper()]) is Role[role.upper()]
    return found


@pytest.mark.rule("role-by-number")
def test_every_message_kind_is_accepted_only_for_the_documented_roles(ends):
    roles = documented_roles()
    assert roles == {number: ROLES[kind] for number, kind in KINDS.items()}
    roles = {KIND_OF[KINDS[number]]: role for number, role in roles.items()}
    roles |= {240: Role.READER, 241: Role.READER}
    for role in sorted({*Role} - {Role.TENANT}):
        key = ROOT_KEY.key(role)
        server, client = ends.pair(key)
        for kind in range(256):
            plain = frame(kind, key.name)
            may = kind in roles and roles[kind] <= role
            assert server.decrypt(sealed(client, plain), CLIENT, 0) == [plain] * may, (role, kind)
            told = [what for what, *_ in server.take_events()]
            assert told == [cipher.LACKS_ROLE] * (kind in roles and not may)
    required, opened = ends.server(), ends.server(required=False)
    for kind in roles:
        plain = frame(kind, b"nobody's ")
        assert required.decrypt(plain, CLIENT, 0) == []
        assert opened.decrypt(plain, CLIENT, 0) == [plain]


@pytest.mark.rule("own-name-only")
def test_request_under_another_name_is_dropped_alone(ends):
    server, client = ends.pair()
    admins = frame(name=ROOT_KEY.key(Role.ADMIN).name)
    assert server.decrypt(sealed(client, QUESTION + admins + QUESTION), CLIENT, 0) == [QUESTION * 2]
    forward = frame(KIND_OF[Forward])
    assert ends.server(required=False).decrypt(forward + admins, CLIENT, 0) == [forward]


@pytest.mark.rule("own-name-only")
def test_each_side_decrypts_only_its_direction_and_a_client_refuses_plaintext(ends):
    server, client = ends.pair()
    answer = sealed(server, ANSWER, CLIENT)
    assert client.decrypt(answer, SERVER, 0) == [ANSWER]
    assert server.decrypt(answer, CLIENT, 0) == []
    assert client.decrypt(sealed(client, ANSWER), SERVER, 0) == []
    assert client.decrypt(ANSWER, SERVER, 0) == []
    assert ends.pair(ROOT_KEY.key(Role.WRITER, 8))[1].decrypt(answer, SERVER, 0) == []


def test_frames_for_several_keys_are_sent_separately(ends):
    other = ROOT_KEY.key(Role.READER, 1).name
    plain = frame(KIND_OF[TailIs], b"nobody's ")
    mixed = ANSWER + ANSWER + plain + frame(KIND_OF[TailIs], other)
    first, second, third = (each for each, _ in ends.server(False).encrypt([(mixed, CLIENT)], 0))
    assert (first[5:14], len(first), second, third[5:14]) == (KEY.name, 206, plain, other)


@pytest.mark.rule("tag-first")
def test_modified_or_truncated_datagram_is_only_counted(ends):
    server, client = ends.pair()
    datagram = sealed(client)
    for at in range(len(datagram)):
        changed = datagram[:at] + bytes([datagram[at] ^ 1]) + datagram[at + 1 :]
        assert server.decrypt(changed, CLIENT, 0) == server.decrypt(datagram[:at], CLIENT, 0) == []
    assert (server.has_events, server.last_seen()) == (False, [])
    assert sum(server.drops().values()) >= 2 * len(datagram) - 1
    assert server.decrypt(datagram, CLIENT, 0) == [QUESTION]


def test_coalesced_datagrams_are_decrypted_one_by_one(ends):
    server, client = ends.pair()
    first, second = sealed(client), sealed(client)
    assert server.decrypt(first + first + second + b"rest", CLIENT, 0) == [QUESTION] * 2


@pytest.mark.rule("counts-once")
def test_datagram_is_accepted_once_by_one_process_from_one_address(ends):
    server, client = ends.pair()
    for _ in range(2):
        datagram = sealed(client)
        assert ends.server().decrypt(datagram, CLIENT, 0) == []
        assert server.decrypt(datagram, OTHER, 0) == []
        assert server.decrypt(datagram, CLIENT._replace(port=1), 0) == []
        assert server.decrypt(datagram, CLIENT, 0) == [QUESTION]
    assert not any(server.decrypt(datagram, CLIENT, now) for now in range(0, 400, 10))


@pytest.mark.rule("counts-once")
@pytest.mark.parametrize("times", [(0, 60, 119, 120), (119, 120), (0, 120), (0, 3600)])
def test_cookie_is_valid_for_two_minutes_even_if_the_server_was_paused(ends, times):
    server, client = ends.pair()
    for now in times:
        assert bool(server.decrypt(sealed(client), CLIENT, now)) == (now < 120)


def test_window_takes_each_counter_once_in_any_order(ends):
    server, client = ends.pair()
    datagrams = [each for each, _ in client.encrypt([(QUESTION, SERVER)] * 8400, 0)]
    rng, seen = random.Random(2), set()
    near = [*range(220), *range(8300, 8400)]
    for counter in [*rng.choices(range(99), k=150), 8300, 108, 109, *rng.choices(near, k=600)]:
        fresh = counter not in seen and counter > max(seen, default=0) - 8192
        assert bool(server.decrypt(datagrams[counter], CLIENT, 0)) == fresh
        seen.add(counter)


@pytest.mark.rule("nonce-once")
def test_salt_is_drawn_for_each_send_and_an_exhausted_session_ends(ends):
    server, client = ends.pair()
    datagrams = [sealed(client), sealed(client)]
    client.end_session(SERVER)
    datagrams.append(sealed(client))
    _, _, _, who, _, salts, counters = zip(*map(cipher.HEAD.unpack_from, datagrams), strict=True)
    assert (len(set(salts)), counters) == (3, (0, 1, 0))
    assert who[0] == who[1] != who[2]
    assert server.decrypt(b"".join(datagrams), CLIENT, 0) == [QUESTION] * 3


@pytest.mark.rule("tag-first")
def test_flood_without_cookies_is_rate_limited_and_blocks_no_cookie_holder(ends):
    server, client = ends.pair()
    junk = sealed(client)[:-16] + bytes(16)
    for _ in range(1500):
        server.decrypt(junk, OTHER, 0)
    assert server.drops() == {"tag": 1000, "flood": 500}
    assert server.decrypt(sealed(client), CLIENT, 0) == [QUESTION]


@pytest.mark.more
def test_full_session_table_makes_room_without_allowing_replays(ends):
    server, client = ends.pair()
    first = sealed(client)

    def begin(now):
        client.end_session(SERVER)
        client.set_route(SERVER, KEY.name, server.cookie_for(CLIENT, now), now)
        return bool(server.decrypt(sealed(client, now=now), CLIENT, now))

    assert server.decrypt(first, CLIENT, 0)
    assert all(begin(number / 5000) for number in range(cipher.SESSIONS_MAX - 1))
    for now, taken in [(4, False), (5, False), (5, True)]:
        assert begin(now) == taken
        assert server.decrypt(first, CLIENT, now) == []


@pytest.mark.more
def test_cipher_is_not_loaded_without_a_key():
    code = "import corfu.sync, sys; sys.exit('cryptography' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], timeout=60, check=False).returncode == 0
