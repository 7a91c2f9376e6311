"""The idle archive of a new cluster: what activates it, and what leaves it idle."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.admin.stream_policies import set_gateway_policy
from corfu.client.directory.keys import KeyAdmin
from corfu.cluster.trim_holds import TOPICS_CELL
from corfu.errors import AccessError, UnknownStreamError, UsageError
from corfu.keys import Role, parse_key
from corfu.messages import DEFAULT_ARCHIVE, Cell, PolicyOwner, StreamPolicy
from corfu.refusals import RetentionSetError
from corfu.sequencer.leader.archive_activation import SETUP_S
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.backup.restore import Restorer
from corfu.tools.lab.sim.machine.object_store import STORE_URL, SimObjectStore
from corfu.types import Address
from tests.sim.archive.cluster import ArchiveScenario, archive_test, read
from tests.sim.backup import Restored, Source, ignore
from tests.sim.interfaces import PROTOCOLS, site_test

pytestmark = pytest.mark.rule("idle-until-needed")

IDLE = {"idle_archive": True, "sequencer": SequencerSettings(sample_s=0.5)}
DUE_S = SETUP_S + 8
idle_site = site_test(has_archive=False, **IDLE)


async def started(scenario):
    log = await scenario.log()
    await log.stream("s").append(b"old", key="k")
    await asyncio.sleep(2)
    assert await log.archive.is_idle()
    return log


async def choose(scenario, log, **settings):
    await log.archive.configure(replace(DEFAULT_ARCHIVE, **settings), scenario.deadline())


async def retention_beside_table(log):
    await log.table("t").put("k", "v")
    await log.directory.set_retention(1, 0, log.internals.deadline(None))


async def table_under_retention(log):
    await log.directory.set_retention(1, 0, log.internals.deadline(None))
    await log.table("t").put("k", "v")


NEEDS = {
    "policy": lambda log: log.stream("s").retain(time=1),
    "deletion": lambda log: log.stream("s").delete(),
    "retention": retention_beside_table,
    "table": table_under_retention,
}


@pytest.mark.more
@archive_test(**IDLE)
async def test_plain_log_with_retention_is_trimmed_and_never_archived(scenario):
    log, files = await started(scenario), scenario.archivers[0].disk.names()
    await choose(scenario, log, hot_s=0)
    await asyncio.sleep(DUE_S)
    await log.directory.set_retention(1, 0, scenario.deadline())
    await asyncio.sleep(3)
    assert not await read(await scenario.log(), "s")
    assert await log.archive.is_idle()
    assert not [
        name
        for name in scenario.archivers[0].disk.names()
        if name not in files and "replicas" not in name
    ]


@pytest.mark.more
@pytest.mark.parametrize("need", NEEDS)
@archive_test(**IDLE)
async def test_request_is_refused_without_an_archiver_and_succeeds_with_one(scenario, need):
    scenario.archivers[0].kill()
    log = await started(scenario)
    await asyncio.sleep(5)
    kind = RetentionSetError if need == "table" else UsageError
    with pytest.raises(kind, match=r"`corfu archive start --data \S+ --cluster \S+:\d+`"):
        await NEEDS[need](log)
    scenario.archivers[0].start()
    await asyncio.sleep(2)
    await NEEDS[need](log)
    assert await log.archive.is_on()
    await asyncio.sleep(3)
    await scenario.run_archive(log)
    reader = await scenario.log()
    assert not await read(reader, "s")
    if need in ("retention", "table"):
        assert await reader.table("t").get("k") == b"v"


@archive_test(idle_archive=True, sequencer=SequencerSettings(enable_all_features=False))
async def test_new_cluster_without_all_features_keeps_its_archive_off(scenario):
    log = await scenario.log()
    await log.stream("s").create()
    await log.directory.enable_features(scenario.deadline())
    with pytest.raises(UsageError, match="see `corfu archive on`"):
        await log.stream("s").delete()


@pytest.mark.more
@idle_site
async def test_refused_requests_leave_the_archive_idle(site):
    scenario = site.scenario
    log = await started(scenario)
    with pytest.raises(UnknownStreamError):
        await log.stream("missing").retain(time=1)
    keys = KeyAdmin(log.internals.backend.cluster)
    key = parse_key((await keys.create(Role.WRITER, "app", scenario.deadline())).key)
    writer = await scenario.gateway_log(key).open()
    with pytest.raises(AccessError):
        await writer.stream("s").retain(time=1)
    with pytest.raises(UsageError, match="corfu key gateway add"):
        await writer.archive.activate(scenario.deadline(), as_admin=False)
    assert await log.archive.is_idle()


@pytest.mark.more
@pytest.mark.parametrize("hot", [{"hot_s": 30}, {"hot_bytes": 20_000}])
@archive_test(**IDLE)
async def test_table_activates_the_archive_once_the_log_exceeds_the_hot_limits(scenario, hot):
    log = await started(scenario)
    await choose(scenario, log, **hot)
    await log.table("t").put("k", "v")
    await asyncio.sleep(DUE_S)
    assert await log.archive.is_idle()
    for _ in range(30):
        await log.table("t").put("k", bytes(range(250)) * 8)
    await asyncio.sleep(15)
    assert await log.archive.is_on()


def move_to_host_of_unit(scenario):
    archiver = scenario.archivers[0]
    archiver.kill()
    archiver.address = Address(scenario.units[0].address.host, archiver.address.port)
    archiver.start()


@pytest.mark.parametrize("shares_host", [False, True])
@archive_test(**IDLE)
async def test_log_that_does_not_fit_on_a_disk_of_its_own_is_not_archived(scenario, shares_host):
    if shares_host:
        scenario.units[0].disk.capacity_bytes = 400 << 20
        move_to_host_of_unit(scenario)
    log = await started(scenario)
    await log.append(bytes(range(250)) * 40)
    scenario.archivers[0].disk.free_bytes = lambda: 1000
    await asyncio.sleep(5)
    with pytest.raises(UsageError, match="the log is larger"):
        await log.stream("s").retain(time=1)
    assert await log.archive.is_idle()


@pytest.mark.more
@archive_test(replicas=3, **IDLE)
async def test_deletion_right_after_a_failover_waits_for_the_archivers(scenario):
    log = await started(scenario)
    scenario.leaders()[0].kill()
    await log.stream("s").delete(timeout=30)


@pytest.mark.more
def test_store_that_is_chosen_while_idle_is_checked_and_used():
    async def body(scenario):
        stores[STORE_URL] = SimObjectStore(scenario)
        log = await started(scenario)
        await choose(scenario, log, store="s3://misspelled")
        with pytest.raises(UsageError, match="cannot use s3://misspelled"):
            await log.stream("s").delete()
        await choose(scenario, log, store=STORE_URL)
        await log.stream("s").delete()
        assert (await log.archive.status(scenario.deadline())).config.store == STORE_URL

    stores = {STORE_URL: None}
    ArchiveScenario(stores=stores, keys="on", **IDLE).play(body)


@pytest.mark.more
@pytest.mark.parametrize("is_idle", [False, True])
def test_restored_cluster_keeps_the_mode_of_its_backup(is_idle):
    async def write(source):
        log = await source.log()
        await log.stream("s").append(b"x")
        await source.back_up()

    async def check(restored):
        log = await restored.log()
        await log.append(b"y")
        assert await log.archive.is_idle() == is_idle

    source = Source(archivers=0, **(IDLE if is_idle else {}))
    source.play(write)
    Restored(source, archivers=0, **IDLE).play(check)


# Gateways.


async def create_with_record(site, protocol, name):
    assert await site.admin[protocol].create(name)
    await site.log.stream(name).append(b"x", key="k")


@pytest.mark.more
@idle_site
async def test_retentions_of_gateways_survive_the_activation(site):
    for protocol in PROTOCOLS:
        await create_with_record(site, protocol, protocol)
    await create_with_record(site, "Kinesis", "default")
    assert await site.admin["Kafka"].retain("Kafka", 48)
    assert await site.admin["Kinesis"].retain("Kinesis", 48)
    await asyncio.sleep(DUE_S)
    assert await site.log.archive.is_idle()
    assert await site.admin["Pulsar"].retain("Pulsar", 48)
    assert await site.log.archive.is_on()
    await asyncio.sleep(3)
    for name, hours in (dict.fromkeys(PROTOCOLS, 48) | {"default": 24}).items():
        assert set((await site.ask_all("retention", name)).values()) == {hours}


@pytest.mark.more
@pytest.mark.parametrize("protocol", PROTOCOLS)
@idle_site
async def test_deletion_by_a_gateway_deletes_only_the_earlier_records(site, protocol):
    await create_with_record(site, protocol, "s")
    assert await site.admin[protocol].delete("s")
    assert await site.admin[protocol].create("s")
    await site.log.stream("s").append(b"new")
    await asyncio.sleep(DUE_S + 10)
    assert [each.data for each in await read(await site.scenario.log(), "s")] == [b"new"]
    assert await site.admin[protocol].retain("s", 48)
    assert await site.admin["native"].retention("s") == 48


@pytest.mark.more
@idle_site
async def test_due_retention_of_a_topic_activates_the_archive(site):
    await create_with_record(site, "Kafka", "s")
    assert await site.admin["Kafka"].configure("s", "retention.ms", "5000")
    await asyncio.sleep(DUE_S)
    assert await site.log.archive.is_on()
    await site.scenario.run_archive(site.log)
    assert not await site.admin["native"].has_records("s")


@pytest.mark.more
@idle_site
async def test_retention_of_the_log_spares_a_topic_that_keeps_more(site):
    for name in ("kept", "plain"):
        await create_with_record(site, "Kafka", name)
    assert await site.admin["Kafka"].retain("kept", 48)
    await site.log.directory.set_retention(1, 0, site.scenario.deadline())
    await asyncio.sleep(5)
    await site.scenario.run_archive(site.log)
    assert await site.admin["native"].has_records("kept")
    assert not await site.admin["native"].has_records("plain")


@pytest.mark.more
@idle_site
async def test_turning_the_archive_on_by_hand_deletes_nothing(site):
    for protocol in PROTOCOLS:
        await create_with_record(site, protocol, protocol)
        await create_with_record(site, protocol, f"{protocol}-deleted")
        assert await site.admin[protocol].delete(f"{protocol}-deleted")
    assert await site.admin["Kafka"].configure("Kafka", "retention.ms", "1")
    await site.scenario.archive_on()
    await asyncio.sleep(3)
    await site.scenario.run_archive(site.log)
    native = site.admin["native"]
    for protocol in PROTOCOLS:
        assert await native.has_records(protocol)
        assert await native.has_records(f"{protocol}-deleted")
    assert (await native.state("Kafka")).owner is PolicyOwner.UNADOPTED
    assert (await native.state("Kinesis")).policy == StreamPolicy()


@pytest.mark.more
@pytest.mark.parametrize("is_active", [False, True])
def test_configs_that_would_delete_native_records_are_refused(is_active):
    @idle_site
    async def test_body(site):
        if is_active:
            await site.scenario.archive_on()
        kafka = site.admin["Kafka"]
        for name in ("listed", "new"):
            await site.log.stream(name).append(b"record", key="k")
        await kafka.partitions("listed")
        cleanups = ("cleanup.policy", "compact"), ("cleanup.policy", "compact,delete")
        for config in (*cleanups, ("retention.ms", "1000")):
            assert not await kafka.configure("listed", *config)
            assert not await kafka.create("new", configs=[config])
        assert await kafka.configure("listed", "retention.ms", "-1")
        assert await kafka.create("own", configs=cleanups[:1])
        assert await kafka.configure("own", "max.compaction.lag.ms", "1000")

    test_body()


@pytest.mark.more
@idle_site
async def test_retention_change_by_an_older_gateway_discards_the_stored_policies(site):
    directory, deadline = site.log.directory, site.scenario.deadline()
    await create_with_record(site, "Kafka", "s")
    assert await site.admin["Kafka"].retain("s", 1)
    assert await site.admin["native"].retention("s") == 1
    cell = (await directory.cells(deadline))[TOPICS_CELL]
    await directory.raise_cell(Cell(TOPICS_CELL, cell.number + 1, cell.value), deadline)
    assert await site.admin["native"].retention("s") is None


@pytest.mark.more
@idle_site
async def test_gateway_that_has_lost_its_mark_discards_the_policy_that_it_cannot_change(site):
    await create_with_record(site, "Kinesis", "s")
    await site.log.tenants.mark_gateway("gateway", site.scenario.deadline(), marked=False)
    assert await site.admin["Kinesis"].retain("s", 48)
    assert await site.admin["native"].retention("s") is None


@pytest.mark.more
def test_policies_of_a_restored_idle_archive_are_paused():
    async def write(source):
        log = await source.log()
        await log.archive.create_gateway_stream("s", source.deadline())
        await log.stream("s").append(b"x")
        state = await log.archive.state_of(log.directory.known["s"], source.deadline())
        await set_gateway_policy(log.archive, state, StreamPolicy(False, 1), source.deadline())
        await choose(source, log, store=STORE_URL)
        await source.back_up()

    async def check(restored):
        log = await restored.log()
        await asyncio.sleep(DUE_S)
        restorer = Restorer(restored.store, restored.plan, restored.first_offset, ignore)
        assert await restorer.has_paused_idle_archive()
        assert not (await log.archive.idle_status(restored.deadline())).config.store
        await choose(restored, log, is_paused=False)
        await asyncio.sleep(5)
        assert await log.archive.is_on()
        stream = await log.directory.find_stream("s", restored.deadline())
        state = await log.archive.state_of(stream, restored.deadline())
        assert (state.owner, state.policy) == (PolicyOwner.GATEWAY, StreamPolicy(False, 1))

    source = Source(archivers=0, **IDLE)
    source.play(write)
    Restored(source, **IDLE).play(check)
