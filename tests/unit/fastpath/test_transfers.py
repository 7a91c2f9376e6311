"""Transfers behave alike, whether Python or Rust sends them and receives them."""

from __future__ import annotations

import asyncio
import functools

import pytest

from corfu import codec
from corfu.keys import ClusterKey, Role
from corfu.link.access import KeyPolicy
from corfu.link.control import (
    COMPLETE,
    FLAG_TRANSFER,
    FRAGMENT_ACK,
    FRAGMENT_PROBE,
    PARTIAL,
    UNKNOWN,
    FragmentAck,
    encode_ack,
)
from corfu.link.transfer import fragment_frame, fragments_of
from corfu.messages import KIND_OF, Read, Write, Written
from corfu.ports import UnansweredError
from corfu.tools.lab.sim.machine.network import NetworkSettings, PathFault
from corfu.types import Address
from tests.unit.corfu.link_world import CLUSTER, A, B, C
from tests.unit.fastpath.transfer_pair import (
    BODY,
    FRAGMENTS,
    TransferPair,
    forward,
    in_order,
    is_fragment,
    is_last_ack,
    read,
    write,
)

SMALL_WINDOW = dict.fromkeys(
    ("window_bytes_initial", "window_bytes_min", "window_bytes_max"), 20 * 1200
)
CLUSTER_KEY = ClusterKey.of(CLUSTER, bytes(range(32)))
POLICY = KeyPolicy((CLUSTER_KEY,), required=True)


@pytest.fixture(params=["python-python", "python-rust", "rust-python", "rust-rust"])
def pair(request):
    names = request.param.split("-")
    modules = [request.getfixturevalue("fast_path") if name == "rust" else None for name in names]
    pair = TransferPair(*modules)
    yield pair
    pair.loop.finish()


def simulated(test):
    """Run an async test in virtual time, and check that it leaves no request or timer behind."""

    @functools.wraps(test)
    def run(pair, **parameters):
        pair.loop.run(asyncio.wait_for(test(pair, **parameters), 300))
        pair.loop.run(asyncio.sleep(300))
        for driver in pair.drivers:
            assert (driver.link.pending_count, driver.link._sender.timers.deadline) == (0, None)

    return run


def ack_of(fragment, payload, **changes):
    fields = {"kind": FRAGMENT_ACK, "fragment": 0, "fragments": 1, "total": len(payload)}
    return codec.encode_frame(fragment._replace(**fields, payload=payload, **changes))


@simulated
async def test_each_fragment_is_sent_once_and_the_fast_path_hides_it_from_python(pair):
    sender, receiver = pair.sender(), pair.receiver()
    message = write(sender)
    await sender.ask(B, message, 1)
    assert pair.handled == [message]
    assert [each.fragment for each in pair.fragments] == list(range(FRAGMENTS))
    assert sender.link.counters.frames_out == (0 if sender._fast_path else FRAGMENTS)
    assert receiver.link.counters.frames_in == (1 if receiver._fast_path else FRAGMENTS)
    assert (sender.link.counters.frames_in == 1) == bool(sender._fast_path)


@pytest.mark.parametrize(
    "network",
    [
        in_order(loss=0.2),
        in_order(duplicate=0.5),
        NetworkSettings(delay_s_max=0.01),
        in_order(buffer_datagrams_max=20),
        NetworkSettings(loss=0.05, duplicate=0.1, corrupt=0.1, delay_s_min=0.1, delay_s_max=0.12),
    ],
    ids=["loss", "duplication", "reordering", "small buffers", "far and faulty"],
)
@simulated
async def test_messages_requests_and_replies_arrive_intact(pair, network):
    sender, receiver, pair.settings = pair.sender(), pair.receiver(), network
    one_way, request = forward(sender), write(sender)
    sender.send(B, one_way)
    _, reply = await asyncio.gather(sender.ask(B, request, 5), receiver.ask(A, read(receiver), 5))
    await asyncio.sleep(5)
    assert reply.entries[0].entry == BODY
    assert pair.handled.count(one_way) == 1
    assert request in pair.handled


