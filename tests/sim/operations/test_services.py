"""The cluster expects its gateways, archivers, mirrors and backups until they are removed."""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest
from msgspec.structs import replace

import corfu
from corfu.admin.admin_client import AdminClient
from corfu.admin.placement import retire_archivers
from corfu.admin.services import add_service, contact_services, read_services, remove_service
from corfu.admin.status import collect_status
from corfu.client.directory.keys import KeyAdmin
from corfu.client.services import reporting
from corfu.errors import UsageError
from corfu.health.services import expected_service_problems, service_problems
from corfu.keys import Role
from corfu.messages import (
    SERVICES_MAX,
    KinesisCounters,
    KinesisGatewaysAre,
    KinesisGatewayStatus,
    ReportKinesisGateway,
    ServiceHeartbeat,
    ServiceKind,
    ServiceReport,
    ServiceUpdated,
    UnfinishedTask,
)
from corfu.sequencer.first_services import write_first_services
from corfu.sequencer.handlers.requests import RejectedError
from corfu.sequencer.handlers.services import ServiceHandler
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.services import ServiceId
from corfu.tools.backup import schedule
from corfu.tools.backup.catalog import read_catalog, verify
from corfu.tools.cli.cluster.service import check_removable
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.lab.sim.gateway.kafka_hosts import GatewayHost
from corfu.tools.lab.sim.machine.object_store import SimObjectStore
from corfu.tools.mirror.copier import Mirror
from corfu.tools.mirror.promotion import Promotion
from corfu.tools.mirror.state import GapError, MirrorSpec, MirrorStoppedError
from corfu.tools.mirror.status import MirrorMonitor
from corfu.types import Address
from tests.sim.archive.cluster import ArchiveScenario, archive_test
from tests.sim.archive.placement import placed_archive, placed_test
from tests.sim.backup import Source, ignore
from tests.sim.cluster import cluster_test, keyed_test
from tests.sim.gateways import Scenario, scenario_test
from tests.sim.mirrors import catch_up, differences, opened, running, two_clusters

pytestmark = pytest.mark.rule("expected-until-removed")

SPEC = MirrorSpec(("a",), (), "")


async def services(world):
    async with await world.log() as log:
        return await read_services(log)


async def names(world):
    return [each.report.name for each in await services(world)]


async def problems(world, blocked=()):
    async def connect(address):
        return "no reply" if address in blocked else ""

    found = await services(world)
    return list(map(str, service_problems(found, await contact_services(found, connect))))


async def status_of(world, before=None):
    client = AdminClient((await world.log()).endpoint)
    cluster = ",".join(map(str, world.sequencers))
    return await collect_status(client, cluster, 1, world.loop.time, before)


async def elect_another_leader(world):
    (leader,) = (host for host in world.replicas if host.process.core.leads)
    leader.kill()
    await asyncio.sleep(3)
    leader.start()


async def send(log, report, **fields):
    heartbeat = ServiceHeartbeat(log.endpoint.new_request(), report, **fields)
    await log.directory.expect(ServiceUpdated, heartbeat, log.internals.deadline(None), "report")


@scenario_test(gateways=2, replicas=3)
async def test_gateway_is_expected_through_elections_and_stops_until_it_is_removed(scenario):
    gateway, log = scenario.gateways[0], await scenario.log()
    remove = partial(remove_service, log, ServiceKind.KAFKA, "gateway1:9092")
    await asyncio.sleep(5)
    with pytest.raises(UsageError, match="stop it first"):
        await remove()
    gateway.kill()
    await elect_another_leader(scenario)
    await asyncio.sleep(12)
    (problem,) = await problems(scenario)
    assert problem.startswith("Kafka gateway gateway1:9092 has sent the leader no heartbeat")
    assert problem.endswith("corfu service remove kafka gateway1:9092")
    gateway.start()
    await asyncio.sleep(10)
    assert await problems(scenario) == []
    gateway.stop()
    await asyncio.sleep(5)
    (problem,) = await problems(scenario)
    assert "was stopped" in problem
    await remove()
    await elect_another_leader(scenario)
    await asyncio.sleep(20)
    assert (await names(scenario), await problems(scenario)) == (["gateway2:9092"], [])


