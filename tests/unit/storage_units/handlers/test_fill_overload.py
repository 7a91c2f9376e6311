"""A unit under more range fills than it can serve in one turn of the event loop."""

from unittest.mock import patch

import pytest

from corfu.core.effects import Send
from corfu.messages import Fill, Filled, FillList, Probed, Written, WrongEpoch
from corfu.storage_units.storage.store import Store
from corfu.types import Range, RequestId, State
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    Bench,
    Chain,
    fill,
    forward,
    layout,
    unit_value,
    write,
)

pytestmark = [pytest.mark.usefixtures("parts"), pytest.mark.rule("bulk-work-yields")]

END = 4096


def sent(effects):
    return [each.message for each in effects if isinstance(each, Send)]


def remaining_turns(bench):
    turns = []
    while bench.unit.has_work:
        turns.append(sent(bench.unit.work(bench.now)))
    return turns


def id_of(client, sequence=0):
    return RequestId(b"filler-%09d" % client, sequence)


@pytest.mark.parametrize("is_head", [True, False])
def test_range_fills_take_a_turn_each_and_delay_no_probe_write_or_short_fill(is_head):
    bench = Bench.serving(2, layout(1, [2] if is_head else [1, 2]))
    sender = CLIENT if is_head else unit_value(1).address

    def send_fill(request, end=END):
        as_list = FillList(request, 1, 0, end, CLIENT, (Range(0, end),), ())
        return sent(bench.effects(Fill(request, 1, 0, end, False) if is_head else as_list, sender))

    assert send_fill(id_of(0))
    # One client sends a fill for each entry in flight, and retransmits them all.
    for request in [id_of(1, sequence) for sequence in range(256)] * 3 + [id_of(2)]:
        assert not send_fill(request)
    entry = write(END, 1) if is_head else forward(write(END, 1), durable_above=True)
    assert Probed in map(type, sent(bench.effects(bench.probe_message(), LEADER)))
    assert Written in map(type, sent(bench.effects(entry, sender)))
    assert Filled in map(type, send_fill(id_of(1, 256), end=1))
    turns = remaining_turns(bench)
    assert max(map(len, turns)) == 1
    answered = [reply.request for turn in turns for reply in turn]
    assert answered == [id_of(1), id_of(2), id_of(1, 1), id_of(1, 2), id_of(1, 3)]


def test_repeated_fill_examines_stored_junk_by_the_run():
    chain = Chain.fresh(layout(1, [1, 2], [3, 4]))
    chain.give(1, write(100, 1))
    chain.give(1, fill(0, END))
    with patch.object(Store, "state", autospec=True, side_effect=Store.state) as state:
        reply = chain.reply(1, fill(0, END + 1))
    assert 0 < state.call_count < 20
    assert reply.junk == (Range(0, 99), Range(102, END + 1))
    assert [held.offset for held in reply.held] == [100]
    assert chain[2].state(END) is State.JUNK


def test_fill_that_was_queued_before_a_seal_stores_nothing():
    bench = Bench.serving(1, layout(1, [1]))
    bench.effects(fill(0, END))
    bench.effects(fill(END, END + 100))
    bench.effects(bench.seal_message(2), LEADER)
    assert [type(reply) for turn in remaining_turns(bench) for reply in turn] == [WrongEpoch]
    assert bench.state(END) is State.EMPTY
