"""The archive depends on no gateway: neither on one that starts late, nor on one that stops."""

import asyncio

import pytest

from corfu.archiver.rebuild import ManifestRebuild
from corfu.archiver.worker import native_offsets
from corfu.archiver.worker.checkpointer import Checkpointer
from corfu.client.directory.trim_holds import release_trim_limit
from corfu.cluster.archive_counts import COUNTS_CELL, missing_offsets_warning
from corfu.cluster.skips import first_number
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker import checkpoints
from corfu.gateway.kafka.broker.commit_copier import CommitCopier
from corfu.gateway.kafka.broker.headless import HeadlessBroker
from corfu.gateway.pulsar.protocol.wire import Command
from corfu.tools.lab.sim.gateway.kafka_hosts import GatewayHost
from tests.integration.releases import disk_of, unpacked
from tests.sim.archive.cluster import ArchiveScenario, archive_test, fill, read
from tests.sim.archive_store import bucket_test
from tests.sim.archived_topics import consume, produce
from tests.sim.backup import Restored, Source, ignore
from tests.sim.kafka_transactions import commit_without_copies, consumed, native, started
from tests.sim.kinesis.site import kinesis_test
from tests.sim.pulsar_site import Site


async def start_gateway(scenario):
    scenario.gateways = scenario.gateways or [GatewayHost(scenario, "gateway1")]
    scenario.gateways[0].start()
    await scenario.settled()


async def partitions(scenario, topic="a"):
    await scenario.ask(m.MetadataRequest([m.MetadataRequest.Topic(name=topic)], False))
    return [await consume(scenario, topic=topic, partition=number) for number in range(4)]


async def check_complete(scenario, log, *, is_dense=True, floor=0):
    """Check that consumers get what native readers get, also after a restart and an eviction."""
    await fill(log, rounds=1)
    found = await partitions(scenario)
    records = [repr((record.key, record.data)) for record in await read(log, "a")]
    assert sorted(repr(each) for own in found for each in own.values()) == sorted(records)
    for own in found if is_dense else ():
        below = sum(offset < floor for offset in own)
        assert list(own) == [*range(below), *range(floor, floor + len(own) - below)]
    assert max(offset for own in found for offset in own) >= floor
    scenario.gateways[0].kill()
    await scenario.run_archive(log)
    await start_gateway(scenario)
    assert await partitions(scenario) == found
    assert await warning_of(scenario, log) is None


async def warning_of(scenario, log):
    cell = (await log.directory.cells(scenario.deadline())).get(COUNTS_CELL)
    return missing_offsets_warning(await log.archive.status(scenario.deadline()), cell)


async def archive_twice(scenario, log):
    """Leave records that are evicted, archived but still on the units, and only on the units."""
    for purges in (True, False):
        await fill(log, rounds=4)
        await scenario.run_archive(log, purges=purges)
    await fill(log, rounds=1)


async def do_nothing(*_):
    pass


@pytest.mark.more
@pytest.mark.rule("first-gateway-continues")
@archive_test(keys="on")
async def test_first_gateway_serves_all_archived_records(scenario):
    log = await scenario.archive_on(hot_s=3600)
    await archive_twice(scenario, log)
    await start_gateway(scenario)
    await check_complete(scenario, log)


@pytest.mark.more
def test_offsets_do_not_depend_on_when_the_first_gateway_starts():
    async def run(scenario):
        log = await scenario.archive_on(hot_s=3600)
        await log.stream("a").append(bytes(1_100_000), key="large")
        await archive_twice(scenario, log)
        await log.stream("b").retain(compact=True)
        await scenario.run_archive(log)
        await start_gateway(scenario)
        return await partitions(scenario), await partitions(scenario, "b")

    options = {"archivers": 3}
    late, early = (ArchiveScenario(gateways, **options).play(run) for gateways in (0, 1))
    assert late == early
    assert [sum(map(len, each)) for each in late] == [28, 3]


@pytest.mark.more
@pytest.mark.parametrize("seed", range(3))
def test_first_gateway_that_starts_during_cuts_misses_nothing(seed):
    async def run(scenario):
        log = await scenario.archive_on()
        for step in range(20):
            await fill(log, rounds=1)
            await log.archive.request_run(scenario.deadline())
            await asyncio.sleep(0.4)
            if step == 10 + seed:
                starting = asyncio.create_task(start_gateway(scenario))
        await starting
        await check_complete(scenario, log)

    ArchiveScenario(archivers=2, seed=seed, archiver={"file_bytes": 1000}).play(run)


