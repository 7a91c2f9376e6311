"""Tests of how units handle fan-out writes, which a client sends to the whole chain."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from corfu.cluster.layout import Segment
from corfu.core.effects import Effect, Persist, Send
from corfu.messages import (
    FEATURE_FAN_OUT,
    AlreadyWritten,
    Copy,
    Deliver,
    Durable,
    Entries,
    Entry,
    FanOutWrite,
    FeaturesAre,
    Filled,
    FillList,
    GetFeatures,
    HeldOffset,
    Inspect,
    Inspected,
    Message,
    Offer,
    Reason,
    Rebuild,
    RebuildDone,
    RebuildItem,
    Refused,
    Sealed,
    Stored,
    Write,
    Written,
    WrongEpoch,
)
from corfu.storage_units.storage.index import entry_digest
from corfu.types import JUNK_ID, Digest, Epoch, Offset, Range, State, UnitId
from tests.unit.storage_units import unit_bench
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    PARALLEL,
    SETTINGS,
    THREE,
    WINDOW_END,
    Bench,
    Chain,
    fill,
    forward,
    layout,
    notice,
    parallel_unit,
    read,
    request,
    unit_value,
    write,
)

pytestmark = pytest.mark.usefixtures("parts")

HEAD, MIDDLE, TAIL = (unit_value(number).address for number in (1, 2, 3))


@pytest.fixture
def chain() -> Chain:
    return Chain({number: parallel_unit(number) for number in (1, 2, 3)})


def offer(message: Write) -> Offer:
    """Return the Offer of this entry, which the client sends to downstream units."""
    return Offer(request(), *_fields(message))


def fan_out_write(message: Write) -> FanOutWrite:
    """Return the FanOutWrite of this entry, which the client sends to the head."""
    return FanOutWrite(request(), *_fields(message))


def _fields(message: Write) -> tuple[Epoch, Offset, bytes, Offset, bytes]:
    return (
        message.epoch, message.offset, message.entry_id, message.window_end, message.entry,
    )  # fmt: skip


def stored(unit: int, message: Offer | FanOutWrite) -> Stored:
    head = (message.request, message.epoch, message.offset, message.entry_id)
    return Stored(*head, unit_value(unit).id)


def fill_list(start: int, *held: Write, junk: bool = False, epoch: int = 1) -> FillList:
    """Return the head's fill list for one offset."""
    end = Offset(start + 1)
    named = tuple(
        HeldOffset(each.offset, State.DATA, each.entry_id, entry_digest(each.entry))
        for each in held
    )
    runs = (Range(Offset(start), end),) if junk else ()
    return FillList(request(), Epoch(epoch), Offset(start), end, CLIENT, runs, named)


def sent(effects: list[Effect]) -> list[Send]:
    return [each for each in effects if isinstance(each, Send)]


def give_all(chain: Chain, message: Write, *, to: tuple[int, ...] = (1, 2, 3)) -> list[Message]:
    """Fan out an entry to the units in `to`, and return the replies to the client."""
    out: list[Message] = []
    for number in to:
        out += chain.give(number, fan_out_write(message) if number == 1 else offer(message))
    return out


# The normal path of an entry.


def test_unit_reports_its_features_also_if_offers_are_disabled() -> None:
    query = GetFeatures(request())
    features = 1 | 1 << 24 | 1 << 31
    assert Bench.fresh(1).reply(query) == FeaturesAre(query.request, features)
    older = Bench.fresh(1, replace(SETTINGS, offers=False))
    older.epoch(THREE)
    assert older.reply(query).features == Bench.fresh(1).reply(query).features & ~FEATURE_FAN_OUT
    message = write(7, 1)
    for each in (fan_out_write(message), offer(message)):
        assert older.give(each) == []
    assert older.state(7) is State.EMPTY


def test_entry_that_the_leader_delivers_is_answered_to_its_client(
    head: Bench, middle: Bench, tail: Bench
) -> None:
    message = write(7, 1)
    entry_id, window_end, entry = message.entry_id, message.window_end, message.entry
    delivered = Deliver(
        request(), message.epoch, message.offset, entry_id, window_end, CLIENT, entry
    )
    for number, unit in enumerate((head, middle, tail), 1):
        assert Send(CLIENT, stored(number, delivered)) in unit.effects(delivered, LEADER)
    assert head.state(7) is State.DATA
    assert tail.state(7) is State.EMPTY


