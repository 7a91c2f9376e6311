"""Runs select and join the same batches as a Fetch that takes them one by one."""

import random
from itertools import product

import pytest

from corfu.fastpath import native
from corfu.formats.batches import copy_at_offset, make_batch
from corfu.formats.entry import encode_entry
from corfu.formats.value import Value
from corfu.gateway.kafka.broker import batch_runs
from corfu.gateway.kafka.broker.batch_runs import BatchRun, group_into_runs, join_batches
from corfu.gateway.kafka.state.partitions import BatchExtent, GapExtent
from corfu.types import State


@pytest.fixture(params=["python", "rust"])
def join(request, monkeypatch):
    if request.param == "python":
        monkeypatch.setattr(batch_runs, "native", lambda: None)
    elif native() is None:
        pytest.skip("needs the fast path")
    return join_batches


def extents_of(sizes):
    """Return extents of two offsets each. A size of 0 stands for a gap."""
    return [
        BatchExtent(2 * n, 2 * n + 2, n, 0, 0, size) if size else GapExtent(2 * n, 2 * n + 2, n, 0)
        for n, size in enumerate(sizes)
    ]


@pytest.mark.parametrize("seed", range(20))
def test_runs_cover_the_page_and_stay_within_their_size(seed):
    extents = extents_of(random.Random(seed).choices([0, 1, 4, 5, 10, 11], k=40))
    grouped = group_into_runs(extents, 10)
    assert [e for each in grouped for e in getattr(each, "batches", [each])] == extents
    runs = [each for each in grouped if isinstance(each, BatchRun)]
    assert runs
    for run in runs:
        first, *_, last = run.batches
        assert (run.offset, run.end, run.at) == (first.offset, last.end, last.at)
        assert run.size == sum(each.size for each in run.batches) <= 10


def test_selection_respects_the_offset_the_end_and_the_size():
    (run,) = group_into_runs(extents_of([3, 1, 4, 1, 5]), 100)
    for offset, end, bytes_max in product(range(10), range(1, 12), range(-2, 16)):
        expected = [offset // 2]
        for index in range(offset // 2 + 1, 5):
            size = sum(run.batches[n].size for n in (*expected, index))
            if run.batches[index].offset >= end or size > bytes_max:
                break
            expected.append(index)
        selected = run.select(offset, end, bytes_max)
        assert list(selected) == expected
        assert run.size_of(selected) == sum(run.batches[n].size for n in expected)


BATCHES = [make_batch([(None, b"x" * size, (), 0)]) for size in range(4)]


def stored(*records):
    if (module := native()) is None:
        return records
    return module.decode_entry(encode_entry(records, 0)).records


def test_batches_are_joined_from_whole_and_partial_entries(join):
    values = {
        5: Value(5, State.DATA, stored(BATCHES[0], b"other", BATCHES[1])),
        6: Value(6, State.DATA, stored(BATCHES[2]), indexes=(7,)),
        9: Value(9, State.DATA, [b"other", BATCHES[3]]),
    }
    places = (5, 0), (5, 2), (6, 7), (9, 1)
    extents = [
        BatchExtent(2**40 + n, 2**40 + n + 1, at, 0, index, len(BATCHES[n]))
        for n, (at, index) in enumerate(places)
    ]
    expected = b"".join(copy_at_offset(each, 2**40 + n) for n, each in enumerate(BATCHES))
    assert join(extents, values.get) == (expected, False)


def test_one_transactional_batch_is_reported(join):
    fields = {"producer": 1, "epoch": 0, "sequence": 0, "is_transactional": True}
    batches = BATCHES[0], make_batch([(None, b"", (), 0)], **fields), BATCHES[1]
    extents = [BatchExtent(n, n + 1, 1, 0, n, len(each)) for n, each in enumerate(batches)]
    assert join(extents, {1: Value(1, State.DATA, batches)}.get)[1]


@pytest.mark.parametrize(
    ("value", "size"),
    [
        (None, len(BATCHES[0])),
        (Value(1, State.LOST), len(BATCHES[0])),
        (Value(1, State.DATA, stored(BATCHES[0])), len(BATCHES[0])),
        (Value(1, State.DATA, stored(BATCHES[0], BATCHES[0]), indexes=(0, 2)), len(BATCHES[0])),
        (Value(1, State.DATA, stored(b"", BATCHES[1])), len(BATCHES[0])),
        (Value(1, State.DATA, stored(b"", b"short")), 5),
    ],
)
def test_nothing_is_joined_if_a_batch_is_missing_or_has_another_size(join, value, size):
    assert join([BatchExtent(0, 1, 1, 0, 1, size)], lambda _: value) is None