@scenario_test(gateways=3)
async def test_gateway_at_a_new_address_replaces_exactly_one_that_has_ended(scenario):
    await asyncio.sleep(5)
    for gateway in scenario.gateways[:2]:
        gateway.kill()
    GatewayHost(scenario, "new1").start()
    await asyncio.sleep(15)
    assert len(await problems(scenario)) == 1
    for name in ("new2", "new3"):
        GatewayHost(scenario, name).start()
    await asyncio.sleep(15)
    assert await names(scenario) == ["gateway3:9092", "new1:9092", "new2:9092", "new3:9092"]
    assert await problems(scenario) == []


@scenario_test(gateways=2)
async def test_gateway_is_reported_if_its_port_is_blocked_or_it_gets_no_replies(scenario):
    await asyncio.sleep(5)
    (problem,) = await problems(scenario, blocked=[Address("gateway2", 9092)])
    assert "takes no connection from this machine at gateway2:9092" in problem
    scenario.network.block(scenario.sequencers, [scenario.gateways[0].address])
    await asyncio.sleep(45)
    (problem,) = await problems(scenario)
    assert problem.startswith("Kafka gateway gateway1:9092 has")
    scenario.network.heal()
    await asyncio.sleep(15)
    assert await problems(scenario) == []


@scenario_test(gateways=1)
async def test_gateway_that_is_frozen_for_a_while_leaves_no_problem(scenario):
    for _ in range(3):
        scenario.gateways[0].pause()
        await asyncio.sleep(40)
        assert len(await problems(scenario)) == 1
        scenario.gateways[0].resume()
        await asyncio.sleep(6)
        assert await problems(scenario) == []


def test_killed_gateway_is_reported_before_the_upgrade_without_a_row():
    async def check(scenario):
        await asyncio.sleep(5)
        scenario.gateways[0].kill()
        scenario.gateways[1].stop()
        await asyncio.sleep(15)
        assert await names(scenario) == ["gateway1:9092"]
        assert len(await problems(scenario)) == 1
        await remove_service(await scenario.log(), ServiceKind.KAFKA, "gateway1:9092")
        assert await names(scenario) == []

    Scenario(2, sequencer=SequencerSettings(enable_all_features=False)).play(check)


@cluster_test()
async def test_final_error_outlasts_the_leader_but_a_failed_first_start_leaves_nothing(world):
    async def fail(report):
        async with reporting(await world.log(), lambda: report):
            await asyncio.sleep(3)
            raise OSError("no\nspace")

    for name, is_expected in (("old", True), ("new", False)):
        with pytest.raises(OSError, match="space"):
            await fail(ServiceReport(ServiceKind.BACKUP, name, is_expected=is_expected))
    await asyncio.sleep(1)
    assert await names(world) == ["old"]
    await elect_another_leader(world)
    (problem,) = await problems(world)
    assert problem.startswith("backup old has exited with an error: no space")


@cluster_test()
async def test_stop_removes_a_gateway_without_an_address_unless_it_is_the_last(world):
    report = ServiceReport(
        ServiceKind.KINESIS, "0.0.0.0:4567", addresses=(Address("0.0.0.0", 4567),)
    )
    old, new = await world.log(), await world.log()
    for log in (old, new, old, new, old, new):
        await send(log, report)
        await asyncio.sleep(1)
    assert [each.report.addresses for each in await services(world)] == [(), ()]
    await send(old, report, is_stopping=True)
    assert (len(await names(world)), await problems(world)) == (1, [])
    await send(new, report, is_stopping=True)
    assert len(await problems(world)) == 1


@cluster_test(replicas=1)
async def test_gateways_behind_one_address_are_separate_services(world):
    def report(advertised):
        status = KinesisGatewayStatus(f"http://{advertised}", "", 0, KinesisCounters())
        return ServiceReport(ServiceKind.KINESIS, f"{advertised}@0.0.0.0:1", kinesis=status)

    killed, running, single = [await world.log() for _ in range(3)]
    for _ in range(3):
        for log, advertised in ((killed, "shared:1"), (running, "shared:1"), (single, "own:1")):
            await send(log, report(advertised))
            await asyncio.sleep(0.5)
    assert len({each.url for each in (await status_of(world)).kinesis}) == 3
    await send(single, report("own:1"), is_stopping=True)
    for _ in range(6):
        await send(running, report("shared:1"))
        await asyncio.sleep(2)
    stopped, silent = await problems(world)
    assert f"own:1@{single.endpoint.address.host}:1 was stopped" in stopped
    assert f"shared:1@{killed.endpoint.address.host}:1 has sent" in silent


