"""Compares the prefixes of `SortedRows` with a filter over all rows."""

import random

import pytest

from corfu.stream_records import StreamRecord
from corfu.transactional import sorted_rows
from corfu.transactional.sorted_rows import SortedRows, with_prefix
from corfu.types import Position


@pytest.mark.parametrize("seed", range(5))
def test_prefix_has_exactly_its_rows_in_order(seed, monkeypatch):
    monkeypatch.setattr(sorted_rows, "_PAGE_KEYS", 2)
    rng, rows = random.Random(seed), SortedRows()

    def key(length_min):
        return bytes(rng.choices(b"\x00a\xff", k=rng.randint(length_min, 3)))

    for step in range(600):
        is_deletion = rng.random() < (0.2, 1)[step // 150 % 2]
        rows.apply(StreamRecord("t", Position(step, 0), None if is_deletion else b"v", key(0)))
        if step > 20:
            prefix = key(1)
            expected = sorted(with_prefix(dict(rows), prefix).items())
            assert list(with_prefix(rows, prefix).items()) == expected
