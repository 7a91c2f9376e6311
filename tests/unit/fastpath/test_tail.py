"""The journal's tail: Rust and Python produce the same bytes and state after any calls."""

from __future__ import annotations

from types import ModuleType

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corfu.journal.format import JournalRecord
from corfu.journal.tail import JournalTail

U8, U64 = st.integers(0, 2**8 - 1), st.integers(0, 2**64 - 1)
RECORDS = st.builds(
    JournalRecord,
    U8,
    U8,
    U64,
    U64,
    st.binary(min_size=16, max_size=16),
    st.binary(max_size=40) | st.integers(900, 1100).map(bytes),
    st.none() | U64,
)
PUT = st.tuples(st.just("put"), RECORDS, st.booleans())
TAKE = st.tuples(st.just("take"), st.booleans())
BEGIN = st.tuples(st.just("begin"), U64, U64, st.sampled_from([b"", b"h" * 512]))
LIMIT = st.tuples(st.just("limit"), st.integers(0, 5000))
COMMIT = st.tuples(st.just("commit"))


@given(calls=st.lists(PUT | TAKE | BEGIN | LIMIT | COMMIT, max_size=30), size=st.integers(0, 3000))
def test_tail_is_the_same_in_both(
    fast_path: ModuleType, calls: list[tuple[str, *tuple[object, ...]]], size: int
) -> None:
    one, other = JournalTail(), fast_path.JournalTail()
    for call in calls:
        assert answer(one, *call) == answer(other, *call)
        assert one.fits(size) == other.fits(size)
        assert contents(one) == contents(other)


@pytest.mark.rule("commits-fill-new-pages")
@pytest.mark.parametrize(
    ("sizes", "limit", "writes"),
    [
        ([1000] * 4, 65536, [(0, 4096), (2048, 3584), (3584, 8192), (5120, 6656)]),
        ([3400, 100], 65536, [(0, 4096), (4096, 8192)]),
        ([20_000], 65536, [(0, 24576)]),
        ([20_000], 24000, [(0, 20992)]),
    ],
)
def test_first_write_to_a_page_covers_all_of_it(fast_path, sizes, limit, writes):
    for tail in JournalTail(), fast_path.JournalTail():
        tail.begin(1, 2, b"h" * 512)
        tail.limit = limit
        for size, write in zip(sizes, writes, strict=True):
            tail.put(JournalRecord(1, 0, 0, 0, bytes(16), b"x" * size, None))
            position, data = tail.take()
            assert (position, position + len(data)) == write
            assert not any(data[tail.position - position :])


def answer(tail: JournalTail, name: str, *arguments: object) -> object:
    match name, arguments:
        case "put", (JournalRecord() as record, bool() as opening):
            return tail.put(record, opening=opening)
        case "take", (bool() as clean,):
            return tail.take(clean=clean)
        case "begin", (int() as serial, int() as seed, bytes() as head):
            left = tail.take() if tail.count else None
            tail.begin(serial, seed, head)
            return left
        case "limit", (int() as limit,):
            tail.limit = limit
        case _:
            committing = tail.commits_begun > tail.commits_done
            (tail.end_commit if committing else tail.begin_commit)()
    return None


def contents(tail: JournalTail) -> object:
    place = (tail.serial, tail.seed, tail.position, tail.limit, tail.count, tail.end)
    return place, (tail.commits_begun, tail.commits_done, tail.commits_needed)
