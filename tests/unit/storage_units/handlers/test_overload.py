"""A tail unit under more reads than it can serve in one turn of the event loop."""

from collections import Counter

import pytest
from msgspec.structs import replace

from corfu.core.effects import Fetch, Persist
from corfu.formats.filters import ALL_SLOTS
from corfu.messages import (
    Copy,
    Entries,
    Inspect,
    Inspected,
    LastOfKeysAre,
    Probed,
    Read,
    ReadDelayed,
    ReadFiltered,
    ReadLastOfKeys,
    Sealed,
    Trimmed,
    Written,
    WrongEpoch,
)
from corfu.storage_units.settings import UnitSettings
from corfu.types import OFFSET_MAX, RequestId, State
from tests.filtering import entry_of
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    Bench,
    decoded,
    layout,
    request,
    write,
)

pytestmark = [pytest.mark.usefixtures("parts"), pytest.mark.rule("bulk-work-yields")]

ENTRIES = 200
SETTINGS = UnitSettings(journal_file_bytes=1 << 19, turn_us=200)


class Turns:
    """Drives a unit one event-loop turn at a time. Disk reads complete in the next turn."""

    def __init__(self, *, cached=False, **settings):
        cache = SETTINGS.cache_bytes_max if cached else 0
        self.bench = Bench.fresh(1, replace(SETTINGS, cache_bytes_max=cache, **settings))
        self.bench.epoch(layout(1, [1]))
        for offset in range(ENTRIES):
            self.bench.give(write(offset, offset + 1, entry=entry_of(1)))
        self.unit = self.bench.unit
        self.fetches = 0
        self._pending = []

    def send(self, *messages, sender=CLIENT):
        """Deliver messages within the current turn, and return what is sent at once."""
        return [each for one in messages for each in self._run(self.bench.effects(one, sender))]

    def next(self):
        """Run one turn, and return what is sent."""
        bench = self.bench
        sent = [send.message for send in bench.next_turn()]
        sent += self._run(self.unit.work(bench.now))
        pending, self._pending = self._pending, []
        for fetch in pending:
            data = bench.disk.read(fetch.name, fetch.position, fetch.length)
            sent += self._run(self.unit.fetched(fetch.ticket, data, bench.now))
        return sent

    def run_until_idle(self, step_s=0.0):
        """Run turns until no work is left, and return what was sent in each."""
        turns = []
        while self.unit.has_work or self._pending:
            self.bench.now += step_s
            turns.append(self.next())
        return turns

    def replies(self, step_s=0.0):
        return [each for turn in self.run_until_idle(step_s) for each in turn]

    def _run(self, effects):
        self.bench.commit()
        fetches = [effect for effect in effects if isinstance(effect, Fetch)]
        self.fetches += len(fetches)
        self._pending += fetches
        return [each.message for each in decoded(effects) if not isinstance(each, Fetch | Persist)]


def id_of(client, sequence=1):
    return RequestId(b"reader-%09d" % client, sequence)


def scan(client, sequence=1, start=0):
    return Read(id_of(client, sequence), 1, start, ENTRIES, 60_000, 0)


def filtered_scan(client):
    return ReadFiltered(id_of(client), 1, 0, ENTRIES, 60_000, 0, 0, ALL_SLOTS, (1,))


def follower(client):
    return Read(id_of(client), 1, ENTRIES, ENTRIES + 1024, 1 << 20, 1000)


def stream_follower(client, stream=1):
    return ReadFiltered(
        id_of(client), 1, ENTRIES, OFFSET_MAX, 60_000, 1000, 0, ALL_SLOTS, (stream,)
    )


def copy(client):
    return Copy(id_of(client), 1, 0, tuple(range(ENTRIES)))


def inspect(client):
    return Inspect(id_of(client), 0, ENTRIES)


def kinds(messages):
    return [type(message) for message in messages]