@pytest.mark.rule("overtaken-is-lost")
@pytest.mark.parametrize(("lost", "probes"), [([0], 0), ([3, 4, 50], 0), ([FRAGMENTS - 1], 1)])
@simulated
async def test_only_lost_fragments_are_resent_and_only_the_last_needs_a_probe(pair, lost, probes):
    sender, _ = pair.sender(), pair.receiver()
    pair.drop_first(lambda frame: is_fragment(frame) and frame.fragment in lost, len(lost))
    await sender.ask(B, write(sender), 1)
    assert [each.fragment for each in pair.fragments[FRAGMENTS:]] == lost
    assert (sender.counters().retransmits, sender.counters().probes) == (len(lost), probes)


@simulated
async def test_loss_beyond_the_bitmap_of_an_ack_is_repaired(pair):
    sender, _ = pair.sender(datagram_bytes_max=256), pair.receiver()
    pair.drop_first(lambda frame: is_fragment(frame) and frame.fragment in (0, 1500), 4)
    message = write(sender, 3 * BODY)
    await sender.ask(B, message, 1)
    assert (pair.handled, sender.counters().retransmits) == ([message], 4)


@simulated
async def test_lost_last_ack_costs_one_probe(pair):
    sender, _ = pair.sender(), pair.receiver()
    pair.drop_first(is_last_ack)
    sender.send(B, message := forward(sender))
    await asyncio.sleep(10)
    counters = sender.counters()
    assert (counters.probes, counters.retransmits, counters.abandoned) == (1, 0, 0)
    assert pair.handled == [message]


@simulated
async def test_request_is_transferred_again_soon_after_each_lost_reply(pair):
    sender, _ = pair.sender(), pair.receiver()
    for _ in range(6):
        pair.drop_first(lambda frame: frame.kind == KIND_OF[Written])
        await sender.ask(B, message := write(sender), 0.25)
        assert pair.handled.count(message) == 2


@pytest.mark.parametrize("limit", [{"reassembly_bytes_max": 150_000}, {"reassembly_s_max": 0.01}])
@simulated
async def test_acknowledged_fragments_are_resent_after_an_eviction(pair, limit):
    sender, receiver = pair.sender(), pair.receiver(**limit)
    pair.drop_first(lambda frame: frame.fragment == FRAGMENTS - 1)
    first, second = write(sender), write(sender)
    await asyncio.gather(sender.ask(B, first, 1), sender.ask(B, second, 1))
    assert pair.handled == [second, first]
    assert (receiver.counters().drops["evicted"], sender.counters().retransmits) == (1, FRAGMENTS)


@simulated
async def test_silent_peer_gets_one_window_and_a_few_probes(pair):
    sender, began = pair.sender(**SMALL_WINDOW), pair.loop.now
    sender.send(B, forward(sender))
    await asyncio.sleep(0)
    with pytest.raises(UnansweredError):
        await sender.ask(B, write(sender), 1)
    assert pair.loop.now - began == pytest.approx(1, abs=0.01)
    await asyncio.sleep(3.9)
    assert sender.counters().abandoned == 0
    await asyncio.sleep(0.2)
    assert (sender.counters().abandoned, len(pair.fragments)) == (1, 20)
    assert 3 <= sender.counters().probes <= 7
    pair.receiver()
    await sender.ask(B, write(sender), 0.01)


@simulated
async def test_request_expires_if_only_its_probes_arrive(pair):
    sender, _ = pair.sender(**SMALL_WINDOW), pair.receiver()
    pair.drops = is_fragment
    with pytest.raises(UnansweredError):
        await asyncio.wait_for(sender.ask(B, write(sender), 0.5), 0.6)


@pytest.mark.rule("time-from-leaving")
@simulated
async def test_queued_requests_outlast_their_timeout_on_a_slow_link(pair):
    sender, _, pair.bytes_per_s = pair.sender(**SMALL_WINDOW), pair.receiver(), 200_000
    messages = [write(sender) for _ in range(3)]
    await asyncio.gather(*(sender.ask(B, each, 0.25) for each in messages))
    assert (pair.handled, len(pair.fragments)) == (messages, 3 * FRAGMENTS)


@pytest.mark.parametrize("bytes_per_s", [100_000, 16_000])
@simulated
async def test_read_does_not_expire_while_fragments_of_its_reply_arrive(pair, bytes_per_s):
    _, receiver, pair.bytes_per_s = pair.sender(), pair.receiver(), bytes_per_s
    assert (await receiver.ask(A, read(receiver), 0.5)).entries[0].entry == BODY


