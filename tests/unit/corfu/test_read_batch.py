"""`Record` and `Batch`: (position, data) pairs that also have a timestamp."""

from __future__ import annotations

import copy
import math
import pickle
from types import ModuleType

import msgspec
import pytest

from corfu.client.log_client import LogClient
from corfu.formats.entry import decode_entry, encode_entry
from corfu.read_batch import Batch, EntrySlice
from corfu.types import Offset, Position, Record
from tests.unit.corfu.client_world import FakeCluster, data, run

TIME_US = 1_700_000_000_250_000
TIME = TIME_US / 1e6


def batch(either: ModuleType | None, *records: bytes) -> Batch:
    decode = decode_entry if either is None else either.decode_entry
    body = decode(encode_entry(records, TIME_US))
    return Batch([EntrySlice(Offset(7), 2, body.records, body.timestamp_us)])


def test_record_behaves_as_a_pair(either: ModuleType | None) -> None:
    record, other = batch(either, b"a", b"b")
    position, content = record
    assert (position, content, len(record)) == ((7, 2), b"a", 2)
    assert record == (Position(Offset(7), 2), b"a") == Record(position, b"a")
    assert hash(record) == hash((position, b"a"))
    assert sorted([other, record]) == [record, other]
    assert "%s %s" % record == "7.2 b'a'"  # noqa: UP031
    assert repr(record) == "Record(position=Position(offset=7, index=2), data=b'a')"
    assert record._asdict() == {"position": position, "data": b"a"}
    assert record._fields == ("position", "data")
    assert msgspec.json.encode(record) == b'[[7,2],"YQ=="]'
    match record:
        case Record(Position(offset, _), found):
            assert (offset, found) == (7, b"a")
        case _:
            pytest.fail("no match")


def test_record_keeps_its_time_however_it_is_copied(either: ModuleType | None) -> None:
    (record,) = batch(either, b"a")
    kept = [record, copy.copy(record), copy.deepcopy(record), record._replace(data=b"other")]
    kept += [pickle.loads(pickle.dumps(record, protocol)) for protocol in range(6)]
    assert [each.time for each in kept] == [TIME] * len(kept)
    assert kept[-1] == record


def test_record_pickled_before_it_had_a_time_is_still_read() -> None:
    # The result of `pickle.dumps(Record(Position(3, 1), b"x"), 2)` in that version.
    old = (
        b"\x80\x02ccorfu.types\nRecord\nq\x00ccorfu.types\nPosition\nq\x01K\x03K\x01\x86q\x02\x81q"
        b"\x03c_codecs\nencode\nq\x04X\x01\x00\x00\x00xq\x05X\x06\x00\x00\x00latin1q\x06\x86q\x07R"
        b"q\x08\x86q\t\x81q\n."
    )
    record = pickle.loads(old)
    assert record == ((3, 1), b"x")
    assert math.isnan(record.time)


def test_record_constructor_accepts_a_time() -> None:
    assert Record(Position(Offset(1), 0), b"x", time=5.5).time == 5.5
    assert math.isnan(Record(Position(Offset(1), 0), b"x").time)


def test_record_is_immutable(either: ModuleType | None) -> None:
    record, other = batch(either, b"a", b"b")
    for name in ("time", "data", "position", "mine"):
        with pytest.raises(AttributeError, match=name):
            setattr(record, name, 1)
        with pytest.raises(AttributeError, match=name):
            delattr(record, name)
    assert (record.time, other.time) == (TIME, TIME)


def test_each_record_of_a_batch_has_the_time_of_its_entry(either: ModuleType | None) -> None:
    decode = decode_entry if either is None else either.decode_entry
    entries = [decode(encode_entry([b"r"] * count, count * 10**6)) for count in (1, 3, 2)]
    parts = [EntrySlice(Offset(n), 0, e.records, e.timestamp_us) for n, e in enumerate(entries)]
    found = Batch(parts)
    times = [1.0, 3.0, 3.0, 3.0, 2.0, 2.0]
    assert [record.time for record in found] == list(found.times()) == times
    assert [found[index].time for index in range(6)] == times
    # Test with and without keeping the records, because discarded ones are reused.
    assert [record.time for record in list(found)] == times


@pytest.mark.usefixtures("each_way")
def test_records_have_their_time_from_every_read_call() -> None:
    async def test(_: FakeCluster, log: LogClient) -> None:
        position = await log.append(b"own")
        at = (await log.read(position)).time
        assert at == pytest.approx(log.endpoint.now(), abs=1)
        assert (await log.read(Position(Offset(0), 1))).time == TIME
        assert [record.time for record in await log.read(0)] == [TIME, TIME]
        assert [record.time async for record in log.scan()] == [TIME, TIME, at]
        async for batch in log.scan_batches():
            assert [record.time for record in batch] == list(batch.times())
        following = log.follow(0)
        assert [(await anext(following)).time for _ in range(3)] == [TIME, TIME, at]
        await following.aclose()

    cluster = FakeCluster()
    cluster.put(data(0, encode_entry([b"a", b"b"], TIME_US)))
    run(test, cluster)