@placed_test(archivers=2, replicas=3)
async def test_new_leader_takes_no_service_for_running_or_down_before_it_knows(scenario):
    log, _ = await placed_archive(scenario, 1)
    await asyncio.sleep(10)
    await send(log, ServiceReport(ServiceKind.KINESIS, "dead"))
    await asyncio.sleep(11)
    status = await status_of(scenario)
    (leader,) = (host for host in scenario.replicas if host.process.core.leads)
    archivers = [host.address for host in scenario.archivers]
    scenario.network.block(archivers, scenario.sequencers)
    leader.kill()
    leader.start()
    subjects = set()
    async with asyncio.timeout(10):
        while len(subjects) < 3:
            status = await status_of(scenario, status)
            subjects = {e.subject for e in status.problems if e.code.label == "status_incomplete"}
            await asyncio.sleep(0.1)
    assert {"gateway dead", *(f"archiver {each}" for each in archivers)} == subjects
    assert "archiver_down" not in {each.code.label for each in status.problems}
    scenario.network.heal()
    assert [each.subject for each in (await status_of(scenario)).problems] == ["gateway dead"]
    await remove_service(log, ServiceKind.KINESIS, "dead")
    await elect_another_leader(scenario)
    assert not list(expected_service_problems(await status_of(scenario)))


@cluster_test(replicas=1)
async def test_list_has_pages_and_limits(world):
    log, task = await world.log(), UnfinishedTask("t", 0, "x" * 200)
    report = ServiceReport(ServiceKind.BACKUP, "", task=task)
    for name in ("", "a\nb", "x" * 301):
        with pytest.raises(UsageError, match="at most 300 bytes"):
            await send(log, replace(report, name=name))
    for number in range(SERVICES_MAX):
        await send(log, replace(report, name=f"{number:03}"))
    assert await names(world) == [f"{number:03}" for number in range(SERVICES_MAX)]
    with pytest.raises(UsageError, match="512 services"):
        await send(log, replace(report, name="more"))


@placed_test(archivers=3)
async def test_archiver_is_expected_until_it_is_retired(scenario):
    (log, _), (first, second, third) = await placed_archive(scenario, 1), scenario.archivers
    await asyncio.sleep(10)
    first.process._on_fatal = lambda _: None
    first.process._fail(OSError("its folder is gone"))
    await asyncio.sleep(1)
    (problem,) = await problems(scenario)
    assert problem.startswith(f"archiver {first.address} has exited with an error: its folder is")
    (problem,) = expected_service_problems(await status_of(scenario))
    assert problem.remedy.endswith(f"corfu archive retire {first.address}")
    with pytest.raises(CommandError, match="corfu archive retire"):
        await check_removable(log, ServiceKind.ARCHIVER, str(first.address))
    # It may have the only copy of a file.
    first.kill()
    first.start()
    await asyncio.sleep(5)
    await retire_archivers(log, [first.address, second.address], 10, force=True)
    await asyncio.sleep(10)
    first.kill()
    second.kill()
    await asyncio.sleep(20)
    assert (await names(scenario), await problems(scenario)) == ([str(third.address)], [])


def test_archiver_reports_a_request_to_its_bucket_that_hangs():
    async def check(scenario):
        log = await scenario.archive_on(store="s3://b")
        await asyncio.sleep(200)
        assert await problems(scenario) == []
        put, is_repaired = store.put, asyncio.Event()

        async def hanging_put(*arguments, **options):
            await is_repaired.wait()
            await put(*arguments, **options)

        store.put = hanging_put
        await log.append(b"x")
        await asyncio.sleep(65)
        for _ in range(10):
            (problem,) = await problems(scenario)
            assert problem.startswith(f"archiver {host.address} has been trying to write ")
            await asyncio.sleep(0.7)
        is_repaired.set()
        await asyncio.sleep(6)
        assert await problems(scenario) == []

    stores = {"s3://b": None}
    scenario = ArchiveScenario(stores=stores)
    store = stores["s3://b"] = SimObjectStore(scenario)
    (host,) = scenario.archivers
    scenario.play(check)


