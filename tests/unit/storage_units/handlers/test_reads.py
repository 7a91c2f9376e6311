"""Read and Copy: one test per rule."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from corfu.config import PART_BYTES_MAX
from corfu.core.effects import Effect, Fetch, Persist, Send
from corfu.messages import Copy, Entries, Entry, Reason, Refused, Write, WrongEpoch
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.index import entry_digest
from corfu.types import JUNK_ID, Digest, Epoch, Offset, Range, State
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    Bench,
    fill,
    layout,
    read,
    request,
    unit_value,
    write,
)

pytestmark = pytest.mark.usefixtures("parts")

ONE = layout(1, [1])
UNCACHED = UnitSettings(journal_file_bytes=65536, cache_bytes_max=0)


def value(message: Write) -> Entry:
    return Entry(
        message.offset,
        State.DATA,
        message.entry_id,
        entry_digest(message.entry),
        message.entry,
    )


def placeholder(offset: int, state: State) -> Entry:
    return Entry(Offset(offset), state, JUNK_ID, Digest(0), b"")


def entries_of(bench: Bench, start: int, end: int, epoch: int = 1) -> tuple[Entry, ...]:
    answer = bench.reply(read(start, end, epoch))
    assert isinstance(answer, Entries)
    return answer.entries


@pytest.fixture
def bench() -> Bench:
    return Bench.serving(1, ONE)


@pytest.mark.rule("holes-in-first-fragment")
@pytest.mark.parametrize(("hole", "end"), [(15, 20), (16, 16)])
@pytest.mark.parametrize("settings", [replace(UNCACHED, cache_bytes_max=1 << 20), UNCACHED])
def test_reply_ends_at_a_hole_that_follows_many_values(settings, hole, end):
    bench = Bench.serving(1, ONE, settings=settings)
    for offset in {*range(20)} - {hole}:
        bench.give(write(offset, offset + 1))
    reply = bench.give(read(0, 20))[0].message
    assert (reply.end, {each.offset for each in reply.entries}) == (end, {*range(end)} - {hole})


def test_read_lists_values_and_junk_and_leaves_empty_out(bench: Bench) -> None:
    first, second = write(1, 1), write(4, 2)
    bench.give(first)
    bench.give(second)
    bench.give(fill(2))
    message = read(0, 10)
    answer = Entries(
        message.request,
        Epoch(1),
        Offset(0),
        Offset(10),
        Offset(0),
        (value(first), placeholder(2, State.JUNK), value(second)),
    )
    assert bench.effects(message) == [Send(CLIENT, answer, ordered=False)]


def entries_sent(effects: Sequence[Effect]) -> list[Entries]:
    messages = [effect.message for effect in effects if isinstance(effect, Send)]
    assert len(messages) == len(effects)
    return [message for message in messages if isinstance(message, Entries)]


@pytest.mark.rule("parts-joined")
@pytest.mark.parametrize("settings", [UnitSettings(), UNCACHED], ids=["memory", "file"])
def test_read_of_more_than_a_burst_is_answered_in_parts_that_join(settings: UnitSettings) -> None:
    settings = replace(settings, journal_file_bytes=4 << 20)
    bench = Bench.serving(1, ONE, settings)
    sizes = (30_000, 30_000, 30_000, 1, 200_000, 30_000, 7)
    written = [write(2 * i, i + 1, entry=bytes([i]) * n) for i, n in enumerate(sizes)]
    for message in written:
        bench.give(message)
    parts = entries_sent(bench.run(bench.effects(read(0, 100))))
    assert [entry for part in parts for entry in part.entries] == [value(m) for m in written]
    assert [part.offset for part in parts] == [0, *(part.end for part in parts[:-1])]
    assert parts[-1].end == 100
    bodies = [sum(len(entry.entry) + 64 for entry in part.entries) for part in parts]
    # Only an entry that is larger than a burst by itself makes a larger part.
    assert all(body <= PART_BYTES_MAX for body in bodies if body < 200_000)
    assert [len(part.entries) for part in parts] == [2, 2, 1, 2]


def test_reply_that_ends_before_the_range_has_an_empty_last_part() -> None:
    bench = Bench.fresh(1, UnitSettings(journal_file_bytes=4 << 20))
    bench.epoch(ONE)
    for number in range(4):
        bench.give(write(number, number + 1, entry=bytes(60_000)))
    message = replace(read(0, 9), bytes_max=130_000)
    parts = entries_sent(bench.effects(message))
    assert [(part.offset, part.end) for part in parts] == [(0, 1), (1, 2), (2, 2)]
    assert parts[-1].entries == ()
    # A reply that fits in a burst is one message, whether or not it covers the range.
    (part,) = entries_sent(bench.effects(replace(read(0, 9), bytes_max=60_000)))
    assert (part.offset, part.end) == (0, 1)


@pytest.mark.rule("pending-waits")
def test_read_of_pending_value_waits_for_its_commit(bench: Bench) -> None:
    bench.effects(write(1, 1))
    (send,) = bench.effects(read(1))
    assert isinstance(send, Send)
    assert send.ordered
    bench.commit()
    (send,) = bench.effects(read(1))
    assert isinstance(send, Send)
    assert not send.ordered


def test_read_at_an_upstream_unit_is_wrong_unit() -> None:
    head = Bench.serving(1, layout(1, [1, 2]))
    message = read(0, 5)
    answer = Refused(message.request, Epoch(1), Offset(0), Reason.WRONG_UNIT)
    assert head.reply(message) == answer


def test_read_of_uncached_values_fetches_adjacent_records_together() -> None:
    bench = Bench.serving(1, ONE, UNCACHED)
    stored = [write(offset, offset + 1, entry=bytes(300 + offset)) for offset in range(10)]
    for message in stored:
        bench.give(message)
    effects = bench.effects(read(0, 10))
    assert [type(effect) for effect in effects] == [Fetch]
    (send,) = bench.run(effects)
    assert isinstance(send.message, Entries)
    assert send.message.entries == tuple(value(message) for message in stored)


def test_uncached_value_that_fails_its_digest_is_damaged_never_empty() -> None:
    bench = Bench.serving(1, ONE, UNCACHED)
    message = write(3, 1, entry=bytes(range(200)))
    bench.give(message)
    (fetch,) = bench.effects(read(3))
    assert isinstance(fetch, Fetch)
    bench.disk.flip(fetch.name, fetch.position + 100, 1)
    (send,) = bench.run([fetch])
    assert isinstance(send.message, Entries)
    damaged = value(message)._replace(state=State.DAMAGED, entry=b"")
    assert send.message.entries == (damaged,)
    # The only unit is also the head, so a new epoch should settle the offset.
    probed = bench.reply(bench.probe_message(), LEADER)
    assert getattr(probed, "doubt", None) is True


@pytest.mark.parametrize("page_cache", ["intact", "absent", "damaged"])
def test_only_an_intact_value_in_the_page_cache_is_sent_without_a_fetch(page_cache):
    bench = Bench.serving(1, ONE, UNCACHED)
    bench.give(message := write(3, 1, entry=b"a long entry"))

    def read_cached(*extent):
        data = bench.disk.read(*extent)
        return {"intact": data, "damaged": data.replace(b"long", b"lung")}.get(page_cache)

    bench.unit.read_directly(read_cached)
    (effect,) = bench.effects(read(3))
    assert isinstance(effect, Fetch) == (bench.native is None or page_cache != "intact")
    (send,) = bench.run([effect])
    assert send.message.entries == (value(message),)


def test_unreadable_uncached_value_is_damaged() -> None:
    bench = Bench.serving(1, ONE, UNCACHED)
    bench.give(write(3, 1))
    (fetch,) = bench.effects(read(3))
    assert isinstance(fetch, Fetch)
    if bench.native is not None:
        # The fast path leaves a failed read to Python, which tries once more.
        (fetch,) = bench.unit.fetched(fetch.ticket, None, 0.0)
    (send,) = bench.run(bench.unit.fetched(fetch.ticket, None, 0.0))
    assert isinstance(send.message, Entries)
    assert [each.state for each in send.message.entries] == [State.DAMAGED]


def test_read_ends_where_its_bytes_are_used_up(bench: Bench) -> None:
    for offset in range(5):
        bench.give(write(offset, offset + 1, entry=bytes(1000)))
    answer = bench.reply(replace(read(0, 100), bytes_max=2500))
    assert isinstance(answer, Entries)
    assert [each.offset for each in answer.entries] == [0, 1]
    assert answer.end == 2


def test_read_returns_at_least_one_value(bench: Bench) -> None:
    bench.give(write(0, 1, entry=bytes(5000)))
    answer = bench.reply(replace(read(0, 100), bytes_max=1))
    assert isinstance(answer, Entries)
    assert len(answer.entries) == 1


def test_trimmed_offsets_are_reported_by_the_trim_mark(bench: Bench) -> None:
    bench.give(write(0, 1))
    bench.give(bench.trim_message(1, 1), LEADER)
    answer = bench.reply(read(0, 3))
    assert isinstance(answer, Entries)
    assert (answer.trim_mark, answer.entries) == (1, ())


@pytest.mark.rule("no-empty-below-closed")
def test_nothing_below_closed_until_is_empty(bench: Bench) -> None:
    bench.give(write(1, 1))
    bench.give(bench.probe_message(closed_until=3), LEADER)
    states = [each.state for each in entries_of(bench, 0, 10)]
    assert states == [State.DAMAGED, State.DATA, State.DAMAGED]


def test_lost_offset_is_lost_whatever_is_held(bench: Bench) -> None:
    bench.give(write(1, 1))
    seal = replace(bench.seal_message(2), lost=(Range(Offset(1), Offset(2)),))
    bench.give(seal, LEADER)
    bench.install(layout(2, [1], first_offset=100))
    assert entries_of(bench, 0, 10, epoch=2) == (placeholder(1, State.LOST),)


def test_parked_read_is_answered_by_the_next_value_in_the_same_turn(bench: Bench) -> None:
    parked = replace(read(5, 1000, wait_ms=1000), bytes_max=PART_BYTES_MAX)
    assert bench.effects(parked) == []
    message = write(7, 1)
    effects = bench.effects(message)
    answer = Entries(
        parked.request, Epoch(1), Offset(5), Offset(1000), Offset(0), (value(message),)
    )
    assert effects[0] == Persist()
    # The reply is ordered: it is not sent before the value's fsync.
    assert effects[-1] == Send(CLIENT, answer, ordered=True)


def parts_of(sends: Sequence[Send]) -> list[tuple[int, int, list[int]]]:
    """Return the start, end and offsets of each part of a reply."""
    parts = [send.message for send in sends if isinstance(send.message, Entries)]
    return [(part.offset, part.end, [each.offset for each in part.entries]) for part in parts]


def test_following_read_receives_each_value_as_it_is_stored(bench: Bench) -> None:
    bench.effects(read(5, 1000, wait_ms=1000))
    answers = [parts_of(bench.give(write(offset, 1))) for offset in (7, 5, 8)]
    assert answers == [[(7, 8, [7])], [(5, 6, [5])], [(8, 9, [8])]], "also one that was overtaken"
    assert parts_of(bench.unit.tick(1.0)) == [(1000, 1000, [])], "that was all"
    assert parts_of(bench.give(write(9, 1))) == []


def test_following_read_receives_existing_values_then_new_ones(bench: Bench) -> None:
    bench.give(write(5, 1))
    message = read(5, 8, wait_ms=1000)
    assert parts_of(bench.give(message)) == [(5, 6, [5])]
    assert parts_of(bench.give(write(6, 1))) == [(6, 7, [6])]
    # The same request with a later start replaces the first one.
    bench.give(replace(message, offset=Offset(7)))
    assert parts_of(bench.give(write(7, 1))) == [(7, 8, [7])], "the last of its range"
    assert parts_of(bench.unit.tick(1.0)) == []


def test_following_read_ends_at_its_byte_limit(bench: Bench) -> None:
    bench.effects(replace(read(5, 1000, wait_ms=1000), bytes_max=PART_BYTES_MAX + 50))
    assert parts_of(bench.give(write(7, 1))) == [(7, 8, [7]), (8, 8, [])]
    assert parts_of(bench.give(write(8, 1))) == []


def test_parked_read_of_another_range_stays_parked(bench: Bench) -> None:
    bench.effects(read(5, 7, wait_ms=1000))
    effects = bench.effects(write(7, 1))
    assert len([effect for effect in effects if isinstance(effect, Send)]) == 1


def test_parked_read_wakes_for_junk(bench: Bench) -> None:
    parked = read(5, 1000, wait_ms=1000)
    bench.effects(parked)
    sends = [send.message for send in bench.give(fill(5, 7))]
    (entries,) = [message for message in sends if isinstance(message, Entries)]
    assert entries.entries == (placeholder(5, State.JUNK), placeholder(6, State.JUNK))


def test_parked_read_ends_without_a_value_after_its_wait(bench: Bench) -> None:
    parked = read(5, 10, wait_ms=500)
    bench.effects(parked)
    assert bench.unit.deadline == 0.5
    assert bench.unit.tick(0.4) == []
    answer = Entries(parked.request, Epoch(1), Offset(5), Offset(10), Offset(0), ())
    assert bench.unit.tick(0.5) == [Send(CLIENT, answer, ordered=False)]
    assert bench.unit.deadline == 60.0, "the first scrub alone"


def test_seal_answers_parked_reads_with_the_new_epoch(bench: Bench) -> None:
    parked = read(5, 10, wait_ms=500)
    bench.effects(parked)
    sends = bench.give(bench.seal_message(2), LEADER)
    assert Send(CLIENT, WrongEpoch(parked.request, Epoch(2), Offset(5))) in sends


def test_parked_reads_are_bounded() -> None:
    bench = Bench.fresh(1, UnitSettings(journal_file_bytes=16384, parked_max=1))
    bench.epoch(ONE)
    assert bench.effects(read(5, 10, wait_ms=500)) == []
    assert len(bench.effects(read(5, 10, wait_ms=500))) == 1


def test_read_admitted_before_seal_is_answered_in_its_own_epoch() -> None:
    bench = Bench.serving(1, ONE, UNCACHED)
    bench.give(write(1, 1))
    message = read(1)
    fetches = bench.effects(message)
    bench.give(bench.seal_message(2), LEADER)
    (send,) = bench.run(fetches)
    assert isinstance(send.message, Entries)
    assert send.message.epoch == 1


def test_uncached_read_waits_while_too_many_others_read_from_disk():
    bench = Bench.fresh(1, replace(UNCACHED, loads_max=1))
    bench.epoch(ONE)
    bench.give(write(1, 1))
    first, second = read(1), read(1)
    fetches = bench.effects(first)
    assert bench.give(second) == []
    assert [send.message.request for send in bench.run(fetches)] == [first.request, second.request]


def copy(*offsets: int, epoch: int = 1) -> Copy:
    asked = tuple(Offset(offset) for offset in offsets)
    return Copy(request(), Epoch(epoch), asked[0], asked)


def test_copy_returns_exactly_what_is_asked_from_any_unit_of_the_chain() -> None:
    head = Bench.serving(1, layout(1, [1, 2]))
    stored = [write(offset, offset + 1) for offset in range(4)]
    for message in stored:
        head.give(message)
    answer = head.reply(copy(1, 3), unit_value(2).address)
    assert isinstance(answer, Entries)
    assert answer.entries == (value(stored[1]), value(stored[3]))


def test_copy_for_another_chain_is_wrong_unit() -> None:
    bench = Bench.serving(1, layout(1, [1], [2]))
    message = copy(0, 1)
    answer = Refused(message.request, Epoch(1), Offset(0), Reason.WRONG_UNIT)
    assert bench.reply(message) == answer


def test_copy_of_an_old_epoch_is_wrong_epoch(bench: Bench) -> None:
    bench.epoch(layout(2, [1], first_offset=10))
    message = copy(0)
    assert bench.reply(message) == WrongEpoch(message.request, Epoch(2), Offset(0))