def test_head_stores_a_fan_out_write_and_sends_only_a_notice_downstream(
    head: Bench,
) -> None:
    message = write(7, 1)
    own = fan_out_write(message)
    persist, response, sent_notice = head.effects(own)
    assert persist == Persist()
    assert response == Send(CLIENT, stored(1, own))
    assert isinstance(sent_notice, Send)
    assert (sent_notice.to, sent_notice.ordered) == (MIDDLE, True)
    assert sent_notice.message == replace(notice(message), request=sent_notice.message.request)
    # A retransmission gets the same messages, and nothing is stored twice.
    again = head.effects(fan_out_write(message))
    assert [type(each.message) for each in sent(again)] == [Stored, Durable]
    assert len(again) == 2


@pytest.mark.parametrize("order", [(1, 2, 3), (3, 2, 1), (2, 1, 3), (3, 1, 2)])
def test_fan_out_write_is_stored_and_then_held_by_all(chain: Chain, order: tuple[int, ...]) -> None:
    message = write(0, 1)
    replies = give_all(chain, message, to=order)
    assert [type(each) for each in replies] == [Stored] * 3
    assert {each.unit for each in replies if isinstance(each, Stored)} == {1, 2, 3}
    assert [chain[number].state(0) for number in (1, 2, 3)] == [State.DATA] * 3
    reply = chain.reply(3, read(0))
    assert isinstance(reply, Entries)
    assert [entry.entry for entry in reply.entries] == [message.entry]


@pytest.mark.parametrize("lost", [(1,), (2,), (3,), (1, 2), (2, 3), (1, 2, 3)])
def test_write_completes_a_partial_fan_out(chain: Chain, lost: tuple[int, ...]) -> None:
    message = write(0, 1)
    got = tuple(number for number in (1, 2, 3) if number not in lost)
    give_all(chain, message, to=got)
    assert chain.give(1, message) == [
        Written(message.request, message.epoch, message.offset, message.entry_id)
    ]
    assert [chain[number].state(0) for number in (1, 2, 3)] == [State.DATA] * 3


def test_fan_out_after_a_write_is_stored_by_all(chain: Chain) -> None:
    message = write(0, 1)
    chain.give(1, message)
    assert [type(each) for each in give_all(chain, message)] == [Stored] * 3


def test_fan_out_write_over_another_value_is_already_written(head: Bench) -> None:
    head.give(write(7, 1))
    head.give(fill(8))
    for offset, state_, entry_id in (
        (7, State.DATA, write(7, 1).entry_id),
        (8, State.JUNK, JUNK_ID),
    ):
        own = fan_out_write(write(offset, 2))
        assert head.reply(own) == AlreadyWritten(
            own.request, own.epoch, own.offset, entry_id, state_
        )


# When an offer is accepted.


@pytest.mark.rule("stored-is-durable")
def test_stored_is_sent_once_the_entry_is_durable(tail: Bench) -> None:
    message = write(7, 1)
    first = offer(message)
    assert tail.effects(first) == [Persist(), Send(CLIENT, stored(3, first))]
    again = offer(message)
    # The reply is ordered, so it waits for the same commit.
    assert tail.effects(again) == [Send(CLIENT, stored(3, again))]
    tail.commit()
    tail.start()
    kept = tail.unit.store.tentative.get(Offset(7))
    assert kept is not None
    assert kept.name.entry_id == message.entry_id


