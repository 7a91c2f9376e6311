"""Filtered Reads at a tail unit."""

from __future__ import annotations

import pytest
from msgspec.structs import astuple, replace

from corfu import codec
from corfu.core.effects import Fetch, Send
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import encode_entry, head_of
from corfu.formats.filters import ALL_SLOTS, slot_bits
from corfu.formats.labels import Label, encode_headers
from corfu.formats.partial import NO_RECORDS, RecordChoice, encode_partial
from corfu.messages import (
    READ_HEADS,
    READ_PUSH,
    Durable,
    Entries,
    Forward,
    ReadDelayed,
    ReadFiltered,
    ReadPartial,
    Reason,
    TokenRange,
    TokenStreamsAre,
    WrongEpoch,
)
from corfu.storage_units.handlers.selection import LISTED_MAX
from corfu.storage_units.settings import UnitSettings
from corfu.types import OFFSET_MAX, Range, State
from tests.filtering import entry_of
from tests.unit.corfu.link_world import A, B, World
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    Bench,
    entry_id,
    fill,
    layout,
    read,
    request,
    unit_value,
    write,
)

pytestmark = pytest.mark.usefixtures("parts")

SETTINGS = UnitSettings(journal_file_bytes=1 << 19)
MINE, OTHER = entry_of(1), entry_of(2)
DATA, EMPTY = State.DATA, State.EMPTY
WHERE = pytest.mark.parametrize("where", ["memory", "disk", "restarted"])


def unit_with(*entries, where="memory", **settings):
    """Return a unit with these entries from offset 0 on; None is a hole, and b"" is junk."""
    cache = SETTINGS.cache_bytes_max if where == "memory" else 0
    bench = Bench.fresh(1, replace(SETTINGS, cache_bytes_max=cache, **settings))
    bench.epoch(layout(1, [1]))
    for offset, entry in enumerate(entries):
        if entry is not None:
            bench.give(write(offset, offset + 1, entry=entry) if entry else fill(offset))
    if where == "restarted":
        bench.start()
    bench.epoch(layout(2, [1]))
    return bench


def filtered_read(start=0, end=OFFSET_MAX, **changes):
    return replace(
        ReadFiltered(request(), 2, start, end, 1 << 20, 0, 0, ALL_SLOTS, (1,)), **changes
    )


def reply_summary(sends):
    """Return the offsets that a reply lists and its end, or None if there is no reply."""
    parts = [send.message for send in sends if isinstance(send.message, Entries)]
    if not parts:
        return None
    assert [part.offset for part in parts[1:]] == [part.end for part in parts[:-1]]
    return {each.offset: each.state for part in parts for each in part.entries}, parts[-1].end


def store(bench, offset, entry):
    return reply_summary(bench.give(write(offset, offset + 1, 2, entry)))


@WHERE
@pytest.mark.parametrize(
    ("changes", "offsets"),
    [
        ({}, [0, 4, 5, 6]),
        ({"streams": (2, 3)}, [1, 4, 5, 6]),
        ({"streams": ()}, [0, 1, 4, 5, 6]),
        ({"slots": slot_bits([1008])}, [4, 6]),
        ({"slots": slot_bits([1007])}, [6]),
    ],
)
def test_entries_match_by_stream_and_slot_or_if_labels_are_unknown(where, changes, offsets):
    of_many, of_later_form = entry_of(*range(10, 75)), encode_entry([b""], 0, b"\2" * 30)
    entries = MINE, OTHER, b"", entry_of(), entry_of(3, 1, slot=1023), of_many, of_later_form
    bench = unit_with(*entries, where=where)
    assert reply_summary(bench.give(filtered_read(**changes))) == (dict.fromkeys(offsets, DATA), 7)


@WHERE
@pytest.mark.rule("filter-stops-at-empty")
def test_reply_ends_before_a_hole(where):
    bench = unit_with(MINE, OTHER, None, MINE, where=where)
    assert reply_summary(bench.give(filtered_read(0, 9))) == ({0: DATA}, 2)
    assert reply_summary(bench.give(filtered_read(2, 9))) == ({}, 2)
    assert reply_summary(bench.give(filtered_read(3, 4))) == ({3: DATA}, 4)


