"""An entry never becomes final after junk at its predecessor: fills, new heads and torn batches."""

import pytest

from corfu.journal.execute import execute_all
from corfu.journal.format import RECORD_HEADER_BYTES, journal_name
from corfu.messages import Filled, Reason, Resolution, Resolve
from corfu.storage_units.storage.index import cell_location, entry_digest
from corfu.types import JUNK_ID, Range, State
from tests.unit.storage_units.unit_bench import (
    LEADER,
    Chain,
    fill,
    forward,
    layout,
    parallel_unit,
    refused,
    request,
    successor,
    unit_value,
    write,
)

pytestmark = pytest.mark.usefixtures("parts")

ENTRIES = (write(0, 1), successor(1, 0), successor(2, 1))
DATA, EMPTY, JUNK = State.DATA, State.EMPTY, State.JUNK


@pytest.fixture
def chain(parts):
    return Chain({number: parallel_unit(number) for number in (1, 2, 3)})


def receive(unit, messages=ENTRIES):
    """Store entries in one batch that is not durable yet."""
    for message in messages:
        if unit.id == 1:
            unit.effects(message)
        else:
            unit.effects(forward(message), unit_value(unit.id - 1).address)


def corrupt(unit, offset, at=RECORD_HEADER_BYTES):
    place = cell_location(unit.unit.store.index.get(offset))
    unit.disk.write(journal_name(place.serial), place.position + at, b"\xff\xfe")


def tear(unit, offset, at=RECORD_HEADER_BYTES):
    """Lose power during a commit, which leaves all records but one intact."""
    execute_all(unit.disk, unit.unit.journal.cut())
    corrupt(unit, offset, at)
    unit.start()


def states(unit):
    return [unit.state(offset) for offset in range(len(ENTRIES))]


def adopted(offset, source=2):
    message = ENTRIES[offset]
    digest = entry_digest(message.entry)
    return Resolution(offset, DATA, message.entry_id, digest, unit_value(source).address)


def without_entry(offset, state=EMPTY):
    return Resolution(offset, state, JUNK_ID, 0, None)


def resolve(chain, *items, epoch=2):
    own = unit_value(1)
    message = Resolve(request(), epoch, own.id, own.incarnation, items, all_known=True)
    assert not chain.reply(1, message, LEADER).doubt


def next_epoch(chain, *units, epoch=2, **marks):
    # The notices of the last commit are lost.
    chain[1].run([])
    chain.epoch(layout(epoch, units or (1, 2, 3), first_offset=10), **marks)


def fill_one(chain, offset, epoch=2):
    message = fill(offset, epoch=epoch)
    return [each for each in chain.give(1, message) if each.request == message.request]


@pytest.mark.rule("stored-after-predecessor")
def test_fill_of_one_entry_first_brings_its_predecessors_down_the_chain(chain):
    receive(chain[1])
    next_epoch(chain)
    (reply,) = fill_one(chain, 2)
    assert reply.held[0].entry_id == ENTRIES[2].entry_id
    assert states(chain[2]) == states(chain[3]) == [DATA] * 3


@pytest.mark.rule("stored-after-predecessor")
def test_entry_is_not_copied_while_the_head_cannot_supply_its_predecessor(chain):
    receive(chain[1])
    next_epoch(chain)
    (send,) = chain[1].give(fill(0, 3, epoch=2))
    store = chain[1].unit.store
    store.mark_damaged(0, store.index.get(0), None)
    assert chain.give(2, send.message, chain[1].address) == fill_one(chain, 1) == []
    assert states(chain[2]) == [EMPTY] * 3


@pytest.mark.rule("stored-after-predecessor")
@pytest.mark.parametrize("start", [0, 2])
def test_tentative_entries_after_a_torn_one_are_confirmed_only_after_its_copy(chain, start):
    receive(chain[1])
    receive(chain[2])
    tear(chain[2], 0)
    next_epoch(chain)
    chain.dropped.add((2, 1))
    assert chain.give(1, fill(start, 3, epoch=2)) == []
    assert states(chain[2]) == [State.DAMAGED, EMPTY, EMPTY]
    chain.dropped.clear()
    chain[2].now += 1
    assert {type(each) for each in chain.give(1, fill(start, 3, epoch=2))} == {Filled}
    assert states(chain[3]) == [DATA] * 3