@pytest.mark.rule("stored-is-durable", "offer-where-empty")
@pytest.mark.parametrize("here", ["offered", "forwarded", "held", "junk", "other bytes"])
def test_offer_over_another_value_is_ignored(tail: Bench, here: str) -> None:
    one, other = write(7, 1), write(7, 2)
    match here:
        case "offered":
            tail.give(offer(one))
        case "forwarded":
            tail.give(forward(one), MIDDLE)
        case "held":
            tail.give(forward(one, durable_above=True), MIDDLE)
        case "junk":
            tail.give(fill_list(7, junk=True), MIDDLE)
        case _:
            tail.give(offer(one))
            other = replace(one, entry=b"other")
    before = tail.unit.store.index.get(7)
    assert tail.effects(offer(other)) == []
    assert tail.unit.store.index.get(7) == before
    assert not tail.unit.store.unit_state.frozen


@pytest.mark.rule("offer-where-empty")
def test_offer_repairs_no_damage(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(forward(message, durable_above=True), MIDDLE)
    store = tail.unit.store
    store.mark_damaged(Offset(7), store.index.get(7), None)
    reply = tail.reply(offer(message))
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.DAMAGED
    assert tail.state(7) is State.DAMAGED


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (write(3, 1), Reason.BELOW_FIRST_OFFSET),
        (replace(write(9, 1), offset=WINDOW_END), Reason.ABOVE_WINDOW),
        (replace(write(9, 1), entry_id=JUNK_ID), Reason.MALFORMED),
        (write(9, 1, entry=bytes(14_000)), Reason.MALFORMED),
    ],
)
def test_offer_passes_the_checks_of_a_write(message: Write, reason: Reason) -> None:
    for number, make_request in ((1, fan_out_write), (3, offer)):
        unit = Bench.fresh(number, PARALLEL)
        unit.epoch(layout(1, [1, 2, 3], first_offset=5))
        reply = unit.reply(make_request(message))
        assert isinstance(reply, Refused)
        assert reply.reason is reason


def test_offer_at_the_head_and_fan_out_write_downstream_are_refused(
    head: Bench, tail: Bench
) -> None:
    for reply in (head.reply(offer(write(7, 1))), tail.reply(fan_out_write(write(7, 1)))):
        assert isinstance(reply, Refused)
        assert reply.reason is Reason.WRONG_UNIT


@pytest.mark.rule("offer-in-its-epoch")
def test_sealed_unit_refuses_offers_of_an_older_epoch(tail: Bench) -> None:
    message = write(7, 1)
    tail.seal(2)
    assert isinstance(tail.reply(offer(message)), WrongEpoch)
    tail.install(layout(2, [1, 2, 3], first_offset=10))
    assert isinstance(tail.reply(offer(message)), WrongEpoch)
    assert Offset(7) not in tail.unit.store.tentative


# Offered entries stay invisible until a notice confirms them.


