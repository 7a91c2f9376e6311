"""Searches in Kafka batches: both implementations against a search of the decoded records."""

import random

import pytest

from corfu.core.steps import finish
from corfu.fastpath import native
from corfu.formats import batch_search, batches
from corfu.formats.batch_search import TIME_MAX, find_invalid_records, find_time
from corfu.formats.batches import BadBatchError, Codec, check_batch_steps, make_batch, stamped

needs_fast_path = pytest.mark.skipif(native() is None, reason="the fast path is not built")


@pytest.fixture(params=["python", pytest.param("compiled", marks=needs_fast_path)])
def implementation(request, monkeypatch):
    if request.param == "python":
        monkeypatch.setattr(batches, "native", lambda: None)
        monkeypatch.setattr(batch_search, "native", lambda: None)


def examples():
    rng = random.Random(1)
    for _ in range(100):
        keys = rng.choices([None, b"", b"key"], k=rng.randint(1, 8))
        rows = [(key, b"data", (("h", None),), rng.randint(-1, 6)) for key in keys]
        yield rng, rows, make_batch(rows, codec=rng.choice([Codec.NONE, Codec.GZIP]))


def test_find_time_returns_the_first_match_or_else_the_first_newest_record(implementation):
    for rng, rows, batch in examples():
        start, time_ms = rng.randrange(len(rows)), rng.choice([0, 3, 6, TIME_MAX, 2**64])
        times = [(index, row[3]) for index, row in enumerate(rows)][start:]
        newest = max(times, key=lambda each: each[1])
        expected = next((each for each in times if each[1] >= time_ms), newest)
        assert finish(find_time(batch, start, time_ms)) == expected
        assert finish(find_time(stamped(batch, 4), start, time_ms)) == (start, 4)


def test_invalid_records_have_a_timestamp_out_of_range_or_no_key(implementation):
    for _, rows, batch in examples():
        outside = [index for index, row in enumerate(rows) if row[3] in (0, 1, 5, 6)]
        keyless = [index for index, row in enumerate(rows) if row[0] is None]
        assert finish(find_invalid_records(batch, 3, (2, 4))) == outside[:3]
        assert finish(find_invalid_records(batch, 3, needs_keys=True)) == keyless[:3]
        assert finish(find_invalid_records(batch, 3, (-(2**64), 2**64))) == []


def test_searches_refuse_malformed_records(implementation):
    batch = make_batch([(None, b"data", (), 1)] * 2)[:-1] + b"\x7f"
    for search in (find_time(batch, 0, 0), find_invalid_records(batch, 1)):
        with pytest.raises(BadBatchError):
            finish(search)


def test_record_size_limit_applies_to_the_longest_record(implementation):
    batch = make_batch([(None, bytes(size), (), 1) for size in (5, 40, 5)], codec=Codec.GZIP)
    assert finish(check_batch_steps(batch, None, 46)).count == 3
    with pytest.raises(BadBatchError, match="a record of 46 bytes"):
        finish(check_batch_steps(batch, None, 45))


@needs_fast_path
def test_fast_path_encodes_sparse_records_like_the_fallback():
    for rng, rows, _ in examples():
        deltas = sorted(rng.sample(range(1000), len(rows)))
        assert native().encode_records(rows, deltas) == batches.encode_records(rows, deltas)


@needs_fast_path
def test_fast_path_searches_a_large_batch_in_one_step():
    batch = make_batch([(None, bytes(100), (), time_ms) for time_ms in range(20_000)])
    assert len(list(find_time(batch, 0, 19_999))) == len(list(find_invalid_records(batch, 1))) == 1
