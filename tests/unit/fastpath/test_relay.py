"""Relayed appends: the leader's fast path behaves like its Python handlers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corfu.messages import GetToken, RelayAppend, RelayAppendIf
from corfu.sequencer.handlers import grants as fallback
from corfu.sequencer.handlers.relay import RelayHandler
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.sequencer.settings import SequencerSettings
from corfu.types import Address, EntryId, Epoch, Incarnation, Offset, RequestId
from tests.unit.corfu.client_world import make_layout
from tests.unit.sequencer.fast_path_front import FastPathFront, as_bytes

SETTINGS = SequencerSettings(window_offsets_min=64)
LAYOUT = make_layout(epoch=3, first_offset=10)
SENDER = Address("10.9.9.9", 7)

REQUESTS = st.builds(
    RequestId, st.sampled_from([Incarnation(bytes([n]) * 16) for n in range(3)]), st.integers(0, 9)
)


def relay_append(
    request, epoch=LAYOUT.epoch, first=10, oldest=0, write_p99_us=0, size=100, condition=None
):
    entry_id = EntryId(b"i" * 16)
    if condition is not None:
        fields = (request, epoch, Offset(first), oldest, write_p99_us, 0, 1, entry_id)
        return RelayAppendIf(*fields, *condition, bytes(size))
    return RelayAppend(
        request, epoch, Offset(first), oldest, write_p99_us, 0, 1, entry_id, bytes(size)
    )


RELAY_APPENDS = st.builds(
    relay_append,
    REQUESTS,
    epoch=st.sampled_from([LAYOUT.epoch] * 9 + [Epoch(2)]),
    first=st.sampled_from([10] * 9 + [0, 100, 5000]),
    oldest=st.integers(0, 3),
    write_p99_us=st.integers(0, 5000),
    size=st.sampled_from([0, 30, 100, 1000]),
    condition=st.none()
    | st.tuples(st.integers(9, 14), st.integers(0, 1), st.sampled_from([(), (1, 1), (1, 2)])),
)
TOKENS = st.builds(
    GetToken, REQUESTS, st.just(LAYOUT.epoch), st.sampled_from([1, 3, 40]), *[st.just(0)] * 4
)


BYTES = st.sampled_from([500_000, 1_048_000])
"""Bytes that other clients' relays take from the rate limit."""


class Leader:
    """The token handler and the relay handler of a leader."""

    def __init__(self, implementation):
        self.grants = implementation.Grants(
            LAYOUT.epoch, LAYOUT.first_offset, Offset(150), SETTINGS,
            implementation.WriteReports(), implementation.GrantTimes(),
        )  # fmt: skip
        self.tokens = TokenHandler(self.grants, SETTINGS)
        self.table = implementation.RelayState(0.0)
        self.relays = RelayHandler(self.tokens, LAYOUT, self.table)

    def ask(self, message, now):
        """Return the messages sent for a request, and the reservation that follows."""
        handler = self.tokens if isinstance(message, GetToken) else self.relays
        answers = handler.handle(message, SENDER, now, paused=False)
        return [(as_bytes(each.message), each.to) for each in answers], self.tokens.reserve(now)


@given(
    steps=st.lists(
        st.tuples(
            RELAY_APPENDS | RELAY_APPENDS | TOKENS | BYTES, st.sampled_from([0.0, 0.001, 0.2])
        ),
        min_size=5,
        max_size=40,
    )
)
def test_leader_sends_the_same_messages_with_the_fast_path(fast_path, steps):
    one, other = Leader(fallback), Leader(fast_path)
    front, now = FastPathFront(fast_path), 0.0
    for message, passed in steps:
        now += passed
        if isinstance(message, int):
            assert one.table.try_consume(message, now) == other.table.try_consume(message, now)
            continue
        wanted = one.ask(message, now)
        sent = front.sent(other.tokens.active_handler(), message, SENDER, now)
        assert (other.ask(message, now) if sent is None else (sent, None)) == wanted
        assert one.grants.next == other.grants.next


@pytest.mark.parametrize("condition", [None, (0, 0, ()), (0, 0, (7,))])
def test_small_entry_never_reaches_python(fast_path, condition):
    leader, front = Leader(fast_path), FastPathFront(fast_path)
    for sequence in range(20):
        message = relay_append(RequestId(Incarnation(bytes(16)), sequence), condition=condition)
        for _ in range(2):
            assert front.sent(leader.tokens.active_handler(), message, SENDER, 0.0)
    assert (leader.tokens.next, front.plain) == (30, 40)


@pytest.mark.rule("carried-once")
@pytest.mark.parametrize("is_native", [False, True])
def test_request_that_did_not_fit_in_the_table_is_never_admitted(fast_path, is_native):
    table, client = (fast_path if is_native else fallback).RelayState(0.0), Incarnation(bytes(16))
    most = fallback._CLIENT_REPLIES_MAX
    assert all(table.begin(RequestId(client, sequence), 0) for sequence in range(most))
    assert not table.begin(RequestId(client, most), 0)
    assert table.begin(RequestId(client, most + 1), most)
    assert not table.begin(RequestId(client, most), most)