@pytest.mark.rule("offered-hidden")
def test_offered_entry_is_revealed_only_by_stored(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(offer(message))
    for query in (read(7), Copy(request(), Epoch(1), Offset(7), (Offset(7),))):
        reply = tail.reply(query)
        assert isinstance(reply, Entries)
        assert reply.entries == ()
    sealed = tail.seal(2)
    assert isinstance(sealed, Sealed)
    (block,) = sealed.blocks
    assert (block.bitmap, block.named) == (bytes(128), (7,))


@pytest.mark.rule("offered-hidden")
def test_parked_read_is_answered_when_the_notice_arrives(tail: Bench) -> None:
    message = write(7, 1)
    assert tail.give(read(7, wait_ms=1000)) == []
    assert [type(each.message) for each in tail.give(offer(message))] == [Stored]
    shown = [each.message for each in tail.give(notice(message), MIDDLE)]
    assert [type(each) for each in shown] == [Entries]


@pytest.mark.rule("offered-until-named")
def test_notice_confirms_the_offered_entry_and_is_passed_on(middle: Bench) -> None:
    message = write(7, 1)
    middle.give(offer(message))
    assert middle.give(notice(write(7, 2)), HEAD) == []
    assert middle.state(7) is State.EMPTY
    (sent_notice,) = middle.give(notice(message), HEAD)
    assert sent_notice.to == TAIL
    assert sent_notice.message == replace(notice(message), request=sent_notice.message.request)
    assert middle.state(7) is State.DATA


@pytest.mark.rule("offered-until-named")
def test_notice_waits_for_the_offered_entry_and_for_its_fsync(middle: Bench) -> None:
    message = write(7, 1)
    # The notice arrives first, and is not passed on until the entry arrives.
    assert middle.give(notice(message), HEAD) == []
    own = offer(message)
    persist, response, sent_notice = middle.effects(own)
    assert (persist, response) == (Persist(), Send(CLIENT, stored(2, own)))
    assert isinstance(sent_notice, Send)
    assert (sent_notice.to, type(sent_notice.message), sent_notice.ordered) == (TAIL, Durable, True)
    assert middle.state(7) is State.DATA
    # The notice arrives while the entry is waiting for its fsync.
    later = write(8, 2)
    middle.commit()
    middle.effects(offer(later))
    assert sent(middle.effects(notice(later), HEAD)) == []
    middle.commit()
    assert [type(each.message) for each in sent(middle.unit.durable(0.0))] == [Durable]


@pytest.mark.rule("offered-until-named")
def test_fan_out_write_gets_no_written_reply(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(offer(message))
    assert tail.give(notice(message), MIDDLE) == []
    assert tail.state(7) is State.DATA


# The upstream unit overrides offers.


@pytest.mark.rule("offered-gives-way")
@pytest.mark.parametrize("durable_above", [False, True])
def test_forwarded_entry_replaces_a_different_offered_entry(
    middle: Bench, durable_above: bool
) -> None:
    one, other = write(7, 1), write(7, 2)
    middle.give(offer(one))
    middle.give(forward(other, durable_above=durable_above), HEAD)
    assert middle.state(7) is (State.DATA if durable_above else State.EMPTY)
    middle.give(notice(other), HEAD)
    assert middle.state(7) is State.DATA
    name = middle.unit.store.entry_name(Offset(7))
    assert name is not None
    assert name.entry_id == other.entry_id
    assert not middle.unit.store.unit_state.frozen


@pytest.mark.rule("offered-gives-way")
def test_junk_of_the_same_epoch_replaces_an_offered_entry(tail: Bench) -> None:
    tail.give(offer(write(7, 1)))
    reply = tail.reply(fill_list(7, junk=True), MIDDLE)
    assert isinstance(reply, Filled)
    assert tail.state(7) is State.JUNK
    assert not tail.unit.store.tentative.offsets()
    tail.start()
    assert tail.state(7) is State.JUNK


@pytest.mark.rule("offered-gives-way")
def test_list_with_a_different_entry_replaces_the_offered_one(
    chain: Chain,
) -> None:
    one, other = write(7, 1), write(7, 2)
    chain.dropped = {(1, 2)}
    chain.give(1, other)
    chain.dropped = set()
    chain.give(2, offer(one))
    chain.give(3, offer(one))
    reply = chain.reply(1, fill(7))
    assert isinstance(reply, Filled)
    assert [held.entry_id for held in reply.held] == [other.entry_id]
    assert [chain[number].state(7) for number in (1, 2, 3)] == [State.DATA] * 3


@pytest.mark.rule("offered-gives-way")
def test_offered_entry_cannot_be_replaced_once_forwarded(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(offer(message))
    tail.give(forward(message), MIDDLE)
    (reply,) = tail.give(fill_list(7, junk=True), MIDDLE)
    assert isinstance(reply.message, Refused)
    assert tail.unit.store.unit_state.frozen


def test_list_that_names_the_offered_entry_makes_it_held(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(offer(message))
    assert isinstance(tail.reply(fill_list(7, message), MIDDLE), Filled)
    assert tail.state(7) is State.DATA


# Epoch changes.


@pytest.mark.rule("new-head-keeps-offer")
def test_unit_that_becomes_head_holds_what_it_was_offered(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(offer(message))
    tail.epoch(layout(2, [3], first_offset=10))
    reply = tail.reply(read(7, epoch=2))
    assert isinstance(reply, Entries)
    assert [entry.entry for entry in reply.entries] == [message.entry]
    tail.start()
    assert tail.state(7) is State.DATA


@pytest.mark.rule("new-head-keeps-offer")
def test_entry_stored_by_all_survives_a_head_failure_before_its_notice(
    chain: Chain,
) -> None:
    message = write(7, 1)
    chain.dropped = {(1, 2)}
    assert [type(each) for each in give_all(chain, message)] == [Stored] * 3
    assert [chain[number].state(7) for number in (2, 3)] == [State.EMPTY] * 2
    for number in (2, 3):
        chain[number].start()
        chain[number].epoch(layout(2, [2, 3], first_offset=10))
    reply = chain.reply(2, fill(0, 10, epoch=2))
    assert isinstance(reply, Filled)
    assert [held.entry_id for held in reply.held] == [message.entry_id]
    assert [chain[number].state(7) for number in (2, 3)] == [State.DATA] * 2


@pytest.mark.rule("offer-ends-with-leaving")
def test_rejoining_unit_replaces_its_offers_with_the_values_of_the_chain() -> None:
    unit = Bench.fresh(2, replace(PARALLEL, journal_file_bytes=64 << 10))
    unit.epoch(layout(1, [1, 2]))
    for offset in (7, 8, 9):
        unit.give(offer(write(offset, offset)))
    segments = (
        Segment(Offset(0), Offset(100), ((UnitId(1),),)),
        Segment(Offset(100), None, ((UnitId(1), UnitId(2)),)),
    )
    unit.epoch(layout(5, first_offset=100, segments=segments))
    junk = RebuildItem(Offset(7), State.JUNK, JUNK_ID, Digest(0), None)
    same, other = write(8, 8), write(9, 19)
    held = (
        RebuildItem(each.offset, State.DATA, each.entry_id, entry_digest(each.entry), UnitId(1))
        for each in (same, other)
    )
    own, items = unit_value(2), (junk, *held)
    message = Rebuild(request(), Epoch(5), own.id, own.incarnation, Offset(0), Offset(100), items)
    (copy_request,) = unit.give(message, LEADER)
    assert isinstance(copy_request.message, Copy)
    copies = tuple(
        Entry(each.offset, State.DATA, each.entry_id, entry_digest(each.entry), each.entry)
        for each in (same, other)
    )
    copied = Entries(
        copy_request.message.request, Epoch(5), Offset(8), Offset(10), Offset(0), copies
    )
    (done,) = unit.give(copied, HEAD)
    assert isinstance(done.message, RebuildDone)
    for _ in range(2):
        assert [unit.state(offset) for offset in (7, 8, 9)] == [State.JUNK, State.DATA, State.DATA]
        response = unit.reply(Inspect(request(), Offset(9), Offset(10)))
        assert isinstance(response, Inspected)
        (found,) = response.offsets
        assert (found.entry_id, found.tentative) == (other.entry_id, False)
        unit.start()


@pytest.mark.rule("offered-gives-way")
def test_entry_that_the_head_never_got_ends_in_junk_everywhere(chain: Chain) -> None:
    give_all(chain, write(7, 1), to=(2, 3))
    chain.epoch(layout(2, [1, 2, 3], first_offset=10))
    reply = chain.reply(1, fill(0, 10, epoch=2))
    assert isinstance(reply, Filled)
    assert reply.junk == (Range(Offset(0), Offset(10)),)
    assert [chain[number].state(7) for number in (1, 2, 3)] == [State.JUNK] * 3


def test_full_downstream_unit_refuses_offers_but_accepts_forwards(
    tail: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unit_bench, "allocate_spares", lambda disk, journal: None)
    tail.unit.free_bytes = 0
    messages = (write(offset, offset + 1, entry=bytes(400)) for offset in range(1000))
    refused = next(each for each in messages if not isinstance(tail.reply(offer(each)), Stored))
    assert refused.offset > 0
    reply = tail.reply(offer(refused))
    assert isinstance(reply, Refused)
    assert reply.reason is Reason.NO_SPACE
    assert isinstance(tail.reply(forward(refused, durable_above=True), MIDDLE), Written)


def test_sealed_reports_offered_entries_after_a_restart(tail: Bench) -> None:
    tail.give(offer(write(7, 1)))
    tail.start()
    sealed = tail.reply(tail.seal_message(2), LEADER)
    assert isinstance(sealed, Sealed)
    assert sealed.blocks[0].named == (7,)
