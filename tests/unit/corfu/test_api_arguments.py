"""Positions, record fields and the forms in which the API accepts its arguments."""

import asyncio
import os
import pickle
from fractions import Fraction

import pytest

import corfu
from corfu import Position
from corfu.cluster.addresses import parse_addresses
from corfu.keys import ClusterKey, Role
from corfu.types import ClusterId
from tests.sim.members import simulated


class Int64:
    """An integer that is no `int`, as those of NumPy."""

    def __init__(self, value):
        self.value = value

    def __index__(self):
        return self.value


def test_position_parse_inverts_str():
    for position in (Position(46, 1), Position(46, 10), Position(2**63 - 1, 0)):
        assert Position.parse(str(position)) == position
    assert Position.parse(b"17.3\n") == (17, 3)
    assert Position.parse("17") == (17, 0)
    for text in ("", "17.", "-1.0", "1.2.3", "1_0.1", "9" * 19):
        with pytest.raises(ValueError, match="not a position"):
            Position.parse(text)
    with pytest.raises(TypeError, match="not from float"):
        Position.parse(46.10)


@simulated
async def test_numbers_of_other_libraries_are_accepted(log, world):
    offset, _ = (await log.stream("s").append_many([b"a", b"b", b"c"]))[0]
    second, third = (Position(Int64(offset), Int64(index)) for index in (1, 2))
    assert await log.read(second, timeout=Fraction(5)) == ((offset, 1), b"b")
    assert len(await log.read(Int64(offset))) == 3
    for source in (log, log.stream("s")):
        assert [record.data async for record in source.scan(second, third)] == [b"b"]
    async with log.group("g", streams=["s"], start=third) as member:
        assert (await anext(aiter(member))).data == b"c"
    for wrong in (46.1, "46.1", True, Position(46.0, 1), Position(46, 1.0)):
        with pytest.raises(corfu.UsageError, match="must be an integer"):
            await log.read(wrong)


@pytest.mark.more
@simulated
async def test_every_reader_gives_keys_and_headers(log, world):
    stream = log.stream("t")
    keyed = stream.record(b"b", key="é", headers={"h": "v"}, time=5)
    _, position = await log.append_many([stream.record(b"a"), keyed])
    plain = await log.append(b"c")
    record = await log.read(position)
    batch = await anext(log.scan_batches(position))
    copies = pickle.loads(pickle.dumps(record)), record._replace(position=plain)
    for each in (record, batch[0], next(iter(batch)), await stream.read(position), *copies):
        assert (each.key, each.headers) == ("é".encode(), (("h", b"v"),))
    assert [each.key for each in await log.read(position.offset)] == [None, "é".encode()]
    assert ((await log.read(plain)).key, (await log.read(plain)).headers) == (None, ())
    fields = record.to_dict()
    assert Position.parse(fields["position"]) == (fields["offset"], fields["index"]) == position
    assert (await stream.read(position)).to_dict().items() >= {**fields, "time": 5}.items()
    with pytest.raises(corfu.UnwrittenError, match="not a record of 't'"):
        await stream.read(plain)
    assert await log.streams() == ["s", "t"]


@simulated
async def test_done_callback_gets_the_position_or_the_error(log, world):
    results = asyncio.Queue()
    first, second = log.submit(b"a"), log.stream("s").submit(b"b", key="k")
    with pytest.raises(asyncio.InvalidStateError):
        second.result()
    second.add_done_callback(results.put_nowait)
    assert (await results.get()).result() == await second
    await first
    first.add_done_callback(results.put_nowait)
    assert (await results.get()).exception() is None
    log.submit(b"c", timeout=1e-9).add_done_callback(results.put_nowait)
    assert isinstance((await results.get()).exception(), corfu.AppendError)


def test_addresses_may_be_a_list():
    assert parse_addresses(["a:1", ("::1", 2)]) == parse_addresses("a:1,[::1]:2")
    for wrong in ([], [9700], ["a:1", "a:1"], {"a:1"}):
        with pytest.raises(corfu.UsageError):
            parse_addresses(wrong)


def test_access_key_may_be_text():
    key = ClusterKey.new(ClusterId(bytes(8)), os.urandom).key(Role.WRITER, 5)
    for text in (key.text(), f"# shop\r\n{key.text()}\r\n"):
        assert corfu.connect("127.0.0.1:9", key=text)._key == key
    with pytest.raises(corfu.UsageError, match="damaged") as refusal:
        corfu.connect("127.0.0.1:9", key=key.text()[:-1])
    assert key.text()[:-1] not in str(refusal.value)