@pytest.mark.more
@pytest.mark.parametrize("cuts_again", [True, False])
@bucket_test()
async def test_counts_survive_the_loss_of_the_manifest(scenario, cuts_again):
    log = await scenario.bucket_on()
    await fill(log, rounds=4)
    await scenario.run_archive(log)
    scenario.bucket.remove(".manifest")
    await scenario.restart_archivers()
    rebuild = ManifestRebuild(log, None, ignore)
    await rebuild.apply(await rebuild.plan())
    if cuts_again:
        await archive_twice(scenario, log)
    await start_gateway(scenario)
    await check_complete(scenario, log)


@pytest.mark.more
@pytest.mark.parametrize("between", ["nothing", "activation", "trim"])
def test_first_gateway_of_a_restored_cluster_serves_all_records(between):
    async def write(source):
        log = await source.log()
        if between != "activation":
            await archive_twice(source, await source.archive_on(hot_s=3600))
        await fill(log, rounds=2)
        point = await source.back_up()
        if between == "trim":
            await log.trim(point.end)
        if between == "activation":
            await source.archive_on(hot_s=3600)
        await fill(log, rounds=2)
        end = await log.tail()
        await fill(log, rounds=1)
        await source.run_archive(log)
        await source.back_up()
        return end

    async def check(restored):
        assert restored.plan.rebuilds_archive
        await start_gateway(restored)
        floor = first_number(restored.first_offset)
        await check_complete(restored, await restored.log(), floor=floor)

    source = Source(archiver={"cut_s": 3600})
    Restored(source, offset=source.play(write)).play(check)


@pytest.mark.more
@archive_test()
async def test_manifest_forgets_the_partitions_of_deleted_streams(scenario, monkeypatch):
    monkeypatch.setattr(native_offsets, "_PARTITIONS_KEPT", 1)
    log = await scenario.archive_on()
    await fill(log, rounds=4)
    await log.stream("a").delete(timeout=100)
    for _ in range(2):
        await log.stream("b").append(b"kept")
        await scenario.run_archive(log)
    manifest = scenario.archivers[0].process._follower.latest.manifest
    assert {stream for stream, _ in manifest.partition_ends} == {0, log.directory.known["b"]}
    await archive_twice(scenario, log := await scenario.log())
    await start_gateway(scenario)
    await check_complete(scenario, log)


@pytest.mark.more
def test_records_archived_before_the_upgrade_are_reported_as_missing(tmp_path, caplog):
    """In the stored cluster, of version 9, one record of "a" was archived without Kafka offsets."""

    async def read_and_continue(scenario):
        log, end = await scenario.log(), 65
        await log.stream("a").append(b"new")
        await scenario.run_archive(log)
        assert [each.data for each in await read(log, "a")] == [b"old", b"new"]
        await start_gateway(scenario)
        assert [each for each in await partitions(scenario) if each] == [{0: (None, b"new")}]
        assert f"may miss records below log offset {end:,}" in caplog.text
        await log.trim(end)
        assert await warning_of(scenario, log) is None

    folder, scenario = unpacked("833f009a_uncounted", tmp_path), ArchiveScenario()
    for host in (*scenario.replicas, *scenario.units, *scenario.archivers):
        host.disk.restore(disk_of(folder / host.name).copy())
    scenario.play(read_and_continue)


@pytest.mark.more
@pytest.mark.rule("archivers-checkpoint")
@archive_test(gateways=1, keys="on")
async def test_deletion_without_a_gateway_finishes_its_transactions(scenario, monkeypatch):
    log = await scenario.archive_on(hot_s=3600)
    done, left = await started(scenario, "done"), await started(scenario, "left", timeout_ms=15_000)
    with monkeypatch.context() as patch:
        patch.setattr(CommitCopier, "copy_all", do_nothing)
        await done.write(0, b"committed")
        await commit_without_copies(done)
        await left.write(0, b"abandoned")
        scenario.gateways[0].kill()
    assert await native(scenario) == []
    await log.stream("scratch").append(b"secret")
    await log.stream("scratch").delete(timeout=25)
    assert await native(scenario) == [b"committed"]
    await start_gateway(scenario)
    assert await consumed(scenario) == {0: b"committed"}
    assert await native(scenario) == [b"committed"]
    assert list(scenario.gateways[0].gateway.broker.state.nodes) == [1]


