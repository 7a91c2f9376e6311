"""Kafka batches and native records that do not fit in one entry, and batches that are refused."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.errors import UsageError
from corfu.formats import large
from corfu.formats.batches import BATCH_BYTES_MAX, make_batch
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.formats.large import LARGE_BYTES_MAX, LargeAppend, is_main, parts_of
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.broker.upgrade import raise_level
from corfu.gateway.kafka.state import partitions
from tests.sim import kafka_transactions as transactions
from tests.sim.gateways import OPTIONS, scenario_test
from tests.sim.kafka_partitions import (
    batch,
    broker_of,
    consume,
    natively,
    numbered,
    produce,
    producing,
    restart,
    result,
)
from tests.sim.large_appends import lose_offset
from tests.sim.stored_levels import stored_test

CLIENT = replace(OPTIONS.client, part_bytes=1024)
SMALL = {"client": CLIENT, "settings": BrokerSettings(large_batch_bytes=2000)}
"""Options under which a batch of a few kilobytes is a large append of several parts."""

REAL = {"unit_journal_bytes": 4 << 20, "datagram_bytes_max": 60_000}
DEFAULT_BYTES_MAX = 1_048_588


def batch_of_size(size):
    overhead = len(make_batch([(None, bytes(size - 72), (), 0)])) - (size - 72)
    made = make_batch([(None, bytes(size - overhead), (), 0)])
    assert len(made) == size
    return made


async def main_entries(log):
    scan = log.heads(0, await log.tail())
    return [each async for values in scan for each in values if is_main(each.headers)]


async def append_large(log, *labels, data=b"x" * 3000):
    """Append native records as a large append, without the client's check of the level."""
    return await log.append_large([data] * len(labels), encode_headers(labels), 0)


async def values(scenario):
    return [(each.offset, each.value) for each in await consume(scenario)]


