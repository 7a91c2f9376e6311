"""Fragments that the kernel delivers in one buffer, most of which are not decoded."""

from __future__ import annotations

import random

import pytest
from xxhash import xxh3_64_intdigest

from corfu import codec
from corfu.messages import Entries, Entry
from corfu.types import JUNK_ID, RequestId, State
from tests.unit.storage_units.unit_bench import CLIENT, CLUSTER, write

pytestmark = pytest.mark.rule("verified-once")

DATA = random.Random(1).randbytes(300)
STORED = [Entry(n, State.DATA, b"i" * 16, xxh3_64_intdigest(DATA), DATA) for n in range(4)]
JUNK = Entry(4, State.JUNK, JUNK_ID, 0, b"")
OPEN = Entry(4, State.EMPTY, JUNK_ID, 0, DATA)
REPLIES = [
    Entries(RequestId(bytes(16), 1), 1, 0, 5, 0, entries)
    for entries in [(*STORED[:2], JUNK), (*STORED, JUNK), (STORED[0], OPEN)]
]


def new_endpoint(fast_path):
    return fast_path.Endpoint(
        CLUSTER, datagram_bytes_max=220, reassembly_bytes_max=1 << 20, reassembly_s_max=1.0
    )


def fragments_of(fast_path, message):
    sender = new_endpoint(fast_path)
    assert sender.send_request(CLIENT, codec.encode(message))
    return [datagram for datagram, _ in sender.outgoing()]


def delivered(endpoint, *buffers):
    """Return the bodies of the messages that some buffers complete."""
    for buffer in buffers:
        endpoint.receive(bytes(buffer), CLIENT)
    declined = iter(lambda: endpoint.next(None, 0.0), None)
    return [frame.payload for data, _ in declined for frame in codec.decode_untrusted(data).frames]


@pytest.mark.parametrize("message", [*REPLIES, write(1, 1, entry=3 * DATA)])
def test_no_damaged_byte_is_delivered_and_a_retransmission_is(fast_path, message):
    intact, body = b"".join(fragments_of(fast_path, message)), codec.encode(message).body
    assert delivered(new_endpoint(fast_path), intact) == [body]
    for position in range(len(intact)):
        damaged, endpoint = bytearray(intact), new_endpoint(fast_path)
        damaged[position] ^= 1
        assert (delivered(endpoint, damaged) or delivered(endpoint, intact)) == [body], position


def test_digests_of_fragments_are_checked_only_after_an_entry_was_damaged(fast_path):
    fragments, endpoint = fragments_of(fast_path, REPLIES[0]), new_endpoint(fast_path)
    bad_digest, bad_entry = bytearray().join(fragments), bytearray().join(fragments)
    bad_digest[len(fragments[0]) + codec.HEADER_BYTES - 1] ^= 1
    bad_entry[len(fragments[0]) + codec.HEADER_BYTES] ^= 1
    counts = [len(delivered(endpoint, each)) for each in (bad_digest, bad_entry, bad_digest)]
    assert counts == [1, 0, 0]


def test_coalescing_changes_neither_the_messages_nor_the_gap_reports(fast_path):
    rng, fragments = random.Random(2), fragments_of(fast_path, REPLIES[1])
    for _ in range(300):
        arriving = [each for each in 3 * fragments if rng.random() < 0.85]
        singly, together = new_endpoint(fast_path), new_endpoint(fast_path)
        assert delivered(singly, *arriving) == delivered(together, b"".join(arriving))
        assert singly.outgoing() == together.outgoing()
