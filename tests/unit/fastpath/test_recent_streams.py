"""Both implementations of the stream index find and wake the same as a full scan."""

from __future__ import annotations

import random

import pytest

from corfu.formats.filters import streams_in
from corfu.storage_units.storage.recent_streams import RecentStreams
from corfu.types import RequestId
from tests.filtering import entry_of, only
from tests.size import some

STREAMS, SLOTS = (0, 1, 2, 3, 2**32 - 1), (0, 16, 1023)


def any_entry(rng):
    streams = rng.choices(STREAMS, k=rng.choice((0, 1, 1, 1, 3, 90)))
    entry = bytearray(entry_of(*streams, slot=rng.choice(SLOTS)))
    if rng.random() < 0.4:
        entry[rng.randrange(min(len(entry), 44))] = rng.choice((0, 1, 2, 12, 20, 21, 65, 255))
    return bytes(entry[: rng.randrange(50)] if rng.random() < 0.1 else entry)


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(some(60)))
def test_both_implementations_agree_with_a_full_scan(fast_path, seed):
    rng, room = random.Random(seed), (3, 200, 9999)[seed % 3]
    indexes = RecentStreams(5, room), fast_path.RecentStreams(5, room)
    entries, watches = {}, {}
    for offset in sorted(range(300), key=lambda at: at + rng.randrange(8)):
        entry, request = any_entry(rng), RequestId(bytes(16), rng.randrange(6))
        wanted = only(*rng.sample(STREAMS, rng.randrange(3)), slots=rng.sample(SLOTS, 2))
        entries[offset] = streams_in(entry)
        watches[request] = wanted, rng.choice((None, offset + rng.randrange(4)))
        gone = RequestId(bytes(16), rng.randrange(12))
        for index in indexes:
            index.put(offset, entry)
            index.watch(request, *watches[request])
            index.unwatch(gone)
        watches.pop(gone, None)
        span = range(max(0, offset - rng.choice((0, 0, 9, 99))), offset + 1)
        known = [at for at in span if at >= indexes[0].start and at in entries]
        passing = [at for at in known if wanted.overlaps(entries[at])]
        woken = [
            each
            for each, (its, awaited) in sorted(watches.items())
            if awaited in span or any(its.overlaps(entries[at]) for at in known)
        ]
        for index in indexes:
            index.wake(span.start, span.stop)
            assert (index.start, index.take_woken()) == (indexes[0].start, woken)
            assert index.matching(wanted, span.start, span.stop, 4) == passing[:4]
    assert (indexes[0].start > 100) == (room < 9999)


def test_entry_in_the_place_of_another_is_found(fast_path):
    for index in (RecentStreams(0, 3), fast_path.RecentStreams(0, 3)):
        index.put(0, entry_of(1))
        index.put(0, entry_of(2, slot=16))
        assert index.matching(only(2, slots=[16]), 0, 9, 9) == [0]
        index.put(1, entry_of(1, 2))
        assert (index.start, index.matching(only(1, 2), 0, 9, 9)) == (1, [1])