@pytest.mark.more
@pytest.mark.parametrize("releases", [True, False])
@archive_test(gateways=1)
async def test_transaction_stays_open_until_its_timeout_or_a_release(scenario, releases):
    log = await scenario.archive_on(hot_s=3600)
    producer = await started(scenario, timeout_ms=600_000)
    await producer.write(0, b"slow")
    scenario.gateways[0].kill()
    await asyncio.sleep(30)
    tail = await log.tail()
    await asyncio.sleep(20)
    assert await log.tail() == tail
    if releases:
        await release_trim_limit(log, scenario.deadline())
        await scenario.run_archive(log)
    await start_gateway(scenario)
    if not releases:
        await producer.end(commits=True)
    assert await native(scenario) == ([] if releases else [b"slow"])
    assert await warning_of(scenario, log) is None


@pytest.mark.more
@pytest.mark.parametrize("can_checkpoint", [True, False])
@archive_test(gateways=1)
async def test_release_skips_offsets_only_if_no_checkpoint_is_written(
    scenario, monkeypatch, can_checkpoint
):
    log = await scenario.archive_on()
    await scenario.create("t")
    await produce(scenario, (None, b"before", 0))
    await scenario.run_archive(log)
    scenario.gateways[0].kill()
    if not can_checkpoint:
        monkeypatch.setattr(Checkpointer, "_step", do_nothing)
    await release_trim_limit(log, scenario.deadline())
    await log.stream("t").append(b"released")
    await scenario.run_archive(log)
    await start_gateway(scenario)
    await produce(scenario, (None, b"after", 0))
    await scenario.run_archive(log)
    found = [data for _, data in (await consume(scenario)).values()]
    assert found == [b"before", *[b"released"] * can_checkpoint, b"after"]
    assert (await warning_of(scenario, log) is None) == can_checkpoint


@pytest.mark.more
@archive_test(gateways=1, keys="on")
async def test_trims_and_retention_pass_a_stopped_gateway_before_any_archiving(scenario):
    log = await scenario.log()
    await scenario.create("t", configs={"segment.ms": "5"})
    await produce(scenario, (None, b"trimmed", 0))
    scenario.gateways[0].kill()
    await asyncio.sleep(5)
    await log.trim(await log.tail())
    await log.stream("t").append(b"expired")
    await log.directory.set_retention(10, 0, scenario.deadline())
    await asyncio.sleep(200)
    assert await read(log, "t") == []
    assert not await log.archive.is_on()
    await start_gateway(scenario)
    topic = scenario.gateways[0].gateway.broker.state.topic("t")
    assert (topic.configs, topic.partitions[0].end) == ({"segment.ms": "5"}, 2)


@pytest.mark.more
@archive_test(gateways=1, archivers=3)
async def test_archivers_take_turns_and_keep_the_state_small(scenario, monkeypatch):
    writers, advance_to = set(), HeadlessBroker.advance_to

    def advance_and_record(broker, wanted):
        writers.add(broker.log)
        return advance_to(broker, wanted)

    monkeypatch.setattr(HeadlessBroker, "advance_to", advance_and_record)
    log = await scenario.archive_on()
    scenario.gateways[0].kill()
    for _ in range(3):
        for _ in range(130):
            await log.stream("a").append(b"record", key="k")
        await scenario.run_archive(log)
    assert len(writers) == 3
    store = checkpoints.CheckpointStore(log)
    state = await store.read((await store.refresh()).last_part)
    assert sum(len(each.extents()) for each in state.topic("a").partitions) < 130
    tail = await log.tail()
    await asyncio.sleep(30)
    assert await log.tail() == tail
    await start_gateway(scenario)
    await check_complete(scenario, log)


@pytest.mark.more
@kinesis_test(archivers=1)
async def test_kinesis_gateway_may_start_late_and_stop(scenario):
    log = await scenario.archive_on()
    await log.stream("s").append(b"archived", key="k")
    await scenario.run_archive(log)
    client = await scenario.kinesis()
    await client.put(b"new")
    shards = range(len(await client.shards()))
    assert sorted([d for n in shards for d in await client.data(n)]) == [b"archived", b"new"]
    client.host.kill()
    await log.stream("s").delete(timeout=20)
    assert not await log.directory.has_gateways(scenario.deadline())


