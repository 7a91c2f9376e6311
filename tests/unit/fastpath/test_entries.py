"""Replies to reads: the fast path decodes them like the codec, or leaves them to it."""

from __future__ import annotations

import random
from types import ModuleType

import pytest
from hypothesis import given
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from corfu import codec
from corfu.errors import WireError
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import encode_entry, head_of
from corfu.formats.value import Value, data_value, head_value
from corfu.messages import Entries, Entry, Message
from corfu.types import (
    OFFSET_MAX,
    Address,
    ClusterId,
    Digest,
    EntryId,
    Epoch,
    Incarnation,
    Offset,
    RequestId,
    State,
)

CLUSTER = ClusterId(b"cluster!")
UNIT = Address("10.0.0.2", 9710)
OFFSETS = st.integers(0, OFFSET_MAX).map(Offset)


@st.composite
def entry(draw: st.DrawFn) -> Entry:
    state = draw(st.sampled_from(State))
    data = draw(st.binary(max_size=20)) if state is State.DATA else b""
    entry_id, digest = draw(st.binary(min_size=16, max_size=16)), draw(st.integers(0, 2**64 - 1))
    return Entry(draw(OFFSETS), state, EntryId(entry_id), Digest(digest), data)


ANSWERS = st.builds(
    Entries,
    st.just(RequestId(Incarnation(b"client-incarnati"), 7)),
    st.integers(0, 9).map(Epoch),
    OFFSETS,
    OFFSETS,
    OFFSETS,
    st.lists(entry(), max_size=4).map(tuple),
)


def taken(fast_path: ModuleType, datagram: bytes) -> bytes | Entries:
    """Return what the fast path passes to Python for a datagram."""
    endpoint = fast_path.Endpoint(
        CLUSTER, datagram_bytes_max=1200, reassembly_bytes_max=1 << 20, reassembly_s_max=1.0
    )
    left: list[bytes | Entries] = []

    def take(rest: bytes | Entries, sender: Address, _now: float) -> bool:
        assert sender == UNIT
        left.append(rest)
        return True

    endpoint.receive(datagram, UNIT)
    assert endpoint.process(0.0, take) is True
    (only,) = left
    return only


@given(answer=ANSWERS)
def test_answer_is_decoded_as_it_was_sent(fast_path: ModuleType, answer: Entries) -> None:
    found = taken(fast_path, codec.encode_whole(codec.encode(answer), CLUSTER))
    assert found == answer
    assert isinstance(found, Entries)
    assert all(type(each) is Entry and type(each.state) is State for each in found.entries)


@given(answer=ANSWERS, seed=st.integers(0, 1 << 32))
def test_what_the_codec_refuses_is_left_to_it(
    fast_path: ModuleType, answer: Entries, seed: int
) -> None:
    rng = random.Random(seed)
    wire = codec.encode(answer)
    body = bytearray(wire.body)
    for _ in range(rng.randrange(3)):
        body[rng.randrange(len(body))] = rng.choice((0, 1, 2, 7, 255))
    body = body[: rng.choice((len(body), rng.randrange(len(body) + 1)))] + bytes(rng.randrange(2))
    offset = Offset(wire.offset + rng.choice((0, 0, 0, OFFSET_MAX)))
    datagram = codec.encode_whole(
        wire._replace(offset=offset, parts=(bytes(body),), size=len(body)), CLUSTER
    )
    try:
        expected: bytes | Message = codec.decode_body(
            wire.kind, wire.request, wire.epoch, offset, bytes(body)
        )
    except WireError:
        expected = datagram
    assert taken(fast_path, datagram) == expected