@pytest.mark.rule("filter-stops-at-empty")
@pytest.mark.parametrize(("entry", "listed"), [(MINE, {1: DATA}), (OTHER, {})])
def test_tentative_entry_is_neither_listed_nor_skipped(entry, listed):
    bench, head = Bench.fresh(2, SETTINGS), unit_value(1).address
    bench.epoch(layout(2, [3], [1, 2]))
    assert not reply_summary(bench.give(filtered_read(1, 2, wait_ms=50)))
    assert not bench.give(Forward(request(), 2, 1, entry_id(1), CLIENT, entry, False), head)
    assert reply_summary(bench.give(filtered_read(1))) == ({}, 1)
    assert reply_summary(bench.give(Durable(request(), 2, 1, ((1, entry_id(1)),)), head)) == (
        listed,
        2,
    )


@pytest.mark.parametrize("message", [filtered_read(0, 1), read(0, 1, 2)], ids=["filtered", "plain"])
def test_read_retransmitted_during_its_load_starts_no_second_load(message):
    bench = unit_with(MINE, where="disk")
    fetches = bench.effects(message)
    assert [type(send.message) for send in bench.effects(message)] == [ReadDelayed]
    assert reply_summary(bench.run(fetches)) == reply_summary(bench.give(message)) == ({0: DATA}, 1)


def test_recent_entries_of_other_streams_are_not_read_from_disk():
    (send,) = unit_with(OTHER, OTHER, where="disk").effects(filtered_read(0, 2))
    assert reply_summary([send]) == ({}, 2)


@pytest.mark.parametrize("where", ["disk", "restarted"])
def test_damage_is_reported_under_any_filter(where):
    bench = unit_with(entry_of(2, size=200), where=where)
    (fetch,) = bench.effects(filtered_read(streams=(2,)))
    assert isinstance(fetch, Fetch)
    bench.disk.flip(fetch.name, fetch.position + 100, 1)
    assert reply_summary(bench.run([fetch])) == ({0: State.DAMAGED}, 1)
    assert reply_summary(bench.give(filtered_read(wait_ms=50))) == ({0: State.DAMAGED}, 1)


@WHERE
def test_lost_and_trimmed_offsets_are_reported_under_any_filter(where):
    bench = unit_with(MINE, OTHER, OTHER, OTHER, where=where)
    bench.give(bench.trim_message(1, 1), LEADER)
    bench.unit.store.put_lost([Range(2, 3)])
    sends = bench.give(filtered_read(wait_ms=50))
    assert (reply_summary(sends), sends[0].message.trim_mark) == (({2: State.LOST}, 4), 1)


