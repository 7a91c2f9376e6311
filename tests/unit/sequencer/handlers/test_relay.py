"""Relayed appends: sent with the first reply or never, and limited in size and rate."""

from __future__ import annotations

import pytest

from corfu import codec
from corfu.messages import (
    RELAY_OFFSETS_MAX,
    Deliver,
    GetToken,
    Grant,
    Message,
    Rejected,
    RelayAppend,
    Relayed,
    Stored,
)
from corfu.sequencer.handlers import grants as fallback
from corfu.sequencer.handlers.grants import _BURST_BYTES, RelayState
from corfu.sequencer.handlers.relay import RelayHandler
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.sequencer.settings import SequencerSettings
from corfu.types import Address, EntryId, Epoch, Offset, RequestId, UnitId
from tests.unit.corfu.client_world import make_layout
from tests.unit.sequencer.replica_bench import incarnation

CLIENT = Address("10.9.9.9", 1)
SETTINGS = SequencerSettings(window_offsets_min=8)
LAYOUT = make_layout(epoch=3, first_offset=10)
ID = EntryId(b"i" * 16)


class RelayBench:
    """A leader's token and relay handlers."""

    def __init__(self, window_end: int = 100_000) -> None:
        grants = fallback.Grants(
            Epoch(3), Offset(10), Offset(window_end), SETTINGS, fallback.WriteReports(),
            fallback.GrantTimes(),
        )  # fmt: skip
        self.tokens = TokenHandler(grants, SETTINGS)
        self.carries = RelayHandler(self.tokens, LAYOUT, RelayState(0.0))

    def handle(
        self, sequence: int, *, client: int = 1, epoch: int = 3, first: int = 10,
        size: int = 100, now: float = 0.0, paused: bool = False, oldest: int = 0,
    ) -> list[tuple[Address, Message]]:  # fmt: skip
        request = RequestId(incarnation(client), sequence)
        message = RelayAppend(
            request, Epoch(epoch), Offset(first), oldest, 0, 0, 0, ID, bytes(size)
        )
        answers = self.carries.handle(message, CLIENT, now, paused=paused)
        return [(answer.to, answer.message) for answer in answers]


def kinds(answers: list[tuple[Address, Message]]) -> list[type[Message]]:
    return [type(message) for _, message in answers]


def test_leader_sends_an_entry_to_all_units_of_its_chain_in_its_clients_name() -> None:
    *sent, (to, relayed) = RelayBench().handle(7)
    assert to == CLIENT
    request = RequestId(incarnation(1), 7)
    assert relayed == Relayed(request, Epoch(3), Offset(10), Offset(100_000), 0, 0)
    entry = Deliver(request, Epoch(3), Offset(10), ID, Offset(100_000), CLIENT, bytes(100))
    assert sent == [(unit.address, entry) for unit in LAYOUT.chain_of(Offset(10))]
    assert len(sent) > 1


@pytest.mark.rule("carried-once")
def test_entry_leaves_with_the_first_answer_or_never() -> None:
    bench = RelayBench()
    *_, first = bench.handle(7)
    assert bench.handle(7) == [first]
    assert kinds(bench.handle(8, oldest=8)) == [Deliver, Deliver, Relayed]
    # A late request, for which its client no longer waits.
    assert bench.handle(7) == []
    assert kinds(bench.handle(9, first=1000)) == [Grant]
    assert kinds(bench.handle(9)) == [Grant]
    assert kinds(bench.handle(10, epoch=2)) == [Rejected]
    assert kinds(bench.handle(10)) == [Grant]
    assert bench.tokens.next == 14


@pytest.mark.rule("carried-once")
def test_entry_that_waits_for_a_window_is_relayed_with_its_first_reply():
    bench = RelayBench(window_end=10)
    assert bench.handle(7) == bench.handle(7) == []
    sent = [type(answer.message) for answer in bench.tokens.reserved(Offset(50), 0.1)]
    assert sent == [Deliver, Deliver, Relayed]
    assert kinds(bench.handle(7)) == [Relayed]


@pytest.mark.rule("carried-once")
def test_entry_that_was_rejected_after_waiting_is_never_relayed():
    bench = RelayBench(window_end=10)
    bench.handle(7)
    assert [type(each.message) for each in bench.tokens.reserved(Offset(50), 60.0)] == [Rejected]
    assert kinds(bench.handle(7, now=60.0)) == [Grant]


@pytest.mark.rule("carried-once")
def test_concurrent_requests_are_relayed_once_in_any_order():
    bench = RelayBench()
    replies = [bench.handle(sequence)[2:] for sequence in (9, 7, 8)]
    assert [bench.handle(sequence) for sequence in (9, 7, 8)] == replies
    assert bench.tokens.next == 13


@pytest.mark.rule("carried-once")
def test_what_was_answered_is_kept_for_as_many_clients_as_anything_is_sent_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("corfu.sequencer.handlers.grants._CLIENTS_MAX", 2)
    bench = RelayBench()
    assert [kinds(bench.handle(7, client=client))[-1] for client in (1, 2, 3)] == [
        Relayed,
        Relayed,
        Grant,
    ]
    assert kinds(bench.handle(7, client=3)) == [Grant]
    assert kinds(bench.handle(8, client=1))[-1] is Relayed


def test_entry_that_its_client_could_not_find_again_is_not_sent() -> None:
    bench = RelayBench()
    bench.tokens.handle(
        GetToken(RequestId(incarnation(5), 1), Epoch(3), RELAY_OFFSETS_MAX, 0, 0, 0, 0),
        CLIENT,
        0.0,
        paused=False,
    )  # fmt: skip
    assert kinds(bench.handle(7, first=10)) == [Grant]
    assert kinds(bench.handle(8, first=12))[-1] is Relayed
    # The client's estimate of the tail is too high.
    assert kinds(bench.handle(9, first=90_000)) == [Grant]


def test_busy_leader_only_grants() -> None:
    bench = RelayBench()
    size = 8000
    sent = [kinds(bench.handle(number, size=size))[-1] for number in range(1, 100)]
    assert sent.count(Relayed) == _BURST_BYTES // (2 * size)
    assert kinds(bench.handle(200, size=size, now=0.1))[-1] is Relayed


@pytest.mark.rule("three-times-at-most")
@pytest.mark.parametrize("size", [0, 1, 30, 1000])
def test_replies_are_at_most_three_times_the_request(size: int) -> None:
    request, epoch, offset = RequestId(incarnation(1), 7), Epoch(3), Offset(10)
    asked = codec.encode(RelayAppend(request, epoch, offset, 0, 0, 0, 0, ID, bytes(size))).size
    *sent, (_, answer) = RelayBench().handle(7, size=size)
    stored = codec.encode(Stored(request, epoch, offset, ID, UnitId(1))).size
    sizes = [codec.encode(answer).size, *(stored for _ in sent)]
    overhead = codec.HEADER_BYTES
    assert sum(each + overhead for each in sizes) <= 3 * (asked + overhead)
