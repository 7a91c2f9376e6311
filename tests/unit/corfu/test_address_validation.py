"""Tests of address validation and of the memory limits for replies."""

from __future__ import annotations

import pytest

from corfu.codec import HEADER_BYTES
from corfu.config import PART_BYTES_MAX, LinkSettings
from corfu.link.address_validation import (
    DEFERRED_BYTES_MAX,
    RENEW_S,
    UNVALIDATED_BYTES_MAX,
    VALID_S,
)
from corfu.link.control import FRAGMENT_ACK
from corfu.messages import (
    Entries,
    Entry,
    Fill,
    Filled,
    Forward,
    GroupHeartbeatReply,
    GroupHeartbeatWanted,
    GroupMapping,
    HeldOffset,
    Message,
    Ping,
    Pong,
    Probe,
    Probed,
    PurgeHeartbeatReply,
    Read,
    SlotRange,
    WrongEpoch,
)
from corfu.types import (
    Address,
    Digest,
    EntryId,
    Epoch,
    Incarnation,
    Offset,
    State,
    SyncMode,
    UnitId,
)
from tests.unit.corfu.link_world import A, B, C, Host, World

ID = EntryId(b"e" * 16)
MIB = 1 << 20
KIND_AT = 3
"""The position of the kind byte in a frame."""


def entry(offset: int, size: int) -> Entry:
    return Entry(Offset(offset), State.DATA, ID, Digest(0), bytes(size))


def entries(read: Read, start: int, end: int, *sizes: int) -> Entries:
    found = tuple(entry(start + n, size) for n, size in enumerate(sizes))
    return Entries(read.request, read.epoch, Offset(start), Offset(end), Offset(0), found)


def answer(host: Host, message: Message, sender: Address) -> None:
    """Reply with the requested number of bytes, in several parts for a large Read."""
    match message:
        case Read() if message.bytes_max > PART_BYTES_MAX:
            # A short entry before a long one is a separate part, and so is the empty final part.
            host.link.send(sender, entries(message, 0, 1, 14), host.world.now)
            host.link.send(sender, entries(message, 1, 2, PART_BYTES_MAX), host.world.now)
            host.link.send(sender, entries(message, 2, 2), host.world.now)
        case Read():
            host.link.send(sender, entries(message, 0, 1, message.bytes_max), host.world.now)
        case Fill():
            held = tuple(HeldOffset(Offset(n), State.DATA, ID, Digest(0)) for n in range(1000))
            reply = Filled(message.request, Epoch(1), Offset(0), Offset(1000), (), held)
            host.link.send(sender, reply, host.world.now)
        case Ping():
            host.link.send(sender, Pong(message.request, message.unit), host.world.now)
        case Probe():
            own, at = message.incarnation, Offset(0)
            reply = Probed(
                message.request, message.unit, own, own, Epoch(1),
                installed=True, restarted=False, doubt=False, frozen=False, local_tail=at,
                trim_mark=at, closed_until=at, window_end=at, free_bytes=0, sync=SyncMode.OS,
                silent=(),
            )  # fmt: skip
            host.link.send(sender, reply, host.world.now)
        case _:
            raise AssertionError(message)


def read(host: Host, size: int, offset: int = 0) -> Read:
    return Read(host.link.new_request(), Epoch(1), Offset(offset), Offset(9), size, 0)


@pytest.mark.rule("three-times-at-most")
@pytest.mark.parametrize("size", [0, 14, 15, 100, 60_000, PART_BYTES_MAX + 1, MIB])
@pytest.mark.parametrize("times", [1, 5])
def test_unvalidated_address_gets_at_most_three_times_the_request_bytes(
    size: int, times: int
) -> None:
    world = World(1)
    victim, _ = world.host(A), world.host(B, handler=answer)
    sent = {A: 0, B: 0}

    def tap(datagram: bytes, sender: Address, _: Address) -> None:
        sent[sender] += len(datagram)

    world.tap = tap
    victim.link.keep_alive((B,), world.now)
    for n in range(times):
        victim.link.send(B, read(victim, size, n), world.now)
        fill = Fill(victim.link.new_request(), Epoch(1), Offset(0), Offset(1000), False)
        victim.link.send(B, fill, world.now)
        world.flush(victim)
        del world.hosts[A]
        world.run_for(30.0)
        world.hosts[A] = victim
    assert 0 < sent[B] <= 3 * sent[A]