@simulated
async def test_reported_window_grows_with_transfers_to_a_far_peer(pair):
    sender, _ = pair.sender(window_bytes_initial=64 << 10), pair.receiver()
    pair.settings = in_order(0.02)
    await asyncio.gather(*(sender.ask(B, write(sender), 1) for _ in range(4)))
    assert sender.window_bytes(B) > 128 << 10


async def unacknowledged_bytes(pair, sender, entry_bytes):
    """Send Writes while all is lost, and return the bytes of their frames. Then let them finish."""
    pair.frames.clear()
    pair.drops = lambda frame: True
    requests = [write(sender, BODY[:entry_bytes]) for _ in range(8)]
    asks = asyncio.gather(*(sender.ask(B, each, 5) for each in requests))
    await asyncio.sleep(0.001)
    size = sum(len(each.payload) for each in pair.frames if each.kind == KIND_OF[Write])
    pair.drops = lambda frame: False
    await asks
    assert all(each in pair.handled for each in requests)
    return size


@pytest.mark.rule("small-buffer-limits-window")
@pytest.mark.parametrize("datagram_bytes", [1200, 65_000])
@pytest.mark.parametrize("entry_bytes", [30_000, 100_000])
@pytest.mark.parametrize(
    ("own", "least", "most"),
    [(0, 130_000, 203_000), (4 << 20, 240_000, 1e6), (1024, 50_000, 95_000)],
    ids=["older release", "large", "tiny"],
)
@simulated
async def test_transfers_fit_the_advertised_receive_buffer(
    pair, entry_bytes, datagram_bytes, own, least, most
):
    sender, receiver = pair.sender(datagram_bytes_max=datagram_bytes), pair.receiver()
    sender.link.receive_buffers.set_own(140_000)
    receiver.link.receive_buffers.set_own(own)
    for addresses in ([B], []):
        sender.link.keep_alive(addresses, pair.loop.now)
        sender.flush()
        await asyncio.sleep(1)
    assert least <= await unacknowledged_bytes(pair, sender, entry_bytes) <= most


@pytest.mark.rule("small-buffer-limits-window")
@simulated
async def test_losses_shrink_the_receive_window_for_a_minute(pair):
    window = dict.fromkeys(SMALL_WINDOW, 1 << 20)
    sender, _ = pair.sender(**window), pair.receiver()
    sender.link.receive_buffers.set_own(100_000)
    pair.settings = in_order(0.0001)
    for pause_s, size in [(1, 145_000), (1, 100_000), (1, 75_000), (50, 75_000), (61, 145_000)]:
        await asyncio.sleep(pause_s)
        await sender.ask(B, write(sender), 1)
        assert size - 35_000 < await unacknowledged_bytes(pair, sender, 30_000) <= size


@pytest.mark.rule("small-buffer-limits-window")
@simulated
async def test_small_buffer_does_not_limit_a_long_path(pair):
    sender, _ = pair.sender(), pair.receiver()
    sender.link.receive_buffers.set_own(100_000)
    pair.settings = in_order(0.002)
    await sender.ask(B, write(sender), 1)
    assert 350_000 < await unacknowledged_bytes(pair, sender, 60_000) <= 400_000


@pytest.mark.rule("small-buffer-saves-wakeups")
@pytest.mark.parametrize("pair", ["rust-rust"], indirect=True)
@simulated
async def test_small_buffer_is_sent_only_whole_bursts(pair):
    sender, _ = pair.sender(), pair.receiver()
    sender.link.receive_buffers.set_own(100_000)
    entry_bytes = codec.encode(write(sender, BODY[:60_000])).size
    assert await unacknowledged_bytes(pair, sender, 60_000) == 2 * entry_bytes


@pytest.mark.rule("backlog-is-streamed")
@pytest.mark.parametrize("pair", ["rust-rust"], indirect=True)
@pytest.mark.parametrize(
    ("tails", "entry_bytes", "reads"), [([B], 500_000, 2), ([B, C], 500_000, 1), ([B], 60_000, 1)]
)
@simulated
async def test_stream_exceeds_its_budget_only_with_a_second_transfer_from_one_unit(
    pair, fast_path, tails, entry_bytes, reads
):
    reader, limits = pair.sender(), (25_000, 50_000, 2 << 20, entry_bytes)
    reader.run_stream(fast_path.RangeStream(reader.new_request(10), 1, tails, (0, 10), limits))
    await asyncio.sleep(0.001)
    assert sum(each.kind == KIND_OF[Read] for each in pair.frames) == reads