@pytest.mark.more
@scenario_test(**REAL)
async def test_default_limit_is_that_of_kafka(scenario):
    await scenario.create("t")
    line, sizes = scenario.gateways[0].connect(), (DEFAULT_BYTES_MAX, DEFAULT_BYTES_MAX + 1, 200)
    answers = await asyncio.gather(*[line.ask(producing(batch_of_size(n))) for n in sizes])
    assert list(map(result, answers)) == [0, "MESSAGE_TOO_LARGE", 1]
    assert [len(each.value) // 100 for each in await consume(scenario)] == [10_485, 1]


@pytest.mark.more
@scenario_test(**REAL)
async def test_batch_of_16_mib_is_the_largest(scenario):
    await scenario.create("t", configs={"max.message.bytes": str(LARGE_BYTES_MAX)})
    batches = map(batch_of_size, (LARGE_BYTES_MAX + 1, LARGE_BYTES_MAX))
    assert await produce(scenario, *batches) == ["MESSAGE_TOO_LARGE", 0]
    await restart(scenario)
    (fetched,), (native,) = await consume(scenario), await natively(scenario)
    assert fetched.value == native.data == bytes(LARGE_BYTES_MAX - 74)


@pytest.mark.more
@stored_test("empty_topic_1", client=CLIENT, **REAL)
async def test_large_appends_are_refused_with_advice_until_a_gateway_starts(scenario):
    log, over = await scenario.log(), batch_of_size(BATCH_BYTES_MAX + 1)
    with pytest.raises(UsageError, match="corfu gateway upgrade"):
        await log.stream("t").append(b"", key=bytes(70_000))
    await scenario.start_gateways()
    await log.stream("t").append(b"", key=bytes(70_000))
    assert await produce(scenario, over) == [1]
    assert (await consume(scenario))[0].key == bytes(70_000)
    assert len(await main_entries(log)) == 1


@pytest.mark.more
@scenario_test(2, **SMALL)
async def test_large_and_small_batches_keep_their_order_and_are_stored_once(scenario):
    await scenario.create("t")
    texts = ["a", "b" * 3000, "c" * 5000, "d", "e" * 3000]
    batches = [batch(text, producer=7, epoch=0, sequence=n) for n, text in enumerate(texts)]
    leader, expected = await scenario.leader("t"), [b"%a" % text for text in texts]
    line = leader.connect()
    answers = await asyncio.gather(*[line.ask(producing(each)) for each in batches * 2])
    assert list(map(result, answers)) == [0, 1, 2, 3, 4] * 2
    assert len(await main_entries(await scenario.log())) == 3
    assert [each.value for each in await consume(line)] == expected
    leader.kill()
    await scenario.settled()
    assert await values(scenario) == list(enumerate(expected))
    assert [each.data for each in await natively(scenario)] == expected


@pytest.mark.more
@scenario_test(**SMALL)
async def test_large_batches_of_a_transaction_are_copied_only_if_it_commits(scenario):
    producer = await transactions.started(scenario)
    for data in (b"a" * 3000, b"c" * 3000):
        await producer.write(0, data)
        await producer.write(0, data[:1])
        await producer.end(commits=data[:1] == b"c")
    assert await transactions.native(scenario) == [b"c" * 3000, b"c"]
    assert await transactions.consumed(scenario) == {3: b"c" * 3000, 4: b"c"}
    assert len(await main_entries(await scenario.log())) == 3


@pytest.mark.more
@scenario_test(**SMALL)
async def test_native_large_append_is_fetched_with_its_keys_beside_small_entries(scenario):
    await scenario.create("t")
    log, stream = await scenario.log(), broker_of(scenario).state.topic("t").stream
    await log.stream("t").append(b"before")
    await append_large(log, Label(stream, key=b"k"), Label(999), Label(stream))
    await log.stream("t").append(b"after")
    await restart(scenario)
    assert [(each.key, each.value) for each in await consume(scenario)] == [
        (None, b"before"),
        (b"k", b"x" * 3000),
        (None, b"x" * 3000),
        (None, b"after"),
    ]


@pytest.mark.more
@scenario_test(**SMALL)
async def test_consumers_skip_a_batch_with_a_lost_part(scenario, caplog):
    await scenario.create("t")
    await produce(scenario, batch(0), batch("x" * 3000, "y"), batch(3))
    (main,) = await main_entries(await scenario.log())
    await restart(scenario)
    lose_offset(broker_of(scenario).log, parts_of(main).offsets[1])
    assert await values(scenario) == [(0, b"0"), (3, b"3")]
    assert "consumers skip lost offsets 1 to 2" in caplog.text


@scenario_test(**SMALL)
async def test_consumers_skip_native_entries_whose_contents_are_malformed(scenario, monkeypatch):
    await scenario.create("t")
    log, stream = await scenario.log(), broker_of(scenario).state.topic("t").stream
    headers = encode_headers([Label(stream, key=b"key")])
    without_parts = LargeAppend([b"x"], headers, 0).main_entry([10**6])
    for entry in (without_parts, encode_entry([b"cut short"], 0, headers)[:-1]):
        await log.append_entry(entry)
    # A client lists the keys of a large append, and so would notice this fault itself.
    monkeypatch.setattr(large, "_key_list", lambda *_: b"")
    await log.append_large([b"x"], headers.replace(b"\3key", b"\4key"), 0)
    await log.stream("t").append(b"after")
    await broker_of(scenario).catch_up()
    assert await values(scenario) == [(3, b"after")]


@pytest.mark.more
@stored_test("large_append_1", client=CLIENT)
async def test_large_append_before_the_upgrade_is_never_counted(scenario, monkeypatch):
    monkeypatch.setattr(partitions, "PAGE_EXTENTS_MAX", 3)
    log = await scenario.log()
    assert len(await main_entries(log)) == 1
    await raise_level(log)
    stream = await log.directory.find_stream("t", scenario.deadline())
    await append_large(log, Label(stream), data=b"y" * 3000)
    await log.stream("t").append(b"last")
    # The three extents become a page that no command lists, so Fetch scans the log for them.
    await scenario.start_gateways()
    assert await values(scenario) == [(0, b"first"), (1, b"y" * 3000), (2, b"last")]


# Refused batches.


def too_large(sequence, count=1):
    return batch(*["x" * 300] * count, producer=7, epoch=0, sequence=sequence)


@scenario_test()
async def test_refused_batch_with_acks_0_drops_no_later_batch(scenario, caplog):
    await scenario.create("t", configs={"max.message.bytes": "200"})
    line = scenario.gateways[0].connect()
    for each in (batch(0), batch("x" * 300), batch(1)[:-1], batch(1)):
        line.ask(producing(each, acks=0))
        await asyncio.sleep(0.1)
    assert await values(scenario) == [(0, b"0"), (1, b"1")]
    assert "dropped a batch with acks=0" in caplog.text


@pytest.mark.more
@scenario_test()
async def test_producer_continues_after_refused_first_batches_even_with_a_new_leader(scenario):
    await scenario.create("t", configs={"max.message.bytes": "200"})
    assert await produce(scenario, too_large(0, 2), too_large(2)) == ["MESSAGE_TOO_LARGE"] * 2
    await restart(scenario)
    # A batch still cannot overtake its predecessor.
    assert await produce(scenario, *map(numbered, (4, 3, 4, 3))) == [
        "OUT_OF_ORDER_SEQUENCE_NUMBER",
        *(0, 1, 0),
    ]


@scenario_test()
async def test_batch_pipelined_behind_a_refused_first_batch_is_accepted(scenario):
    await scenario.create("t", configs={"max.message.bytes": "200"})
    line = scenario.gateways[0].connect()
    asked = [line.ask(producing(each)) for each in (too_large(0), numbered(1), numbered(2))]
    assert list(map(result, await asyncio.gather(*asked))) == ["MESSAGE_TOO_LARGE", 0, 1]


@scenario_test()
async def test_producer_may_split_a_refused_batch_but_may_skip_no_later_one(scenario):
    await scenario.create("t", configs={"max.message.bytes": "200"})
    batches = too_large(0, 2), numbered(0), numbered(1), too_large(2), numbered(3), numbered(2)
    assert await produce(scenario, *batches) == [
        *("MESSAGE_TOO_LARGE", 0, 1),
        *("MESSAGE_TOO_LARGE", "OUT_OF_ORDER_SEQUENCE_NUMBER", 2),
    ]
