"""Mirrors between simulated clusters that have Kafka gateways or an archive."""

import asyncio

import pytest

from corfu.gateway.kafka import messages as m
from corfu.messages import StreamPolicy
from corfu.tools.mirror.promotion import Promotion
from corfu.tools.mirror.state import MirrorSpec
from tests.sim.archived_topics import consume, produce
from tests.sim.mirrors import SHOP, contents, play_both, running, sell_all

pytestmark = pytest.mark.more


async def produce_to_each(scenario, partitions, topic="t"):
    for n in range(partitions):
        records = (b"key %d" % n, b"k%d" % n, 1), (None, b"v%d" % n, 1)
        await produce(scenario, *records, topic=topic, partition=n)


def test_records_keep_their_partitions_also_after_partitions_are_added():
    async def body(east, west):
        copy = await west.archive_on(hot_s=3600)
        await east.create("t", 3)
        await produce_to_each(east, 3)
        async with running(east, west, MirrorSpec(("t",), (), "")):
            await asyncio.sleep(2)
            more = m.CreatePartitionsRequest([m.CreatePartitionsRequest.Topic("t", 7, None)])
            assert not (await east.ask(more)).results[0].error_code
            await asyncio.sleep(12)
            await produce_to_each(east, 7)
            await asyncio.sleep(2)
        for n in range(7):
            assert await consume(west, partition=n) == await consume(east, partition=n)
        stream = (await copy.stream_ids(west.deadline()))["t"]
        assert (await copy.archive.state_of(stream, west.deadline())).policy == StreamPolicy()

    play_both(body, gateways=(1, 1), archivers=1)


def test_target_without_gateways_gets_a_plain_stream():
    async def body(east, west):
        await east.create("t", 3)
        await produce_to_each(east, 3)
        async with running(east, west, MirrorSpec(("t",), (), "")):
            await asyncio.sleep(2)
        copy = await west.log()
        assert len(await contents(copy, ["t"])) == 6
        assert not await copy.directory.has_gateways(west.deadline())

    play_both(body, gateways=(1, 0))


@pytest.mark.rule("translate-exactly")
def test_group_of_a_topic_has_one_output_per_input_after_a_promotion():
    async def body(east, west):
        log, copy = await east.log(), await west.log()
        await east.create("carts", 5)
        for handle in (log.stream("sold"), log.table("stock")):
            await handle.create()
        for n in range(60):
            record = b"%d" % n if n % 3 else None, b"%d" % n, 1
            await produce(east, record, topic="carts", partition=n % 5)
        async with running(east, west, SHOP):
            selling = asyncio.create_task(sell_all(log, None))
            await asyncio.sleep(1.2)
            selling.cancel()
            await asyncio.sleep(3)
        assert 0 < len(await contents(copy, ["sold"])) < 60
        for _ in range(2):
            assert (await Promotion(copy, "east").run())[1] == [("seller", True, "")]
        await sell_all(copy, 2)
        assert sorted(int(each[1]) for each in await contents(copy, ["sold"])) == list(range(60))

    play_both(body, gateways=(1, 1))


@pytest.mark.parametrize("is_on_first", [True, False])
def test_archive_keeps_source_positions_for_30_days(is_on_first):
    async def body(east, west):
        await (await east.log()).stream("a").create()
        copy = await (west.archive_on() if is_on_first else west.log())
        async with running(east, west, MirrorSpec(("a",), (), "")):
            if not is_on_first:
                await west.archive_on()
        await copy.guarded.list_all(west.deadline())
        stream = copy.directory.guarded["mirror:east.positions"].id
        policy = (await copy.archive.state_of(stream, west.deadline())).policy
        assert policy == StreamPolicy(inherits=False, time_s=30 * 86400)

    play_both(body, gateways=(0, 0), archivers=1)