@pytest.mark.parametrize("cached", [False, True])
@pytest.mark.parametrize("bulk", [scan, filtered_scan, copy, inspect])
def test_bulk_requests_take_many_turns_and_delay_no_probe_or_write(bulk, cached):
    turns = Turns(cached=cached)
    first = turns.send(*map(bulk, range(30)))
    assert kinds(turns.send(turns.bench.probe_message(), sender=LEADER)) == [Probed]
    assert kinds(turns.send(write(ENTRIES, 999))) == [Written]
    sent = [first, *turns.run_until_idle()]
    assert max(map(len, sent)) <= 3
    replies = [each for turn in sent for each in turn]
    assert Counter(each.request for each in replies) == Counter(map(id_of, range(30)))
    listed = [each.offsets if type(each) is Inspected else each.entries for each in replies]
    assert {len(each) for each in listed} == {ENTRIES}


def test_clients_take_turns_however_much_one_asks_for():
    turns = Turns(loads_max=1)
    turns.send(*(scan(0, sequence) for sequence in range(20)), scan(1), scan(2))
    clients = [each.request.client for each in turns.replies()]
    assert len(clients) == 22
    assert {id_of(1).client, id_of(2).client} < set(clients[:4])


def test_read_of_one_offset_overtakes_queued_scans():
    turns = Turns()
    point = Read(request(), 1, 3, 4, 1, 0)
    turns.send(*map(scan, range(60)), point)
    assert [each.request for each in turns.replies()].index(point.request) < 8


def test_retransmitted_read_is_served_once_and_its_client_is_told_to_wait():
    turns = Turns(loads_max=1)
    scans = list(map(scan, range(5)))
    turns.send(*scans)
    notices = turns.send(*scans)
    assert [(type(each), each.request) for each in notices] == [
        (ReadDelayed, each.request) for each in scans
    ]
    assert kinds(turns.replies(step_s=1e-4)) == [Entries] * 5
    assert turns.fetches == 5
    assert turns.send(scans[-1]) + turns.replies() == [], "it crossed the reply"
    turns.bench.now += 0.03
    assert kinds(turns.send(scans[-1]) + turns.replies()) == [Entries], "the reply was lost"


def test_lookup_of_keys_is_not_repeated_for_a_retransmission_that_crossed_its_reply():
    turns, lookup = Turns(), ReadLastOfKeys(id_of(0), 1, 0, ENTRIES, 1, (5, 6))
    assert kinds(turns.send(lookup) + turns.replies()) == [LastOfKeysAre]
    assert turns.send(lookup) + turns.replies() == []
    turns.bench.now += 0.03
    assert kinds(turns.send(lookup) + turns.replies()) == [LastOfKeysAre], "the reply was lost"


def test_client_is_told_to_wait_at_once_if_the_queue_moves_slowly():
    turns = Turns(loads_max=1)
    turns.send(*map(scan, range(60)))
    for _ in range(40):
        turns.bench.now += 0.02
        turns.next()
    (notice,) = turns.send(scan(99))
    assert type(notice) is ReadDelayed
    assert 100 <= notice.wait_ms <= 2000


def test_read_that_an_old_client_sends_again_with_a_new_id_keeps_its_place():
    turns = Turns(loads_max=1)
    turns.send(scan(9), scan(0, 1), scan(0, 2, start=1))
    turns.bench.now += 0.5
    turns.send(scan(0, 3))
    assert [each.request for each in turns.replies()] == [id_of(9), id_of(0, 3), id_of(0, 2)]


def test_read_that_nobody_awaits_is_dropped():
    turns = Turns(loads_max=1)
    turns.send(scan(0), scan(1), scan(2))
    turns.bench.now += 3
    turns.send(scan(2))
    turns.bench.now += 3
    assert [each.request for each in turns.replies()] == [id_of(0), id_of(2)]
    assert turns.unit.counts(6.0)["reads_dropped"] == 1


@pytest.mark.rule("delayed-read-waits")
def test_dropped_read_that_may_be_parked_gets_a_notice():
    turns = Turns(loads_max=1, queued_max=4)
    assert turns.send(*(scan(0, sequence) for sequence in range(10))) == []
    waiting = replace(scan(0, 10), wait_ms=1000)
    assert turns.send(waiting) == [ReadDelayed(waiting.request, 1, waiting.offset, 100)]
    assert waiting.request not in [each.request for each in turns.replies()]


