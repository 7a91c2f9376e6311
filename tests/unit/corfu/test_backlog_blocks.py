"""The block index, compared with counts of the records themselves."""

import math
import random

import pytest

from corfu.backlog import blocks
from corfu.backlog.blocks import BlockIndex, Counts, RecordSpan, ScannedRecords
from corfu.types import Position


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_RECORDS", 10)


def draw_records(rng):
    """Return (position, slot, append time, due time) tuples."""
    return [
        (Position(offset, index), rng.randrange(1024), offset, rng.choice([0, rng.randrange(200)]))
        for offset in range(100)
        for index in range(rng.randrange(5))
    ]


def scan_gaps(index, spans, records):
    scanned = 0
    for first, last in index.gaps(spans):
        start = first
        while start < last:
            end = min(last, Position(start.offset + 2, 0))
            found = [each for each in records if start <= each[0] < end]
            index.add(start, end, ScannedRecords(*([e[n] for e in found] for n in range(4)), 0))
            start, scanned = end, scanned + len(found)
    return scanned


@pytest.mark.parametrize("seed", range(5))
def test_counts_are_exact_for_any_spans_and_after_deletions(seed):
    rng, index = random.Random(seed), BlockIndex()
    records = draw_records(rng)

    def draw_span():
        ends = [Position(at, rng.randrange(3)) for at in sorted(rng.sample(range(100), 2))]
        return RecordSpan(
            *ends, rng.choice([range(1024), range(*sorted(rng.sample(range(1025), 2)))])
        )

    for _ in range(30):
        start, end, _ = draw_span()
        if rng.random() < 0.2:
            records = [e for e in records if not start <= e[0] < end or rng.random() < 0.8]
            index.forget(start, end)
        spans, now = [draw_span() for _ in range(3)], rng.randrange(200)
        index.prepare(spans)
        scan_gaps(index, spans, records)
        for span in spans:
            own = [e for e in records if span.start <= e[0] < span.end and e[1] in span.slots]
            first_due = min((max(e[2:]) for e in own), default=math.inf)
            assert index.count(span, now) == Counts(
                len(own), sum(e[3] > now for e in own), first_due
            )


def test_a_moving_cursor_has_each_record_scanned_at_most_twice():
    index, records, scanned = BlockIndex(), draw_records(random.Random(0)), 0
    for position, *_ in records:
        spans = [RecordSpan(position, Position(100, 0))]
        index.prepare(spans)
        scanned += scan_gaps(index, spans, records)
    assert len(records) < scanned <= 2 * len(records)