@simulated
async def test_quota_counts_a_message_once_and_does_not_limit_requests(pair):
    sender, _ = pair.sender(transfers_bytes_max=250_000), pair.receiver()
    for dropped in (1, 2):
        pair.handled.clear()
        first, second, third = (forward(sender) for _ in range(3))
        for message in (first, first, second, third):
            sender.send(B, message)
        await asyncio.sleep(0)
        await sender.ask(B, request := write(sender), 1)
        assert (pair.handled, sender.counters().abandoned) == ([first, second, request], dropped)


@pytest.mark.rule("held-answers-bounded")
@simulated
async def test_silent_readers_leave_room_for_other_readers_and_for_forwards(pair):
    sender, _ = pair.sender(transfers_bytes_max=700_000), pair.receiver()
    pair.drops = lambda frame: frame.kind == FRAGMENT_ACK and frame.flags
    for port, admitted in enumerate([1, 1, 1, 0], 1):
        reader = pair.receiver(address=Address(C.host, port))
        replies = [reader.ask_once(A, codec.encode(read(reader))) for _ in range(2)]
        await asyncio.sleep(0.01)
        assert sum(reply.done() for reply in replies) == admitted
    sender.send(B, message := forward(sender))
    await asyncio.sleep(6)
    assert message in pair.handled
    await reader.ask(A, read(reader), 0.01)


@pytest.mark.rule("three-times-at-most")
@simulated
async def test_unvalidated_address_gets_no_fragment(pair):
    _, receiver = pair.sender(), pair.receiver()
    pair.block([A], [B])
    receiver.send(A, message := read(receiver))
    await asyncio.sleep(10)
    assert (pair.handled, pair.fragments) == ([message], [])


@simulated
async def test_cancelled_request_leaves_the_window_to_the_next(pair):
    sender, _, pair.settings = pair.sender(**SMALL_WINDOW), pair.receiver(), in_order(0.002)
    first, second = write(sender), write(sender)
    cancelled, waiting = (asyncio.create_task(sender.ask(B, each, 1)) for each in (first, second))
    await asyncio.sleep(0.001)
    cancelled.cancel()
    await waiting
    await asyncio.sleep(1)
    assert (pair.handled, len(pair.fragments)) == ([second], 20 + FRAGMENTS)
    assert sender.counters().probes == 0


@pytest.mark.rule("large-datagrams-are-probed")
@simulated
async def test_transfers_restart_when_the_path_size_is_reduced(pair):
    sender, _ = pair.sender(datagram_bytes_max=8900, **SMALL_WINDOW), pair.receiver()
    pair.settings = in_order(0.002)
    pair.loop.call_later(0.005, pair.path_faults.append, PathFault([A], above_bytes=1472))
    sender.send(B, one_way := forward(sender))
    await sender.ask(B, request := write(sender), 5)
    await asyncio.sleep(1)
    assert sender.link.paths.sizes.reduced == {B: 1200}
    assert (pair.handled.count(one_way), pair.handled.count(request)) == (1, 1)


@simulated
async def test_reduced_path_size_applies_to_a_message_of_the_same_turn(pair):
    sender, _ = pair.sender(datagram_bytes_max=8900), pair.receiver()
    pair.settings = in_order(datagram_bytes_max=1200)
    sender.send(B, message := forward(sender))
    sender.link.paths.sizes.reduced[B] = 1200
    sender.link.paths.on_change(B, 1200)
    await asyncio.sleep(0.5)
    assert pair.handled == [message]


@pytest.mark.parametrize("role", [Role.WRITER, Role.READER, Role.SERVER])
@simulated
async def test_fragments_acks_and_probes_are_encrypted_with_the_right_key(pair, role):
    sender = pair.sender(CLUSTER_KEY.key(role, 2) if role is Role.WRITER else POLICY)
    receiver = pair.receiver(CLUSTER_KEY.key(role, 2) if role is Role.READER else POLICY)
    client = pair.receiver(CLUSTER_KEY.key(Role.WRITER, 3), C)
    # The end of each window is dropped, which only a probe detects.
    pair.settings = in_order(buffer_datagrams_max=40, datagram_bytes_max=1200)
    if role is Role.READER:
        assert (await receiver.ask(A, read(receiver), 1)).entries[0].entry == BODY
    else:
        # A Forward has the request id of its client.
        sender.send(B, message := write(sender) if role is Role.WRITER else forward(client))
        await asyncio.sleep(1)
        assert pair.handled.count(message) == 1
    await asyncio.sleep(6)
    assert sender.counters().probes > 0
    assert (sender.counters().abandoned, pair.counters.oversize) == (0, 0)
    assert not any(frame.flags for frame in pair.frames)