@pytest.mark.parametrize("state", [JUNK, State.LOST])
def test_list_with_an_entry_after_junk_or_a_loss_reaches_the_tail_unit(chain, state):
    store, message = chain[1].unit.store, ENTRIES[1]
    store.put_data(1, 1, message.entry_id, entry_digest(message.entry), message.entry)
    if state is State.LOST:
        store.put_lost([Range(0, 1)])
    for _ in range(3):
        chain.give(1, fill(0, 3))
    assert states(chain[3]) == [state, DATA, JUNK]


@pytest.mark.rule("head-checks-predecessor")
@pytest.mark.parametrize("closed_until", [0, 1])
def test_new_head_stores_junk_for_the_successors_of_junk(chain, closed_until):
    receive(chain[2])
    next_epoch(chain)
    assert fill_one(chain, 0)[0].junk
    next_epoch(chain, 2, 3, epoch=3, closed_until=closed_until)
    assert states(chain[2]) == [JUNK] * 3
    chain[2].start()
    assert states(chain[2]) == [JUNK] * 3


@pytest.mark.rule("new-head-holds")
def test_new_head_holds_the_successors_of_entries(chain):
    receive(chain[2])
    next_epoch(chain, 2, 3)
    assert states(chain[2]) == [DATA] * 3


@pytest.mark.rule("head-checks-predecessor")
@pytest.mark.parametrize("is_filled", [False, True])
def test_head_in_doubt_does_not_adopt_the_successors_of_a_lost_entry(chain, is_filled):
    receive(chain[1])
    receive(chain[2])
    if is_filled:
        chain[1].start()
        next_epoch(chain)
        chain[1].give(fill(0, epoch=2))
        chain[1].effects(write(10, 9, epoch=2))
        tear(chain[1], 10, at=0)
        first = ()
    else:
        tear(chain[2], 0)
        execute_all(chain[1].disk, chain[1].unit.journal.cut())
        corrupt(chain[1], 1, at=0)
        corrupt(chain[1], 2, at=0)
        tear(chain[1], 0)
        first = (without_entry(0),)
    next_epoch(chain, epoch=3)
    assert chain[1].probed().doubt
    resolve(chain, *first, adopted(1), adopted(2), epoch=3)
    assert chain.reply(1, fill(0, 3, epoch=3)).junk == (Range(0, 3),)


@pytest.mark.rule("head-takes-tentative")
def test_head_in_doubt_adopts_a_whole_run(chain):
    receive(chain[1])
    receive(chain[2])
    execute_all(chain[1].disk, chain[1].unit.journal.cut())
    corrupt(chain[1], 2, at=0)
    tear(chain[1], 0, at=0)
    next_epoch(chain)
    resolve(chain, adopted(0), adopted(2))
    assert states(chain[1]) == [DATA] * 3


@pytest.mark.rule("tentative-after-doubt")
@pytest.mark.parametrize("at", [0, RECORD_HEADER_BYTES], ids=["header", "body"])
@pytest.mark.parametrize(
    ("item", "expected"),
    [
        (without_entry(0), [JUNK] * 3),
        (adopted(0), [DATA] * 3),
        (without_entry(0, State.LOST), [State.LOST, DATA, DATA]),
    ],
    ids=["empty", "adopted", "lost"],
)
def test_intact_successors_of_a_torn_entry_follow_its_resolution(chain, at, item, expected):
    receive(chain[1])
    if item.state is DATA:
        receive(chain[2], ENTRIES[:1])
    tear(chain[1], 0, at)
    next_epoch(chain)
    message = fill(2, epoch=2)
    assert chain.reply(1, message) == refused(message, Reason.DAMAGED)
    # The entries are tentative only in memory, and again after a restart.
    chain[1].start()
    next_epoch(chain, epoch=3)
    resolve(chain, item, epoch=3)
    chain[1].start()
    next_epoch(chain, epoch=4)
    for _ in range(3):
        chain.give(1, fill(0, 3, epoch=4))
    assert states(chain[1]) == states(chain[3]) == expected
    assert not any(unit.unit.store.unit_state.frozen for unit in chain.benches.values())
