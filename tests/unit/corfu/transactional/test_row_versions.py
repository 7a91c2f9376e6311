"""Compares the row cache's versions with a table's whole history."""

import random

import pytest

from corfu.stream_records import StreamRecord
from corfu.transactional.row_versions import RowVersions
from corfu.types import Position

KEYS = [b"%d" % n for n in range(6)]


@pytest.mark.rule("cached-row-has-range", "scan-extends-rows")
@pytest.mark.parametrize("seed", range(40))
def test_cached_version_is_right_in_every_snapshot_of_its_range(seed):
    rng, records, states = random.Random(seed), [], [{}]
    rows = RowVersions(0)

    def mark(key, end):
        return max((r.position.offset + 1 for r in records[:end] if r.key == key), default=0)

    for _ in range(120):
        key, tail, action = rng.choice(KEYS), len(records), rng.random()
        snapshot = rng.randint(max(0, tail - 5), tail)
        if action < 0.3:
            value = rng.choice([None, b"%d" % tail])
            records.append(StreamRecord("t", Position(tail, 0), value, key))
            states.append(states[-1] | {key: value})
        elif action < 0.55:
            rows.put(key, states[snapshot].get(key), mark(key, snapshot), snapshot)
        elif action < 0.7:
            rows.apply_row_marks([key], [mark(key, snapshot)], snapshot)
        elif action < 0.85:
            start = rng.choice((rows.scanned_until, rng.randint(0, tail)))
            rows.apply_scanned(records[start:snapshot], start, snapshot)
        elif action < 0.91:
            # Compaction may have removed the replaced records and the tombstones.
            last = {each.key: each for each in records[:snapshot]}
            rows.load([each for each in last.values() if each.data], snapshot)
        elif action < 0.97:
            rows.evict(rng.randrange(3000))
        else:
            rows.restart_scan(snapshot)
        for key in rng.sample(KEYS, 3):
            if row := rows.get(key):
                assert {state.get(key) for state in states[row.since : row.until + 1]} == {
                    row.value
                }
    rows.evict(0)
    assert rows.size_bytes == 0