@WHERE
@pytest.mark.parametrize("bytes_max", [1, 70_000, 1 << 20])
def test_limits_end_a_reply_without_losing_entries(where, bytes_max):
    entries = [entry_of(1, size=30_000), *[OTHER] * 9] * 5
    bench, at, found = unit_with(*entries, where=where, read_offsets_max=2), 0, []
    while at < 50:
        listed, end = reply_summary(
            bench.give(filtered_read(at, bytes_max=bytes_max, wait_ms=50, end=50))
        )
        assert at < end <= at + 32
        assert len(listed) <= max(1, bytes_max // 30_000)
        at, found = end, [*found, *listed]
    assert found == [0, 10, 20, 30, 40]


def test_entries_beyond_the_reply_limit_are_not_skipped():
    bench = unit_with(*[MINE] * 1025)
    most = LISTED_MAX if bench.native is None else 1024
    assert reply_summary(bench.give(filtered_read())) == (dict.fromkeys(range(most), DATA), most)


def test_parked_read_is_not_woken_by_other_streams():
    bench = unit_with()
    message = filtered_read(wait_ms=1000, slots=slot_bits([0]))
    assert bench.give(message) == bench.give(message) == []
    for offset, entry in enumerate([OTHER, entry_of(), entry_of(1, slot=16)]):
        if bench.fast_path is None:
            assert store(bench, offset, entry) is None
        else:
            assert bench.fast_path.offer(bench.unit, write(offset, 9, 2, entry), CLIENT, 0.0)
            assert not bench.unit._fast_path.has_fresh, "Python would be called"
    assert store(bench, 3, MINE) == ({3: DATA}, 4)
    assert store(bench, 4, MINE) is None


def test_follower_needs_python_only_to_set_the_timer():
    bench = unit_with(OTHER)
    fast_path = bench.fast_path
    if fast_path is None:
        pytest.skip("all is Python's")
    bench.give(filtered_read(wait_ms=50, streams=(9,)))
    for message in (filtered_read(0, 1), filtered_read(1, wait_ms=50), write(1, 9, 2, MINE)):
        assert fast_path.offer(bench.unit, message, CLIENT, 0.0)
        assert not bench.unit._fast_path.has_fresh
    assert reply_summary(fast_path.left(ordered=False)) == ({}, 1)
    assert reply_summary(bench.run([])) == ({1: DATA}, 2)


def test_woken_read_is_answered_after_the_fsync():
    bench = unit_with()
    bench.give(filtered_read(wait_ms=50))
    sends = [each for each in bench.effects(write(0, 1, 2, MINE)) if isinstance(each, Send)]
    assert reply_summary(sends) == ({0: DATA}, 1)
    assert all(send.ordered for send in sends)


def test_parked_read_reports_its_progress_when_it_expires():
    bench = unit_with()
    bench.give(filtered_read(wait_ms=50))
    store(bench, 0, OTHER)
    assert reply_summary(bench.run(bench.unit.tick(0.05))) == ({}, 1)
    assert store(bench, 1, MINE) is None


def test_matching_entry_after_a_hole_wakes_a_follower():
    bench = unit_with(OTHER)
    bench.give(filtered_read(wait_ms=50))
    assert store(bench, 2, OTHER) is None
    assert store(bench, 3, MINE) is None
    unknown = TokenStreamsAre(request(), 2, 1, ())
    assert reply_summary(bench.give(unknown, LEADER)) == ({3: EMPTY}, 1)
    assert not bench.give(filtered_read(1, 4, wait_ms=50))
    assert reply_summary(bench.give(fill(1, epoch=2))) == ({3: DATA}, 4)


@WHERE
@pytest.mark.parametrize(
    ("epoch", "sender", "end"), [(2, LEADER, 3), (1, LEADER, 1), (2, CLIENT, 1)]
)
def test_only_the_leader_of_the_epoch_lets_reads_pass_a_token(where, epoch, sender, end):
    bench = unit_with(OTHER, None, MINE, where=where)
    bench.give(TokenStreamsAre(request(), epoch, 1, (TokenRange(1, 2, (2,)),)), sender)
    assert reply_summary(bench.give(filtered_read(1, 3)))[1] == end
    bench.epoch(layout(3, [1]))
    assert reply_summary(bench.give(filtered_read(1, 3, epoch=3)))[1] == 1


def test_follower_learns_of_a_hole_when_the_leader_is_silent():
    bench = unit_with(OTHER)
    bench.give(filtered_read(wait_ms=1000))
    reply = store(bench, 2, MINE)
    while reply is None:
        bench.now = bench.unit.deadline
        reply = reply_summary(bench.run(bench.unit.tick(bench.now)))
    assert reply == ({2: EMPTY}, 1)
    assert bench.now < 0.1


def test_seal_ends_the_wait():
    bench, message = unit_with(), filtered_read(wait_ms=50)
    bench.give(message)
    sends = bench.give(bench.seal_message(3), LEADER)
    assert WrongEpoch(message.request, 3, 0) in [send.message for send in sends]


def test_reads_beyond_the_parking_limit_are_answered_at_once():
    bench = unit_with(parked_max=1)
    assert [reply_summary(bench.give(filtered_read(wait_ms=50))) for _ in range(2)] == [
        None,
        ({}, 0),
    ]


@WHERE
def test_large_entries_of_other_streams_are_sent_as_heads(where):
    large = [entry_of(*streams, size=2000) for streams in ([1], [2, 1], [2, 3] * 33, [2], [])]
    sends = unit_with(OTHER, *large, where=where).give(filtered_read(flags=READ_HEADS))
    # A short part overtakes one that is sent as a transfer.
    sends.sort(key=lambda send: send.message.offset)
    sent = [each.entry for send in sends for each in send.message.entries]
    assert sent == [OTHER, *large[:3], head_of(large[3])]


SHARED = encode_headers([Label(1, slot, key=b"k") for slot in (0, 16, 15, 1023)])
SHARED_RECORDS = [bytes([number]) * (400 + number) for number in range(4)]


@WHERE
@pytest.mark.parametrize("flags", [2, 16, 16 | READ_HEADS])
def test_unused_flag_is_refused(where, flags):
    whole = encode_entry(SHARED_RECORDS, 7, SHARED)
    sends = unit_with(whole, where=where).give(filtered_read(flags=flags, slots=1))
    assert [send.message.reason for send in sends] == [Reason.MALFORMED]


def partial_read(choice=RecordChoice(0, 1 | 1 << 15), **changes):  # noqa: B008 - it is immutable
    encoded = choice if isinstance(choice, bytes) else choice.encode()
    return ReadPartial(*astuple(filtered_read(**changes)), encoded)


@WHERE
def test_reply_omits_entries_without_a_chosen_record_but_reports_progress(where):
    other = encode_entry([b"x"], 7, encode_headers([Label(1, 1)]))
    bench = unit_with(other, encode_entry(SHARED_RECORDS, 7, SHARED), other, other, where=where)
    labels = encode_headers([Label(1, slot, key=b"k") for slot in (0, 15)])
    own = encode_partial(7, labels, [0, 2], SHARED_RECORDS[::2])
    for start, expected in ((0, (1, own)), (2, (3, NO_RECORDS))):
        reply = bench.reply(partial_read(start=start, end=4))
        assert ([(each.offset, each.entry) for each in reply.entries], reply.end) == ([expected], 4)


@WHERE
def test_reply_ends_after_bounded_decompression(where):
    labels = [Label(1, slot) for slot in range(4)]
    entry = EntryCodec(Compression("zstd")).encode_labelled([bytes(200_000)] * 4, 7, labels)
    reply = unit_with(*[entry] * 20, where=where).give(partial_read())[0].message
    assert 0 < len(reply.entries) == reply.end <= 3


def test_malformed_choices_are_refused():
    ranges = [(0, 1, 1)], [(1, 0, 1), (0, 0, 1)], [(0, 0, 2), (0, 1, 3)]
    choices = b"", b"\1", b"\x20", b"\0\0", *[RecordChoice(ranges=each) for each in ranges]
    bench = unit_with(MINE)
    for message in (*map(partial_read, choices), partial_read(flags=READ_HEADS)):
        assert bench.reply(message).reason is Reason.MALFORMED


def test_unknown_flags_and_too_many_streams_are_refused():
    assert unit_with().reply(filtered_read(flags=1 << 31)).reason is Reason.MALFORMED
    wire = codec.encode(filtered_read(streams=tuple(range(64))))
    body = bytearray(b"".join(wire.parts) + bytes(4))
    body[29] += 1
    with pytest.raises(codec.WireError, match="65 streams"):
        codec.decode_body(wire.kind, wire.request, 2, 0, bytes(body))


@pytest.mark.rule("three-times-at-most")
@pytest.mark.parametrize(
    "entries", [(b"", None, MINE), (MINE,), (b"x" * 14,), (b"x" * 14, entry_of(1, size=65_200))]
)
def test_silent_address_receives_at_most_three_times_its_request(entries):
    bench, world, sent = unit_with(*entries), World(1), {A: 0, B: 0}

    def answer(host, message, sender):
        for send in bench.give(message, sender):
            host.link.send(sender, send.message, world.now)

    def tap(datagram, sender, _to):
        sent[sender] += len(datagram)

    silent, _, world.tap = world.host(A), world.host(B, handler=answer), tap
    silent.link.send(B, filtered_read(streams=()), world.now)
    world.flush(silent)
    del world.hosts[A]
    world.run_for(30.0)
    assert 0 < sent[B] <= 3 * sent[A]


def ranges_of(sends):
    parts = [send.message for send in sends if isinstance(send.message, Entries)]
    return [(part.offset, part.end) for part in parts]


@pytest.mark.rule("pushes-use-credit")
def test_pushes_are_contiguous_until_the_byte_limit_ends_the_read():
    bench = unit_with(MINE)
    message = filtered_read(flags=READ_PUSH, wait_ms=1000, bytes_max=70_000)
    assert ranges_of(bench.give(message)) == [(0, 1)]
    entries = enumerate((OTHER, MINE, MINE, MINE), 1)
    pushes = [ranges_of(bench.give(write(at, at + 1, 2, entry))) for at, entry in entries]
    assert pushes == [[], [(1, 3)], [(3, 4), (4, 4)], []]


def test_match_beyond_a_hole_is_pushed_when_another_stream_fills_the_hole():
    bench = unit_with()
    assert not bench.give(filtered_read(flags=READ_PUSH, wait_ms=1000))
    assert store(bench, 2, MINE) is None
    assert store(bench, 0, MINE) == ({0: DATA}, 1)
    assert store(bench, 1, OTHER) == ({2: DATA}, 3)


def test_seal_ends_a_read_that_has_had_pushes():
    bench = unit_with(MINE)
    assert ranges_of(bench.give(filtered_read(flags=READ_PUSH, wait_ms=1000))) == [(0, 1)]
    sends = bench.give(bench.seal_message(3, 0, 0), LEADER)
    assert [type(send.message) for send in sends if send.to == CLIENT] == [WrongEpoch]