@pytest.mark.more
@kinesis_test(archivers=1)
async def test_pulsar_gateway_may_start_late_and_stop(scenario):
    log = await scenario.archive_on()
    for _ in range(3):
        await log.stream("t").append(b"archived")
    await scenario.run_archive(log)
    site = await Site.open(scenario)
    consumer = await (await site.connect()).consume()
    await consumer.expect(Command.MESSAGE, 3)
    site.group.kill()
    await log.stream("scratch").append(b"secret")
    await log.stream("scratch").delete(timeout=20)
    assert not await log.directory.has_gateways(scenario.deadline())


@pytest.mark.rule("skip-lost-numbers")
def test_first_gateway_of_a_restored_cluster_continues_above_the_old_ones():
    async def write(source):
        await (await source.archive_on(hot_s=3600)).stream("t").append(b"old", key="k")
        await source.back_up()

    source = Source()
    source.play(write)

    async def check(restored):
        log, floor = await restored.log(), first_number(restored.first_offset)
        await log.stream("t").append(b"native", key="k")
        await start_gateway(restored)
        await restored.create("later")
        await produce(restored, (None, b"new", 1), topic="later")
        for _ in range(2):
            assert await consume(restored) == {0: (b"k", b"old"), floor: (b"k", b"native")}
            assert await consume(restored, floor, topic="later") == {floor: (None, b"new")}
            await restored.run_archive(log)

    Restored(source, archiver={"cut_s": 3600}).play(check)


@pytest.mark.more
@pytest.mark.rule("skip-lost-numbers")
@pytest.mark.parametrize("removal", ["eviction", "trim"])
def test_first_gateway_continues_above_the_old_ones_after_new_records_left_the_units(removal):
    async def write(source):
        log = await (source.archive_on(hot_s=3600) if removal == "eviction" else source.log())
        await log.stream("t").append(b"old", key="k")
        await source.back_up()

    source = Source()
    source.play(write)

    async def check(restored):
        log, floor = await restored.log(), first_number(restored.first_offset)
        await log.stream("t").append(b"first", key="k")
        await (restored.run_archive(log) if removal == "eviction" else log.trim(await log.tail()))
        await asyncio.sleep(60)
        await log.stream("t").append(b"second", key="k")
        await start_gateway(restored)
        assert not restored.gateways[0].gateway.broker.log.connection.layout.skipped
        await restored.create("later")
        await produce(restored, (None, b"new", 1), topic="later")
        new = [b"first", b"second"] if removal == "eviction" else [b"second"]
        assert await consume(restored, floor) == {n: (b"k", e) for n, e in enumerate(new, floor)}
        assert await consume(restored, floor, topic="later") == {floor: (None, b"new")}

    Restored(source, archiver={"cut_s": 3600}).play(check)


@pytest.mark.more
@pytest.mark.rule("skip-lost-numbers")
@pytest.mark.parametrize("merge_files", [2, 100], ids=["merged", "separate files"])
def test_records_archived_after_a_restore_get_offsets_above_the_old_cluster(merge_files):
    async def write(source):
        await (await source.archive_on(hot_s=3600)).stream("t").append(b"old", key="k")
        await source.back_up()

    source = Source()
    source.play(write)

    async def check(restored):
        log, floor = await restored.log(), first_number(restored.first_offset)
        for name in ("t", "later"):
            await log.stream(name).append(b"new", key="k")
            await restored.run_archive(log)
            await asyncio.sleep(60)
            assert not log.connection.layout.skipped or name == "t"
        await start_gateway(restored)
        await partitions(restored, "t"), await partitions(restored, "later")
        assert await consume(restored) == {0: (b"k", b"old"), floor: (b"k", b"new")}
        assert await consume(restored, topic="later") == {floor: (b"k", b"new")}
        state = restored.gateways[0].gateway.broker.state
        assert [state.topic(name).offsets_from(0, 0) for name in ("t", "later")] == [2, 1]

    Restored(source, archiver={"cut_s": 3600, "merge_files": merge_files}).play(check)
