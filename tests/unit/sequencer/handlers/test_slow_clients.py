"""The leader's figures of slow clients."""

from corfu.sequencer.handlers.open_tokens import OpenTokens
from corfu.sequencer.handlers.slow_clients import SlowClients
from corfu.sequencer.state.directory import Directory
from corfu.types import Address, Range


def with_grants(*grants):
    """Each grant is a start, an end, the client's port and a time."""
    tokens = OpenTokens()
    for start, end, port, at in grants:
        tokens.add((start, end, None, port.to_bytes(16), Address("10.0.0.1", port), at))
    return SlowClients(tokens.from_offset)


def figures(slow, now):
    found = slow.slowest(Directory(), now)
    return [(each.address.port, each.held_ms, each.longest_ms, each.filled) for each in found]


def test_overlapping_holds_count_once_and_the_slowest_client_is_first():
    slow = with_grants((0, 2, 1, 0.0), (2, 3, 2, 0.05), (3, 4, 1, 0.06))
    assert slow.record_empty(0, range(4), 0.1)
    assert slow.record_empty(0, [3], 0.2)
    assert figures(slow, 1) == [(1, 200, 140, 0), (2, 50, 50, 0)]


def test_fresh_and_skipped_offsets_belong_to_no_client():
    slow = with_grants((5, 6, 1, 0.0), (6, 7, 2, 0.99))
    assert not slow.record_empty(0, [3, 4, 6], 1.0)
    slow.record_junk([Range(0, 5)], 0, 1, 1.0)
    assert figures(slow, 1) == []


def test_junk_counts_only_in_its_chain_and_expires():
    slow = with_grants((0, 1, 1, 0.0), (1, 2, 2, 0.0), (2, 7, 1, 0.0))
    slow.record_empty(0, [2], 0.5)
    slow.record_junk([Range(0, 5)], 0, 2, 1.0)
    assert (figures(slow, 299), slow.count(299)) == ([(1, 500, 500, 3)], 1)
    assert (figures(slow, 301), slow.count(301)) == ([], 0)


def test_surplus_tokens_that_their_client_fills_do_not_count():
    slow = with_grants((0, 8, 1, 0.0), (8, 16, 2, 0.0))
    slow.record_empty(1, [9], 0.03)
    slow.record_junk([Range(1, 16)], 1, 2, 1.0)
    assert figures(slow, 1) == [(2, 30, 30, 0)]


def test_table_and_reply_are_bounded():
    slow = with_grants(*((number, number + 1, number, 0.0) for number in range(500)))
    slow.record_empty(0, range(500), 1.0)
    assert (slow.count(1), len(figures(slow, 1))) == (256, 10)
