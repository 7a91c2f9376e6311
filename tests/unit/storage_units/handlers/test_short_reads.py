"""Short reads by key, which share the scheduler's budget across turns of the event loop."""

import pytest
from msgspec.structs import replace

from corfu.messages import READ_SPARSE
from tests.unit.storage_units.indexed_unit import IndexedUnit


@pytest.fixture
def unit(parts):
    unit = IndexedUnit()
    for _ in range(70):
        unit.put((1, b"key"))
    return unit


def short_read(unit):
    return replace(unit.message(1, b"other", 0, unit.end), flags=READ_SPARSE)


@pytest.mark.rule("bulk-work-yields")
def test_short_reads_ask_for_a_turn_before_the_budget_is_spent(unit):
    bench = unit.bench
    steps = [(len(bench.effects(short_read(unit))), bench.unit.has_work) for _ in range(50)]
    assert list(dict.fromkeys(steps)) == [(1, False), (1, True), (0, True)]
    assert len(bench.run([])) == steps.count((0, True))


def test_short_read_keeps_the_turn_that_other_work_has_asked_for(unit):
    unit.bench.effects(replace(short_read(unit), flags=0))
    unit.bench.effects(short_read(unit))
    assert unit.bench.unit.has_work


def test_short_read_whose_reply_was_lost_is_answered_again(unit):
    (reply,) = unit.ask(message := short_read(unit))
    assert (reply.end, reply.entries) == (unit.end, ())
    assert unit.ask(message) == []
    unit.bench.now += 0.05
    assert unit.ask(message) == [reply]
