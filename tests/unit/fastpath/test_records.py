"""Entry decoding in Rust gives the same records, or the same error, as in Python."""

from __future__ import annotations

import random
from collections.abc import Callable
from types import ModuleType

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corfu.errors import WireError
from corfu.formats.entry import EntryBody, decode_entry, encode_entry
from corfu.read_batch import Batch, EntrySlice
from corfu.types import Offset, Position, Record

RECORDS = st.lists(st.binary(max_size=9), min_size=1, max_size=6)


@given(records=RECORDS, timestamp_us=st.integers(0, 2**64 - 1))
def test_records_are_like_a_tuple_of_them(
    fast_path: ModuleType, records: list[bytes], timestamp_us: int
) -> None:
    body: EntryBody = fast_path.decode_entry(encode_entry(records, timestamp_us))
    found, expected = body.records, tuple(records)
    assert body == EntryBody(timestamp_us, expected)
    assert found == fast_path.decode_entry(encode_entry(records, 0)).records
    assert found != (*expected, b"")
    assert (len(found), tuple(found)) == (len(expected), expected)
    for start in range(-len(expected), len(expected)):
        assert found[start] == expected[start]
        assert found[start:] == expected[start:]
        assert found[:start] == expected[:start]
    for beyond in (len(expected), -len(expected) - 1):
        with pytest.raises(IndexError):
            found[beyond]


def outcome(decode: Callable[[bytes], EntryBody], data: bytes) -> EntryBody | str:
    """Return the decoded entry, or the error message."""
    try:
        return decode(data)
    except WireError as error:
        return str(error)


@given(records=RECORDS, seed=st.integers(0, 1 << 32))
def test_entry_of_any_bytes_is_the_same_in_both(
    fast_path: ModuleType, records: list[bytes], seed: int
) -> None:
    rng = random.Random(seed)
    entry = bytearray(encode_entry(records, 5))
    for _ in range(rng.randrange(3)):
        entry[rng.randrange(len(entry))] = rng.choice((0, 1, 2, 3, 255))
    data = bytes(entry[: rng.choice((len(entry), rng.randrange(len(entry) + 1)))])
    assert outcome(fast_path.decode_entry, data) == outcome(decode_entry, data)


@given(records=RECORDS, first=st.integers(0, 1000), kept=st.lists(st.integers(0, 2), min_size=6))
def test_record_that_is_kept_stays_as_it_was(
    fast_path: ModuleType, records: list[bytes], first: int, kept: list[int]
) -> None:
    body = fast_path.decode_entry(encode_entry(records, 5))
    offset = Offset(2**40)
    expected = [Record(Position(offset, first + n), data) for n, data in enumerate(records)]
    own: list[tuple[int, Record | Position]] = []
    for number, record in enumerate(Batch([EntrySlice(offset, first, body.records)])):
        assert record == expected[number]
        assert type(record) is Record
        # Keep some records, or only their positions.
        if kept[number]:
            own.append((number, record if kept[number] == 1 else record.position))
    for number, found in own:
        assert found in (expected[number], expected[number].position)
    assert list(Batch([EntrySlice(offset, first, body.records)])) == expected


def test_pool_reuses_only_the_records_that_the_program_has_released(fast_path):
    pool = fast_path.decode_entry(encode_entry([b""], 0)).records.new_pool()
    kept, ids = [], set()
    for offset in range(1000, 1020):
        data = [b"%d.%d" % (offset, index) for index in range(50)]
        records = fast_path.decode_entry(encode_entry(data, 0)).records
        batch = list(Batch([EntrySlice(offset, 0, records, offset * 10**6)], pool))
        assert batch == [((offset, index), each) for index, each in enumerate(data)]
        assert {record.time for record in batch} == {offset}
        # From Python 3.14 on, a tuple stores its hash.
        assert {*batch} == {((offset, index), each) for index, each in enumerate(data)}
        ids.update(map(id, batch))
        if offset == 1015:
            kept = [batch[7], batch[9].position]
        del batch
    assert (kept, kept[0].time) == ([((1015, 7), b"1015.7"), (1015, 9)], 1015)
    assert len(ids) < 300