@archive_test()
async def test_archiver_reports_a_deadlock_of_one_task_while_the_others_work(scenario):
    log, (host,) = await scenario.archive_on(), scenario.archivers
    await asyncio.sleep(5)
    host.process.archive.handover.step = asyncio.Event().wait
    for _ in range(60):
        await log.append(b"x")
        await asyncio.sleep(1)
    (problem,) = await problems(scenario)
    assert "has been trying to finish a step of its files task" in problem


def test_services_of_the_bootstrap_are_expected_before_they_start():
    async def check(scenario):
        await asyncio.sleep(8)
        assert await names(scenario) == ["absent:9092", "gateway1:9092", "backup-1"]
        assert ["has never started" in each for each in await problems(scenario)] == [True] * 2
        await remove_service(log := await scenario.log(), ServiceKind.KAFKA, "absent:9092")
        await send(log, ServiceReport(ServiceKind.BACKUP, "s3://b", is_expected=False))
        await asyncio.sleep(1)
        await elect_another_leader(scenario)
        await add_service(log, ServiceKind.KAFKA, "gateway1:9092")
        await add_service(log, ServiceKind.MIRROR, "east")
        await send(log, ServiceReport(ServiceKind.MIRROR, "west"))
        await asyncio.sleep(1)
        assert await names(scenario) == ["gateway1:9092", "east", "west", "s3://b"]
        problem, awaited = await problems(scenario)
        assert awaited == "backup s3://b has not yet reported to the new leader"
        assert problem.startswith("mirror east has never started")
        assert problem.endswith("corfu service remove mirror east")
        await check_removable(log, ServiceKind.MIRROR, "east")

    scenario = Scenario(1, replicas=3)
    first = [ServiceId(ServiceKind.KAFKA, each) for each in ("absent:9092", "gateway1:9092")]
    for host in scenario.replicas:
        write_first_services(host.disk, [*first, ServiceId(ServiceKind.BACKUP, "backup-1")])
    scenario.play(check)


async def log_with(world, label, role=Role.WRITER):
    key = await world.create(label, role)
    world.client_key = lambda _: key
    return await world.log()


@pytest.mark.rule("reports-need-rights")
@keyed_test(replicas=3)
async def test_writer_key_cannot_hide_the_failure_of_a_service_of_another_key(world):
    admin, owner, other = await world.log(), await log_with(world, "a"), await log_with(world, "b")
    mirror, gateway = (
        ServiceReport(ServiceKind.MIRROR, "m"),
        ServiceReport(ServiceKind.KINESIS, "g"),
    )
    await add_service(admin, ServiceKind.MIRROR, "m")
    await add_service(admin, ServiceKind.KAFKA, "deployed")
    await send(owner, mirror)
    await send(admin, gateway)
    await asyncio.sleep(1)
    await elect_another_leader(world)
    await asyncio.sleep(12)
    for report in (mirror, gateway, ServiceReport(ServiceKind.KAFKA, "deployed")):
        with pytest.raises(UsageError, match="belongs to another key"):
            await send(other, report)
    status = KinesisGatewayStatus("g", "0.6.0", 0, KinesisCounters())
    old = ReportKinesisGateway(other.endpoint.new_request(), status, False)
    with pytest.raises(UsageError, match="belongs to another key"):
        await other.directory.expect(KinesisGatewaysAre, old, world.within(), "report")
    for kind in (ServiceKind.KAFKA, ServiceKind.KINESIS):
        await send(other, ServiceReport(kind, "successor"))
    await send(owner, mirror)
    await asyncio.sleep(1)
    assert [each.split()[2] for each in await problems(world)] == ["deployed", "g"]
    await send(admin, mirror)
    with pytest.raises(UsageError, match="belongs to another key"):
        await send(owner, mirror)


@pytest.mark.rule("reports-need-rights")
@keyed_test(replicas=1)
async def test_writer_key_cannot_fill_the_table(world):
    log, other = await log_with(world, "a"), await log_with(world, "b")
    for number in range(32):
        await send(log, ServiceReport(ServiceKind.MIRROR, str(number), is_expected=number < 16))
    with pytest.raises(UsageError, match="at most 32 services"):
        await send(log, ServiceReport(ServiceKind.KAFKA, "more"))
    await send(log, ServiceReport(ServiceKind.MIRROR, "0"))
    await send(other, ServiceReport(ServiceKind.KAFKA, "more"))
    assert len(await names(world)) == 33


