"""Extended large appends wait until no server or gateway of the previous release can meet them."""

from collections import Counter

import pytest

from corfu.cluster.trim_holds import POINTER_CELL
from corfu.errors import TooLargeError, UnavailableError, UsageError
from corfu.formats.large import BASIC_RECORDS_MAX
from corfu.gateway.kafka.broker.checkpoints import CheckpointPointer
from corfu.gateway.kafka.state import levels
from corfu.messages import ArchiverHeartbeat, ArchiverInfo, FeaturesAre, GetFeatures, NotLeader
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.cli.cluster.sequencer import enable_features
from corfu.tools.cli.common.failure import CommandError
from corfu.types import Address
from tests.atomic_appends import keyed_records, scanned
from tests.sim.archive.cluster import archive_test
from tests.sim.kafka_partitions import broker_of, consume, restart

pytestmark = [pytest.mark.more, pytest.mark.rule("extended-after-upgrade")]

OPTIONS = {"unit_journal_bytes": 8 << 20, "datagram_bytes_max": 60_000}
NOT_UPGRADED = {"sequencer": SequencerSettings(enable_all_features=False), **OPTIONS}
COUNT = BASIC_RECORDS_MAX + 1


async def check_refused(log):
    for records in (keyed_records(log, COUNT, "t"), keyed_records(log, 2000, "st")):
        with pytest.raises(TooLargeError, match=r"`corfu sequencer upgrade`.*`submit`"):
            await log.append_many(records)
    assert await scanned(log, "t") == []


@archive_test(archivers=0, **NOT_UPGRADED)
async def test_only_the_basic_format_is_written_before_the_upgrade(scenario):
    log = await scenario.log()
    await check_refused(log)
    await log.append_many(keyed_records(log, BASIC_RECORDS_MAX, "t"))
    await enable_features(await scenario.log())
    await log.append_many(keyed_records(log, COUNT, "t"))
    assert len(await scanned(log, "t")) == BASIC_RECORDS_MAX + COUNT


@archive_test(gateways=1, archivers=0, **NOT_UPGRADED)
async def test_upgrade_raises_the_level_of_running_gateways(scenario):
    log = await scenario.log()
    await scenario.create("t")
    await log.directory.enable_features(scenario.deadline())
    assert broker_of(scenario).state.level == levels.COMPATIBLE_LEVEL
    await check_refused(log)
    await enable_features(log)
    await log.append_many(keyed_records(log, COUNT, "t"))
    await broker_of(scenario).catch_up()
    assert len(await consume((await scenario.leader("t")).connect())) == COUNT


@pytest.mark.rule("one-clock-measures")
@archive_test(gateways=1, archivers=0, **NOT_UPGRADED)
async def test_command_of_the_upgrade_has_the_sequencer_time(scenario):
    log = await scenario.log()
    await scenario.create("t")
    start, began = await log.tail(), scenario.loop.now
    await enable_features(log)
    times = [each.time async for each in log.scan(start, raw=True)]
    assert times
    assert all(began - 1 < each < scenario.loop.now + 1 for each in times)


@archive_test(gateways=1, archivers=0, **NOT_UPGRADED)
async def test_upgrade_is_refused_while_an_old_gateway_runs(scenario, monkeypatch):
    log = await scenario.log()
    monkeypatch.setattr(levels, "LATEST_LEVEL", levels.COMPATIBLE_LEVEL)
    await restart(scenario)
    with pytest.raises(CommandError, match="first upgrade the Kafka gateway"):
        await enable_features(log)
    assert not await log.directory.is_upgraded(scenario.deadline())


@archive_test(archivers=0, **OPTIONS)
async def test_old_gateway_cannot_become_the_first(scenario):
    directory = (await scenario.log()).directory
    await directory.open_gateways(scenario.deadline())
    pointer = CheckpointPointer(era=1, level=levels.COMPATIBLE_LEVEL)
    with pytest.raises(UsageError, match="needs gateway level 4: upgrade"):
        await directory.raise_cell(pointer.to_cell(1), scenario.deadline())
    assert POINTER_CELL not in await directory.cells(scenario.deadline())


@archive_test(archivers=0, **NOT_UPGRADED)
async def test_old_archiver_delays_the_upgrade_and_is_refused_afterwards(scenario):
    log = await scenario.log()
    info = ArchiverInfo(bytes(16), Address("10.9.9.9", 1), "0.6.0", 0, 0, 0, 0, "")

    async def heartbeat():
        message = ArchiverHeartbeat(log.endpoint.new_request(), info, False)
        await log.archive.expect_report(message, scenario.deadline(), "heartbeat")

    await heartbeat()
    with pytest.raises(UnavailableError, match=r"first upgrade the archiver at 10\.9\.9\.9:1"):
        await log.directory.enable_features(scenario.deadline(1))
    await log.directory.enable_features(scenario.deadline())
    with pytest.raises(UsageError, match="upgrade corfu-log on this archiver"):
        await heartbeat()


@archive_test(archivers=0, replicas=3, **OPTIONS)
async def test_only_the_leader_reports_the_cluster_version(scenario):
    endpoint = (log := await scenario.log()).endpoint
    replicas = log.internals.backend.cluster.layout.replicas
    replies = [
        await endpoint.ask(e.address, GetFeatures(endpoint.new_request()), 1) for e in replicas
    ]
    assert Counter(map(type, replies)) == {FeaturesAre: 1, NotLeader: 2}