@pytest.mark.rule("three-times-at-most")
@pytest.mark.parametrize("size", [0, 100, MIB - 100])
def test_parked_read_costs_a_silent_address_one_probe_however_much_is_pushed(size):
    world = World(1)
    parked, unit = read(world.host(A), MIB), world.host(B).link

    def pushed(offset):
        unit.send(A, entries(parked, offset, offset + 1, size), offset / 10)
        return sum(len(datagram) for datagram, _ in unit.outgoing())

    probe = pushed(0)
    assert 0 < probe < 2 * HEADER_BYTES
    assert not any(pushed(offset) for offset in range(1, 20))
    # A retransmitted Read gets another probe, because the first may have been lost.
    assert pushed(0) == probe


@pytest.mark.rule("three-times-at-most")
@pytest.mark.parametrize(
    ("kind", "extension"),
    [
        (GroupHeartbeatReply, (GroupMapping(), None, None)),
        (PurgeHeartbeatReply, (GroupMapping(), None, None, 1)),
    ],
)
def test_heartbeat_is_requested_only_from_a_validated_address(kind, extension):
    world = World(1)
    member, leader = world.host(A), world.host(B)
    request = member.link.new_request()
    leader.link.send(A, kind(request, 1, (), SlotRange(0, 1), 7000, 1000, *extension), world.now)
    for _ in range(5):
        leader.link.send(A, GroupHeartbeatWanted(request), world.now)
    sent = leader.link.outgoing()
    assert sum(len(datagram) for datagram, _ in sent) <= 3 * HEADER_BYTES
    for datagram, to in sent:
        world.transmit(datagram, B, to)
    world.run_for(1.0)
    assert member.received[-1] == GroupHeartbeatWanted(request)


def test_large_reply_is_deferred_until_validation_and_then_sent_in_full() -> None:
    world = World(2)
    a, _ = world.host(A), world.host(B, handler=answer)
    request = read(a, PART_BYTES_MAX + 1)
    a.send(B, request)
    world.run_for(1.0)
    parts = [(part.offset, part.end) for part in a.received if isinstance(part, Entries)]
    assert sorted(parts) == [(0, 1), (1, 2), (2, 2)]
    world.datagrams = 0
    # The address is now validated, so replies are not deferred.
    a.ask(B, read(a, 1000))
    world.run(lambda: bool(a.answered))
    assert world.datagrams == 2


def test_short_replies_need_no_validation() -> None:
    world = World(3)
    a, b = world.host(A), world.host(B)
    request = a.link.new_request()
    short = WrongEpoch(request, Epoch(1), Offset(0))
    b.send(A, short)
    world.run_for(1.0)
    assert a.received == [short]
    assert world.datagrams == 1
    assert UNVALIDATED_BYTES_MAX == 3 * HEADER_BYTES == 228


def test_validation_lasts_two_minutes_and_is_renewed_while_in_use() -> None:
    world = World(4)
    a, b = world.host(A), world.host(B, handler=answer)
    until: list[float] = []
    b.link.watch_validations(lambda _, end, __: until.append(end))

    def datagrams_per_read() -> int:
        """Return the number of datagrams that one Read with a long reply takes."""
        before = world.datagrams
        a.ask(B, read(a, 100))
        world.run(lambda: not a.link.pending_count)
        world.run_for(0.1)
        return world.datagrams - before

    assert [datagrams_per_read(), datagrams_per_read()] == [4, 2]
    assert until == [pytest.approx(RENEW_S, abs=0.1)]
    world.run_for(RENEW_S)
    # The reply does not wait for the renewal, whose probe shares its datagram.
    assert [datagrams_per_read(), datagrams_per_read()] == [3, 2]
    world.run_for(VALID_S)
    assert [datagrams_per_read(), datagrams_per_read()] == [4, 2]