@pytest.mark.rule("reports-need-rights")
@keyed_test(replicas=1)
async def test_key_reports_only_what_it_may_run(world):
    admin, reader = await world.log(), await log_with(world, "viewer", Role.READER)
    writer, marked = [await log_with(world, each) for each in ("shop", "gateway")]
    tenants = KeyAdmin(world.tool(world.first.first_admin())).tenants
    await tenants.mark_gateway("gateway", world.within())
    addresses = tuple(Address("a", port) for port in range(1, 100))
    report = ServiceReport(ServiceKind.KAFKA, "a", addresses=addresses)
    for kind in (ServiceKind.ARCHIVER, ServiceKind.BACKUP):
        with pytest.raises(UsageError, match="cannot report"):
            await send(writer, replace(report, kind=kind))
    for change in (add_service, remove_service):
        with pytest.raises(UsageError, match="admin"):
            await change(marked, ServiceKind.KAFKA, "a")
    with pytest.raises(UsageError, match="writer"):
        await send(reader, report)
    await send(writer, report)
    await send(marked, replace(report, name="b"))
    await send(admin, replace(report, kind=ServiceKind.BACKUP))
    assert [len(each.report.addresses) for each in await read_services(admin)] == [0, 16, 0]


def test_backup_that_a_timer_starts_is_reported_once_it_has_stopped(monkeypatch):
    monkeypatch.setattr(schedule, "_INTERVAL_S_MIN", 20)

    async def run_after(source, pause_s):
        await asyncio.sleep(pause_s)
        await (writer := await source.writer(series_s=40)).add_point()
        await writer.report_run("s3://b")
        await writer._log.close()

    async def late(source):
        return list(map(str, expected_service_problems(await status_of(source))))

    async def check(source):
        for pause_s in (0, 3, 3, 30):
            await run_after(source, pause_s)
        assert await names(source) == []
        await run_after(source, 30)
        await run_after(source, 5)
        await asyncio.sleep(90)
        assert (await names(source), await late(source)) == (["s3://b"], [])
        await elect_another_leader(source)
        await asyncio.sleep(25)
        (problem,) = await late(source)
        assert problem.startswith("backup s3://b runs every 3")
        await run_after(source, 0)
        assert (await late(source), source.warnings) == ([], [])

    Source(archivers=0, replicas=3).play(check)


def test_backup_is_expected_only_if_it_follows_and_reports_its_obstacle():
    async def check(source):
        await source.back_up()
        assert await names(source) == []
        following = asyncio.create_task((await source.writer()).follow("s3://b", ignore))
        await asyncio.sleep(100)
        assert await problems(source) == []
        source.store.outages = True
        await asyncio.sleep(70)
        (problem,) = await problems(source)
        assert problem.startswith("backup s3://b has been trying to add a restore point for")
        source.store.outages = False
        await asyncio.sleep(15)
        assert await problems(source) == []
        following.cancel()
        await asyncio.sleep(12)
        (problem,) = await problems(source)
        assert problem.endswith("corfu service remove backup s3://b")

    Source(archivers=0).play(check)


def test_backup_that_follows_copies_a_deleted_file_again():
    async def check(source):
        log = await source.log()
        await log.append(b"x")
        writer = await source.writer(rechecks=True)
        following = asyncio.create_task(writer.follow("folder", ignore))
        await asyncio.sleep(45)
        name = min(each for each in source.store.objects if each.endswith(".entries"))
        del source.store.objects[name]
        await asyncio.sleep(90)
        following.cancel()
        (warning,) = source.warnings
        assert "lacks 1 file" in warning
        assert await verify(source.store, await read_catalog(source.store), ignore) == []

    Source(archivers=0).play(check)


@two_clusters
async def test_mirror_reports_its_source_and_is_expected_until_its_promotion(east, west):
    await (await east.log()).stream("a").append(b"copied")
    async with running(east, west, SPEC):
        await asyncio.sleep(70)
        assert await problems(west) == []
        east.network.isolate(east.sequencers[0])
        await asyncio.sleep(40)
        (problem,) = await problems(west)
        assert problem.startswith("mirror east has been trying to copy records")
        east.network.heal()
        await asyncio.sleep(15)
        assert await problems(west) == []
    await asyncio.sleep(100)
    (problem,) = await problems(west)
    assert "was stopped" in problem
    assert problem.endswith("corfu mirror promote east")
    with pytest.raises(CommandError, match="corfu mirror promote east"):
        await check_removable(await west.log(), ServiceKind.MIRROR, "east")
    await Promotion(log := await west.log(), "east").run()
    assert await names(west) == []
    (status,) = await MirrorMonitor(log).poll()
    assert 100 <= status.as_json()["last_lag_s"] <= 131
    assert "after it last caught up" in status.progress


