"""Units store an entry only after the predecessor that its id names."""

import pytest
from msgspec.structs import replace

from corfu.messages import FanOutWrite, Offer, ReadDelayed, Reason, WrongEpoch
from corfu.storage_units.handlers import predecessor_waits
from corfu.types import Range, State
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    PARALLEL,
    SETTINGS,
    THREE,
    Bench,
    fill,
    forward,
    layout,
    notice,
    refused,
    successor,
    unit_value,
    write,
    written,
)

pytestmark = [pytest.mark.usefixtures("parts"), pytest.mark.rule("stored-after-predecessor")]

HEAD, MIDDLE, TAIL = (unit_value(number).address for number in (1, 2, 3))
ALONE = layout(1, [1])


def sent(bench, message, sender=CLIENT):
    """Return the messages that a unit sends, except the notices that a request waits."""
    messages = (send.message for send in bench.give(message, sender))
    return [each for each in messages if not isinstance(each, ReadDelayed)]


def fan_out(kind, message):
    return kind(*(getattr(message, name) for name in message.__struct_fields__))


def test_long_run_of_writes_in_reverse_order_is_stored_in_order():
    unit = Bench.serving(1, ALONE, replace(SETTINGS, journal_file_bytes=1 << 20))
    first, later = write(0, 1), [successor(offset, offset - 1) for offset in range(1, 1200)]
    for message in reversed(later):
        assert sent(unit, message) == []
    assert unit.unit.store.local_tail == 0
    assert sent(unit, first) == [written(message) for message in (first, *later)]
    assert unit.unit.store.awaited == set()


@pytest.mark.rule("waiting-write-is-reported")
def test_client_learns_that_its_entry_waits(head, tail):
    second = successor(1, 0)
    for unit, message, sender in ((head, second, CLIENT), (tail, forward(second), MIDDLE)):
        (send,) = unit.give(message, sender)
        assert (send.to, send.message) == (CLIENT, ReadDelayed(second.request, 1, 1, 500))


def test_retransmission_replaces_the_waiting_write():
    unit = Bench.serving(1, ALONE)
    first, second = write(0, 1), successor(3, 0)
    assert sent(unit, second) == sent(unit, second) == []
    assert sent(unit, first) == [written(first), written(second)]


def test_write_after_junk_is_refused_whether_it_waits_or_not():
    unit, message = Bench.serving(1, ALONE), successor(1, 0)
    unit.give(message)
    assert refused(message, Reason.NO_PREDECESSOR) in sent(unit, fill(0))
    assert unit.reply(message) == refused(message, Reason.NO_PREDECESSOR)
    assert unit.state(1) is State.EMPTY


def test_waiting_write_whose_offset_was_filled_is_not_stored():
    unit = Bench.serving(1, ALONE)
    unit.give(successor(1, 0))
    unit.give(fill(1))
    assert sent(unit, write(0, 1))[-1].state is unit.state(1) is State.JUNK


@pytest.mark.parametrize("fault", ["trimmed", "lost", "damaged"])
def test_write_after_an_unknown_value_is_refused(fault):
    unit, message = Bench.serving(1, ALONE), successor(1, 0)
    unit.give(write(0, 1))
    store = unit.unit.store
    if fault == "lost":
        store.put_lost([Range(0, 1)])
    elif fault == "damaged":
        store.mark_damaged(0, store.index.get(0), None)
    unit.give(unit.trim_message(fault == "trimmed", 1), LEADER)
    reason = Reason.DAMAGED if fault == "damaged" else Reason.NO_PREDECESSOR
    assert unit.reply(message) == refused(message, reason)


def test_closed_predecessor_counts_and_a_retransmission_needs_none():
    unit, message = Bench.serving(1, ALONE), successor(1, 0)
    unit.give(write(0, 1))
    unit.give(unit.trim_message(0, 1), LEADER)
    assert unit.reply(message) == written(message)
    unit.give(unit.trim_message(1, 1), LEADER)
    assert unit.reply(message) == written(message)


@pytest.mark.parametrize("predecessor", [11, 8, -2], ids=["chain", "epoch", "negative"])
def test_predecessor_outside_the_chain_or_epoch_is_malformed(predecessor):
    unit = Bench.serving(1, layout(1, [1], [2], first_offset=10))
    message = successor(12, predecessor)
    assert unit.reply(message) == refused(message, Reason.MALFORMED)


def test_fan_out_write_that_names_a_predecessor_is_malformed(head, middle):
    first, second = write(0, 1), successor(1, 0)
    for unit, kind in ((head, FanOutWrite), (middle, Offer)):
        unit.give(fan_out(kind, first))
        assert unit.reply(fan_out(kind, second)) == refused(second, Reason.MALFORMED)


def test_forward_waits_for_a_tentative_predecessor_and_keeps_its_notice(tail):
    first, second = write(0, 1), successor(1, 0)
    assert sent(tail, forward(second), MIDDLE) == sent(tail, notice(second), MIDDLE) == []
    assert tail.unit.store.local_tail == 0
    assert sent(tail, forward(first), MIDDLE) == [written(second)]


def test_forward_waits_for_an_offered_predecessor(middle):
    first, second = write(0, 1), successor(1, 0)
    assert sent(middle, forward(second), HEAD) == []
    assert forward(second) in sent(middle, fan_out(Offer, first))


def test_forward_of_a_head_that_ignores_predecessors_is_stored():
    head, tail = (Bench.serving(number, layout(1, [1, 2], [3])) for number in (1, 2))
    tail.give(head.reply(fill(0)), HEAD)
    for message in (successor(2, 0), successor(4, 3), successor(6, -5)):
        assert tail.reply(forward(message, durable_above=True), HEAD) == written(message)


def test_waiting_write_is_dropped_after_some_seconds():
    unit, first = Bench.serving(1, ALONE), write(0, 1)
    unit.give(successor(1, 0))
    unit.now = predecessor_waits.WAIT_S_MAX
    assert unit.unit.deadline <= unit.now
    assert unit.run(unit.unit.tick(unit.now)) == []
    assert sent(unit, first) == [written(first)]


def test_waiting_write_is_dropped_at_a_seal():
    unit, message = Bench.serving(1, ALONE), successor(1, 0)
    unit.give(message)
    unit.epoch(layout(2, [1], first_offset=10))
    assert unit.unit.store.awaited == set()
    assert unit.reply(fill(0, 2, epoch=2)).junk == (Range(0, 2),)
    assert isinstance(unit.reply(message), WrongEpoch)


@pytest.mark.parametrize("limit", ["count", "bytes"])
def test_request_beyond_the_limit_is_refused_as_busy(limit, monkeypatch):
    if limit == "count":
        monkeypatch.setattr(predecessor_waits, "WAITING_MAX", 2)
    settings = replace(PARALLEL, backlog_bytes_max=250) if limit == "bytes" else PARALLEL
    unit = Bench.serving(2, THREE, settings)
    messages = [successor(offset, offset - 1, entry=bytes(100)) for offset in (1, 2, 3)]
    for message in messages[:2] * 2:
        assert sent(unit, forward(message), HEAD) == []
    (send,) = unit.give(forward(messages[2]), HEAD)
    assert (send.to, send.message) == (CLIENT, refused(messages[2], Reason.BUSY))
