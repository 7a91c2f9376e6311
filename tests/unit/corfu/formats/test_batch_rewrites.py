"""A large batch is rewritten like a small one, but in steps, and without decoding its headers."""

import tracemalloc

import pytest

from corfu.core.steps import finish
from corfu.formats import batch_rewrites
from corfu.formats.batch_rewrites import open_for_rewrite
from corfu.formats.batches import (
    BadBatchError,
    Codec,
    check_batch,
    expand_batch,
    make_batch,
    open_batch,
    stamped,
)

ROWS = [
    (None if n % 7 == 0 else b"k" * (n % 90), None if n % 5 == 0 else bytes(n), headers, time_ms)
    for n in range(300)
    for headers, time_ms in [((("h", b"v"), ("", None))[: n % 3], 10**12 + (-n) ** 3 % 1000)]
]


def opened(batch):
    return finish(open_for_rewrite(batch, expand_batch(batch)))


@pytest.mark.parametrize("codec", Codec)
@pytest.mark.parametrize("stamp_ms", [None, 5])
def test_large_batch_is_rewritten_like_a_small_one(monkeypatch, codec, stamp_ms):
    batch = make_batch(ROWS, codec=codec, producer=7, epoch=2, sequence=9, is_transactional=True)
    batch = batch if stamp_ms is None else stamped(batch, stamp_ms)
    small = opened(batch)
    monkeypatch.setattr(batch_rewrites, "_SMALL_BYTES_MAX", 0)
    large = opened(batch)
    assert (large.keys, large.nulls) == ([row[0] for row in ROWS], list(range(0, 300, 5)))
    assert (small.keys, small.nulls) == (large.keys, large.nulls)
    for numbers in ([299], range(1, 300, 2)):
        wanted = [open_batch(batch)[number] for number in numbers]
        for each in (small, large):
            assert open_batch(finish(each.with_only(numbers))) == wanted
    if stamp_ms is None:
        for arguments in [([0, 3, 200],), (range(300), range(0, 900, 3))]:
            assert finish(large.with_only(*arguments)) == finish(small.with_only(*arguments))


def test_malformed_large_batch_is_refused(monkeypatch):
    monkeypatch.setattr(batch_rewrites, "_SMALL_BYTES_MAX", 0)
    expanded = expand_batch(batch := make_batch(ROWS))
    with pytest.raises(BadBatchError):
        finish(open_for_rewrite(batch, expanded._replace(data=expanded.data[:-1])))


@pytest.mark.more
def test_headers_of_a_large_batch_take_no_memory():
    rows = [(b"%d" % n, b"", (("ab", b"cd"),) * 200, 0) for n in range(2000)]
    batch = make_batch(rows, codec=Codec.ZSTD)
    tracemalloc.start()
    try:
        rest = finish(opened(batch).with_only(range(1, 2000)))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert check_batch(rest).count == 1999
    assert peak < 8 * len(expand_batch(batch).data)
