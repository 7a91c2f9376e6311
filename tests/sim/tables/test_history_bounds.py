"""Where histories begin after retention, failovers, restores and mirrors."""

import asyncio

import pytest

import corfu
from corfu.errors import ChangedError, TrimmedError, UsageError
from corfu.gateway.kafka import messages as m
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.mirror.state import MirrorSpec
from corfu.transactional.histories import BOUNDS_VALID_S
from tests.sim.archive.cluster import archive_test, lose_the_chain
from tests.sim.archived_topics import produce
from tests.sim.backup import Restored, Source
from tests.sim.mirrors import catch_up, mirror_test, promote, running
from tests.stream_transactions import append_count, history

pytestmark = [pytest.mark.more, pytest.mark.rule("history-has-bounds")]


async def trimmed_log(scenario):
    log = await scenario.log()
    await log.stream("old").append(b"trimmed", key="a")
    await log.trim(corfu.LATEST)
    return log


@archive_test(archivers=0)
async def test_gap_that_the_leader_has_not_stored_is_an_error(scenario):
    log = await trimmed_log(scenario)
    unknown_stream = 999
    with pytest.raises(UsageError, match="cannot mark a history as incomplete"):
        await log.history_bounds.report_gap(unknown_stream, await log.tail(), scenario.deadline())


@archive_test(replicas=3, sequencer=SequencerSettings(sample_s=0.5))
async def test_forever_stream_outlives_a_retention_that_began_before_it(scenario):
    log = await scenario.log()
    await log.stream("old").append(b"expired", key="a")
    await log.directory.set_retention(5, 0, scenario.deadline())
    await asyncio.sleep(15)
    with pytest.raises(TrimmedError):
        await history(log, "old")
    await log.transact(append_count)
    await scenario.archive_on()
    await log.stream("orders").retain(forever=True)
    await asyncio.sleep(20)
    await scenario.run_archive(log)
    scenario.leaders()[0].kill()
    assert await history(await scenario.log()) == [b"0"]
    with pytest.raises(TrimmedError):
        await history(log, "old")


@archive_test(archivers=0)
async def test_offsets_that_were_lost_before_the_creation_do_not_matter(scenario):
    log = await scenario.log()
    await log.stream("old").append(b"lost")
    await lose_the_chain(scenario, log)
    await log.stream("old").append(b"later", timeout=120)
    await asyncio.sleep(5)
    await log.transact(append_count)
    assert await history(log) == [b"0"]


@archive_test(1)
async def test_history_of_a_kafka_topic_begins_with_each_creation(scenario):
    await trimmed_log(scenario)
    log = await scenario.archive_on()
    for data in (b"first", b"second"):
        await scenario.ask(m.CreateTopicsRequest([m.CreateTopicsRequest.Topic("t", 1, 1)]))
        await produce(scenario, (b"a", data, 0), topic="t")
        assert await history(log, "t") == [data]
        await scenario.ask(m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic("t")]))
        await asyncio.sleep(5)
        await scenario.run_archive(log)


def test_restore_keeps_creations_and_limits_those_beyond_its_end():
    ends = []

    async def write(source):
        log = await trimmed_log(source)
        await source.back_up()
        await log.transact(append_count)
        ends.append(await log.tail())
        for _ in range(5):
            await log.transact(append_count)
        await asyncio.sleep(5)
        await log.stream("late").append(b"beyond the end", key="a")
        await source.back_up()

    async def check(restored):
        log = await restored.log()
        await log.stream("late").append(b"new", key="a")
        assert (await history(log), await history(log, "late")) == ([b"0"], [b"new"])
        with pytest.raises(TrimmedError):
            await history(log, "old")

    source = Source(archivers=0)
    source.play(write)
    Restored(source, offset=ends[0], archivers=0).play(check)


@pytest.mark.rule("mirror-reports-gaps")
@pytest.mark.parametrize("cause", ["log", "stream", "compaction"])
@mirror_test(east_archivers=1)
async def test_copy_has_a_whole_history_only_if_its_source_has(east, west, cause):
    log, copy = await trimmed_log(east), await trimmed_log(west)
    cut = log.stream("cut")
    _, kept = [await cut.append(data, key="a") for data in (b"deleted", b"kept")]
    await east.archive_on()
    if cause == "compaction":
        await cut.retain(compact=True)
        await log.purge("cut", timeout=200)
    else:
        await (log if cause == "log" else cut).trim(kept.offset, timeout=120)
    await log.transact(append_count)
    await catch_up(east, west, MirrorSpec(("cut", "orders"), (), ""), policies=False)
    await promote(west)
    assert await history(copy) == [b"0"]
    with pytest.raises(TrimmedError, match="its mirror could not copy") as refusal:
        await history(copy, "cut")
    for start in (corfu.EARLIEST, refusal.value.trim_mark):
        assert await history(copy, "cut", start=start) == [b"kept"]
    with pytest.raises(ChangedError, match="its mirror could not copy"):
        await copy.stream("cut").append(b"x", key="b", unchanged_since=0)


@pytest.mark.parametrize("cause", ["trim", "loss"])
@mirror_test()
async def test_skipped_records_make_a_copy_incomplete(east, west, cause):
    log, copy = await east.log(), await west.log()
    await log.transact(append_count)
    await catch_up(east, west, MirrorSpec(("orders",), (), ""))
    assert await history(copy) == [b"0"]
    await log.transact(append_count)
    await (log.trim(corfu.LATEST, force=True) if cause == "trim" else lose_the_chain(east, log))
    # A mirror skips only up to the tail at its start, and abandoning a chain raises that tail.
    await asyncio.sleep(5)
    async with running(east, west, None, skips=True):
        await asyncio.sleep(BOUNDS_VALID_S)
    with pytest.raises(TrimmedError, match="its mirror could not copy"):
        await history(copy)
