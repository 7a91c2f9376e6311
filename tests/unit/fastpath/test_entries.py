"""Replies to reads: the fast path decodes them like the codec, or leaves them to it."""

from __future__ import annotations

import random
from types import ModuleType

from hypothesis import given
from hypothesis import strategies as st

from corfu import codec
from corfu.errors import WireError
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