def test_consecutive_parts_of_one_reply_are_joined(fast_path):
    def part(start, end, sequence=7, size=1):
        entries = [Entry(n, State.DATA, bytes(16), n, bytes(size)) for n in range(start, end)]
        return Entries(RequestId(b"client-incarnati", sequence), 1, start, end, 0, tuple(entries))

    endpoint = fast_path.Endpoint(
        CLUSTER, datagram_bytes_max=1200, reassembly_bytes_max=1 << 20, reassembly_s_max=1.0
    )
    large = [part(n, n + 1, 8, 60_000) for n in (6, 7)]
    sent = [part(0, 2), part(2, 3), part(4, 5), part(5, 6), *large, part(8, 8, 8), part(8, 9, 8)]
    for each in sent:
        endpoint.receive(codec.encode_whole(codec.encode(each), CLUSTER), UNIT)
    found = []
    endpoint.process(0.0, lambda message, *_: found.append(message) or True)
    assert found == [part(0, 3), part(4, 6), part(6, 8, 8, 60_000), *sent[-2:]]


def test_heads_are_decoded_like_the_fallback_or_left_to_it(fast_path):
    def decode(data, accepts_heads=True):
        listed = Entry(3, State.DATA, bytes(16), xxh3_64_intdigest(data), data)
        return fast_path.decode_values((listed,), 3, 4, False, accepts_heads)

    head, codec = head_of(encode_entry([b"a", b"bc"], 5, b"headers")), EntryCodec(Compression())
    assert decode(head)
    assert decode(head, accepts_heads=False) is None
    for at in range(len(head) + 1):
        for data in (head[:at], *(head[:at] + bytes([n]) + head[at + 1 :] for n in (0, 2, 255))):
            assert decode(data) in (None, ({3: head_value(3, data, codec)}, len(data)))


def test_values_are_decoded_like_the_fallback_or_left_to_it(fast_path):
    def listed(offset, data):
        return Entry(offset, State.DATA, bytes(16), xxh3_64_intdigest(data), data)

    data = [encode_entry([b"a", b"", b"bc"], 5, b"headers"), encode_entry([bytes(900)], 6)]
    good = listed(3, data[0]), listed(5, data[1])
    values = {
        each.offset: data_value(each.offset, each.entry, EntryCodec(Compression())) for each in good
    }
    assert fast_path.decode_values(good, 3, 6) == (values, sum(map(len, data)))
    junk = Entry(4, State.JUNK, bytes(16), 0, b"")
    assert fast_path.decode_values((junk,), 3, 6) == ({4: Value(4, State.JUNK)}, 0)
    assert fast_path.decode_values(good, 4, 6) is fast_path.decode_values(good, 3, 5) is None
    for other in (
        junk._replace(state=State.LOST),
        good[1]._replace(digest=1),
        listed(4, data[0][:-1]),
    ):
        assert fast_path.decode_values((good[0], other), 3, 6) is None


def test_record_view_has_the_bytes_of_the_record(fast_path):
    records = fast_path.decode_entry(encode_entry([b"a", b"", b"bc"], 5)).records
    assert [records.view(index) for index in range(3)] == [b"a", b"", b"bc"]
    with pytest.raises(IndexError):
        records.view(3)


@pytest.mark.parametrize(("size", "is_copied"), [(30_000, True), (60_000, False)])
def test_received_entry_is_verified_and_outlives_later_datagrams(fast_path, size, is_copied):
    endpoint = fast_path.Endpoint(
        CLUSTER, datagram_bytes_max=1200, reassembly_bytes_max=1 << 20, reassembly_s_max=1.0
    )

    def receive(record, flipped=0):
        data, found = encode_entry([record], 5), []
        listed = Entry(0, State.DATA, bytes(16), xxh3_64_intdigest(data) ^ flipped, data)
        reply = Entries(RequestId(b"client-incarnati", 7), 1, 0, 1, 0, (listed,))
        endpoint.receive(codec.encode_whole(codec.encode(reply), CLUSTER), UNIT)
        endpoint.process(0.0, lambda message, *_: found.append(message) or True)
        return fast_path.decode_values(found[0].entries, 0, 1)

    records = [bytes([number]) * size for number in range(3)]
    views = [receive(record)[0][0].records.view(0) for record in records]
    assert receive(bytes(size), flipped=1) is None
    assert views == records
    assert all(view.readonly and isinstance(view.obj, bytes) == is_copied for view in views)