def test_full_queue_drops_requests_but_accepts_the_first_of_each_client():
    turns = Turns(loads_max=1, queued_max=4)
    turns.send(*(scan(0, sequence) for sequence in range(100)), *map(scan, range(1, 100)))
    counts = turns.unit.counts(0.25)
    assert (counts["reads_queued"], counts["read_wait_us"]) == (7, 250_000)
    assert id_of(3) in [each.request for each in turns.replies()]
    assert turns.unit.counts(0.25)["reads_queued"] == 0


@pytest.mark.parametrize("follow", [follower, stream_follower])
def test_followers_are_woken_over_several_turns_after_the_write_is_acknowledged(follow):
    turns = Turns(cached=True)
    assert turns.send(*map(follow, range(100))) + turns.replies() == []
    first = turns.send(write(ENTRIES, 999, entry=entry_of(1)))
    assert type(first[0]) is Written
    sent = [first[1:], *turns.run_until_idle()]
    assert max(map(len, sent)) < 40
    replies = [each for turn in sent for each in turn]
    assert sorted(each.request for each in replies) == list(map(id_of, range(100)))
    assert {each.entries[0].offset for each in replies} == {ENTRIES}


def test_seal_is_answered_before_its_followers_and_queued_scans():
    turns = Turns(cached=True)
    turns.send(*map(follower, range(50)), *map(stream_follower, range(50, 100)))
    turns.run_until_idle()
    served = turns.send(*map(scan, range(100, 110)))
    first = turns.send(turns.bench.seal_message(2), sender=LEADER)
    assert kinds(first) == [Sealed]
    assert kinds(turns.replies()) == [WrongEpoch] * (110 - len(served))


def test_trim_waits_until_followers_of_quiet_streams_have_passed_it():
    turns = Turns(cached=True)
    turns.send(*(replace(stream_follower(n, stream=2), offset=0) for n in range(50)))
    assert turns.replies() == []
    trim = turns.bench.trim_message(100, 100)
    probe = replace(turns.bench.probe_message(100), trim_mark=100)
    sent = turns.send(trim, probe, sender=LEADER)
    assert Trimmed not in kinds(sent)
    assert (type(sent[-1]), sent[-1].trim_mark) == (Probed, 0)
    replies = sent[:-1] + turns.replies()
    assert [(each.end, each.trim_mark) for each in replies] == [(ENTRIES, 0)] * 50
    assert kinds(turns.send(trim, sender=LEADER)) == [Trimmed]


@pytest.mark.parametrize("bulk", [scan, filtered_scan])
@pytest.mark.parametrize("byte", [20, 70], ids=["header", "body"])
def test_scan_from_files_reports_a_damaged_record(bulk, byte):
    bench = Turns().bench
    (fetch,) = bench.effects(bulk(0))
    bench.disk.flip(fetch.name, fetch.position + byte, 1)
    (send,) = bench.run([fetch])
    assert [each.state for each in send.message.entries][:2] == [State.DAMAGED, State.DATA]


def test_scan_from_files_leaves_out_what_was_trimmed_meanwhile():
    bench = Turns().bench
    fetches = bench.effects(scan(0))
    bench.reply(bench.trim_message(100, 100), LEADER)
    (send,) = bench.run(fetches)
    assert [each.offset for each in send.message.entries] == list(range(100, ENTRIES))


def test_reply_from_files_is_not_shortened_by_the_rounding_of_lengths():
    bench = Bench.fresh(1, replace(SETTINGS, cache_bytes_max=0))
    bench.epoch(layout(1, [1]))
    for offset in range(20):
        bench.effects(write(offset, offset + 1, entry=bytes(2100)), CLIENT)
    bench.commit()
    reply = bench.give(Read(id_of(1), 1, 0, 20, 20 * 2300, 0))[-1]
    assert len(reply.message.entries) == 20