@two_clusters
async def test_mirror_whose_heartbeats_are_refused_can_be_removed(east, west):
    await (await east.log()).stream("a").append(b"copied")
    async with running(east, west, SPEC):
        await asyncio.sleep(5)
    await asyncio.sleep(1)
    log = await west.log()
    with pytest.raises(CommandError, match="corfu mirror promote east"):
        await check_removable(log, ServiceKind.MIRROR, "east")
    with patch.object(ServiceHandler, "_authorized", side_effect=RejectedError("another key")):
        mirroring = asyncio.create_task((await opened(east, west, SPEC)).run())
        await asyncio.sleep(60)
        await check_removable(log, ServiceKind.MIRROR, "east")
        await remove_service(log, ServiceKind.MIRROR, "east")
    await asyncio.sleep(5)
    assert (await names(west), await problems(west)) == (["east"], [])
    mirroring.cancel()


@two_clusters
async def test_promoted_mirror_that_still_runs_is_not_expected_again(east, west):
    await (await east.log()).stream("a").append(b"copied")
    mirroring = asyncio.create_task((await opened(east, west, SPEC)).run())
    await asyncio.sleep(5)
    await Promotion(await west.log(), "east").run()
    with pytest.raises(MirrorStoppedError, match="was promoted"):
        await mirroring
    assert await names(west) == []


async def stop_at_gap(east, west):
    log = await east.log()
    await log.stream("a").append(b"copied")
    await catch_up(east, west, SPEC)
    await log.stream("a").append(b"missed")
    await log.trim(corfu.LATEST, force=True)
    with pytest.raises(MirrorStoppedError, match="--skip-lost"):
        await (await opened(east, west, SPEC)).run()


@pytest.mark.rule("gaps-stop")
@two_clusters
async def test_promotion_after_a_gap_needs_consent(east, west):
    await stop_at_gap(east, west)
    (problem,) = await problems(west)
    assert "mirror east has exited with an error" in problem
    with pytest.raises(GapError, match="--accept-gap"):
        await Promotion(log := await west.log(), "east").run()
    assert (await MirrorMonitor(log).poll())[0].phase == "following"
    await Promotion(log, "east", accepts_gap=True).run()
    await Promotion(log, "east").run()
    assert any("stopped at a gap" in each for each in await differences(west))


@pytest.mark.rule("gaps-stop")
@two_clusters
async def test_skipped_gap_needs_no_further_consent(east, west):
    await stop_at_gap(east, west)
    async with running(east, west, SPEC, skips=True):
        await asyncio.sleep(3)
        assert await problems(west) == []
    await Promotion(await west.log(), "east").run()


@two_clusters
async def test_new_mirror_waits_for_its_streams_and_stores_nothing_meanwhile(east, west):
    async def waiting(name, stream):
        mirror = Mirror(name, await east.log(), await west.log(), warn=warnings.append)
        return asyncio.create_task(mirror.wait_for_streams(MirrorSpec((stream,), (), "")))

    warnings = []
    mistyped, early = await waiting("mistyped", "b"), await waiting("early", "a")
    await asyncio.sleep(35)
    assert len(warnings) == 2
    assert ["to find its streams" in each for each in await problems(west)] == [True, True]
    mistyped.cancel()
    await (await east.log()).stream("a").append(b"first")
    await early
    await asyncio.sleep(11)
    assert await names(west) == []
    assert await MirrorMonitor(await west.log()).poll() == []


@cluster_test()
async def test_leader_that_ignores_heartbeats_stays_the_leader_of_their_client(world):
    log = await world.log()
    for host in world.replicas:
        host.process.core._handlers[ServiceHeartbeat] = lambda *_: None
    async with reporting(log, lambda: ServiceReport(ServiceKind.BACKUP, "b")):
        for _ in range(100):
            await asyncio.sleep(0.4)
            assert log.internals.backend.cluster.leader == world.leader.address
        assert log.tasks.oldest is None