def test_keepalive_validates_the_address_in_advance() -> None:
    world = World(5)
    a, _ = world.host(A), world.host(B, handler=answer)
    a.link.keep_alive((B,), world.now)
    world.run_for(100.0)
    before = world.datagrams
    a.ask(B, read(a, 100))
    world.run(lambda: bool(a.answered))
    assert world.datagrams == before + 2


def test_replica_that_probes_a_unit_is_validated_in_advance() -> None:
    world = World(5)
    replica, _ = world.host(A), world.host(B, handler=answer)
    own, at = Incarnation(bytes(16)), Offset(0)
    replica.ask(B, Probe(replica.link.new_request(), UnitId(1), own, at, at, at))
    world.run_for(1.0)
    before = world.datagrams
    replica.ask(B, read(replica, 1000))
    world.run(lambda: not replica.link.pending_count)
    assert world.datagrams == before + 2


def test_serial_validates_only_its_own_address_and_expires() -> None:
    world = World(6)
    a, b, _ = world.host(A), world.host(B, handler=answer), world.host(C)
    validated: list[Address] = []
    b.link.watch_validations(lambda to, *_: validated.append(to))
    responses: list[bytes] = []

    def tap(datagram: bytes, _: Address, to: Address) -> None:
        if to == B and datagram[KIND_AT] == FRAGMENT_ACK:
            responses.append(datagram)

    world.tap = tap
    a.send(B, read(a, 1000))
    world.run_for(0.1)
    assert validated == [A]
    (response,) = responses
    world.transmit(response, C, B)
    world.run_for(0.1)
    assert validated == [A]
    # After it expires, the serial does not validate the original address either.
    world.run_for(VALID_S)
    world.transmit(response, A, B)
    world.run_for(0.1)
    assert validated == [A]


@pytest.mark.rule("three-times-at-most")
def test_deferred_replies_are_bounded_and_dropped_ones_can_be_requested_again() -> None:
    world = World(7)
    b = world.host(B, handler=answer)
    for n in range(100):
        forged = Address("10.9.9.9", 1000 + n)
        host = world.host(forged)
        host.send(B, read(host, 60_000))
        del world.hosts[forged]
    world.run_for(0.01)
    assert DEFERRED_BYTES_MAX / 2 < b.link.deferred_bytes <= DEFERRED_BYTES_MAX
    a = world.host(A)
    request = read(a, 60_000)
    a.ask(B, request)
    world.run(lambda: bool(a.answered), limit_s=1.0)


@pytest.mark.more
@pytest.mark.rule("held-answers-bounded")
def test_unacknowledged_large_replies_stay_within_the_quota() -> None:
    settings = LinkSettings()
    world = World(8)
    b = world.host(B, handler=answer)

    def request_and_disappear(address: Address) -> None:
        host = world.host(address)
        host.link.keep_alive((B,), world.now)
        world.flush(host)
        world.run_for(0.1)
        for n in range(300):
            host.link.send(B, read(host, MIB - 100, n), world.now)
        world.flush(host)
        del world.hosts[address]
        world.run_for(0.01)

    def answer_whole(host: Host, message: Message, sender: Address) -> None:
        assert isinstance(message, Read)
        host.link.send(sender, entries(message, 0, 1, message.bytes_max), host.world.now)

    b.handler = answer_whole
    request_and_disappear(A)
    assert MIB < b.link._sender.quota.bytes_used <= settings.transfers_bytes_max // 8
    for n in range(8):
        request_and_disappear(Address("10.9.9.9", 1 + n))
    assert b.link._sender.quota.bytes_used <= settings.transfers_bytes_max // 2
    # The quota still has room for messages between units.
    c = world.host(C)
    forward = Forward(b.link.new_request(), Epoch(1), Offset(0), ID, A, bytes(MIB))
    b.send(C, forward)
    world.run_for(1.0)
    assert c.received == [forward]
    world.run_for(settings.transfer_s_max)
    assert b.link._sender.quota.bytes_used == 0