@pytest.mark.parametrize("field", ["sender", "kind", "flags", "epoch", "offset"])
@simulated
async def test_ack_of_another_transfer_is_ignored(pair, field):
    sender = pair.sender(**SMALL_WINDOW)
    sender.send(B, message := forward(sender))
    await asyncio.sleep(0.001)
    first = pair.fragments[0]
    ack = FragmentAck(first.kind ^ (field == "kind"), COMPLETE, 0, 0xFFFF, 0, 0xFFFF, 0)
    changes = {} if field in ("sender", "kind") else {field: getattr(first, field) ^ 1}
    pair.inject(C if field == "sender" else B, A, ack_of(first, encode_ack(ack), **changes))
    pair.receiver()
    await asyncio.sleep(1)
    assert pair.handled == [message]


@simulated
async def test_random_acks_neither_stall_transfers_nor_leak_the_window(pair):
    sender, rng = pair.sender(**SMALL_WINDOW), pair.rng
    messages = [write(sender) for _ in range(3)]
    asking = asyncio.gather(*(sender.ask(B, each, 20) for each in messages))
    for _ in range(300):
        await asyncio.sleep(rng.choice((0.001, 0.001, 0.05)))
        about = rng.choice([each for each in pair.frames[-50:] if each.flags])
        base, trigger = (rng.choice((0, rng.randrange(100), 0xFFFF)) for _ in range(2))
        is_probe = about.kind == FRAGMENT_PROBE
        serial = int.from_bytes(about.payload[1:]) if is_probe else rng.choice((0, 1, 2**32 - 1))
        state, covered = rng.choice((UNKNOWN, PARTIAL, PARTIAL, 3)), rng.choice((0, 9, 90, 5000))
        bits = rng.getrandbits(covered)
        ack = encode_ack(FragmentAck(KIND_OF[Write], state, serial, base, covered, trigger, bits))
        pair.inject(B, A, ack_of(about, ack[: rng.choice((None, None, None, 5, -1))]))
    assert sender.counters().retransmits > 0
    pair.receiver()
    await asking
    assert sorted(pair.handled, key=lambda each: each.request) == messages
    pair.frames.clear()
    pair.block([A], [B])
    sender.send(B, forward(sender))
    await asyncio.sleep(0.001)
    assert len(pair.fragments) == 20


@pytest.mark.rule("any-bytes", "three-times-at-most")
@simulated
async def test_random_fragments_get_only_short_acks(pair):
    sender, _, rng = pair.sender(), pair.receiver(), pair.rng
    request, longest = sender.new_request(), 0
    for _ in range(300):
        count = rng.choice((2, 3, 2000, 0xFFFF))
        number, total = rng.choice((0, 1, count - 1)), count * rng.choice((1, 2))
        head = KIND_OF[Write], FLAG_TRANSFER | rng.randrange(30), number, count, total, CLUSTER
        datagram = codec.encode_frame(codec.Frame(*head, request, 1, 7, bytes(rng.randrange(3))))
        before = pair.counters.bytes_sent
        pair.inject(C, B, datagram)
        await asyncio.sleep(0.001)
        longest = max(longest, pair.counters.bytes_sent - before)
    assert longest == 3 * codec.HEADER_BYTES
    await sender.ask(B, message := write(sender), 1)
    assert pair.handled == [message]


@simulated
async def test_long_burst_of_an_older_sender_is_received(pair):
    message, _ = forward(pair.sender()), pair.receiver()
    wire = codec.encode(message)
    layout = fragments_of(wire.size, 1200)
    for number in range(layout[0]):
        pair.inject(A, B, fragment_frame(wire, memoryview(wire.body), CLUSTER, 0, number, layout))
    await asyncio.sleep(0.001)
    assert pair.handled == [message]
