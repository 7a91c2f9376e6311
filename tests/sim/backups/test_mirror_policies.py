"""Mirrors and the policies, trims and deletions of their source's streams."""

import asyncio

import pytest

import corfu
from corfu.errors import UsageError
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.state_reader import KafkaState
from corfu.gateway.kafka.state.commands import DeleteRecords
from corfu.messages import KEEP_FOREVER, PolicyOwner, StreamPolicy
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.mirror.state import MirrorSpec, MirrorStoppedError
from tests.sim.archived_topics import consume, produce
from tests.sim.mirrors import catch_up, data_of, differences, mirror_test, promote, running

pytestmark = pytest.mark.more

SPEC = MirrorSpec(("a", "b"), (), "")
with_archives = mirror_test(archivers=1, east_archivers=1)


async def archives(east, west):
    logs = await east.archive_on(hot_s=3600), await west.archive_on(hot_s=3600)
    for name in "ab":
        await logs[0].stream(name).append(b"1", key="k")
    return logs


async def policy(log, name):
    deadline = log.internals.deadline(None)
    state = await log.archive.state_of(await log.directory.find_stream(name, deadline), deadline)
    return state.owner, state.policy


@pytest.mark.parametrize("is_admin", [True, False])
@with_archives
async def test_standby_keeps_what_its_source_keeps(east, west, is_admin):
    log, copy = await archives(east, west)
    await log.stream("a").retain(forever=True)
    await log.stream("b").retain(compact=True)
    await copy.directory.set_retention(2, 0, west.deadline())
    found = await catch_up(east, west, SPEC, is_admin=is_admin)
    assert ["no admin key" in each for each in found] == [True] * (0 if is_admin else 2)
    await copy.stream("control").append(b"expires")
    while await data_of(copy, "control"):
        await asyncio.sleep(10)
        await west.run_archive(copy)
    await promote(west)
    assert await differences(west) == []
    for name in "ab":
        assert await data_of(copy, name) == [b"1"]
        assert await policy(copy, name) == await policy(log, name)


@pytest.mark.parametrize("is_admin", [True, False])
@mirror_test(archivers=1, east_archivers=1, idle_archive=True)
async def test_policy_activates_the_idle_archive_of_a_new_standby(east, west, is_admin):
    log, copy = await east.log(), await west.log()
    await log.append_many([log.stream(name).record(b"1") for name in "ab"])
    assert await catch_up(east, west, SPEC, is_admin=is_admin) == []
    assert await copy.archive.is_idle()
    await log.stream("a").retain(forever=True)
    assert len(await catch_up(east, west, is_admin=is_admin)) == (0 if is_admin else 1)
    await promote(west)
    assert await differences(west) == []
    assert await policy(copy, "a") == (PolicyOwner.ADMIN, KEEP_FOREVER)


@pytest.mark.parametrize("is_admin", [True, False])
@pytest.mark.parametrize("is_target_idle", [True, False])
@pytest.mark.parametrize("owner", [PolicyOwner.TOPIC, PolicyOwner.GATEWAY])
@mirror_test(archivers=1, east_archivers=1, gateways=(1, 1), idle_archive=True)
async def test_policies_of_an_idle_source_are_copied(east, west, owner, is_target_idle, is_admin):
    log, copy = await east.log(), await west.log()
    if owner is PolicyOwner.TOPIC:
        await east.create("s", 2, {"retention.ms": "172800000"})
    else:
        await (kinesis := await east.kinesis()).create()
        await kinesis("IncreaseStreamRetentionPeriod", StreamName="s", RetentionPeriodHours=48)
    await asyncio.sleep(2)
    if not is_target_idle:
        await copy.archive.activate(west.deadline())
    await catch_up(east, west, MirrorSpec(("s",), (), ""), is_admin=is_admin)
    await promote(west)
    assert await policy(copy, "s") == await policy(log, "s") == (owner, StreamPolicy(False, 172800))
    assert not any("policy" in each for each in await differences(west))
    assert await log.archive.is_idle()


@pytest.mark.parametrize("policies", [True, False])
@mirror_test(archivers=1, east_archivers=1, gateways=(1, 1), idle_archive=True, keys="on")
async def test_topic_without_configs_and_table_leave_the_standby_idle(east, west, policies):
    log, copy = await east.log(), await west.log()
    await east.create("t", 2)
    await log.table("stock").put("k", "v")
    assert await catch_up(east, west, MirrorSpec(("t", "stock"), (), ""), policies=policies) == []
    await promote(west)
    assert await copy.archive.is_idle()
    await copy.archive.activate(west.deadline())
    # A new topic follows the retention of the log, and has no owner until a policy is stored.
    owner = PolicyOwner.NOBODY if policies else PolicyOwner.TOPIC
    assert await policy(copy, "t") == (owner, StreamPolicy())


@mirror_test(east_archivers=1, idle_archive=True)
async def test_standby_without_an_archiver_reports_the_policy(east, west):
    log = await east.log()
    await log.append_many([log.stream(name).record(b"1") for name in "ab"])
    await asyncio.sleep(2)
    await log.stream("a").retain(forever=True)
    (found,) = await catch_up(east, west, SPEC)
    assert "is not copied" in found
    await promote(west)
    assert await differences(west) == [found]


@with_archives
async def test_guarded_stream_that_a_writer_cannot_protect_is_refused(east, west):
    log, copy = await archives(east, west)
    ledger, spec = await guarded_stream(log, "ledger"), MirrorSpec(("ledger",), (), "")
    await ledger.append(b"1")
    await ledger.retain(forever=True)
    await copy.directory.set_retention(2, 0, west.deadline())
    with pytest.raises(UsageError, match="retention would delete its copies"):
        await catch_up(east, west, spec, is_admin=False)
    assert await catch_up(east, west, spec) == []
    assert await policy(copy, "ledger") == (PolicyOwner.ADMIN, KEEP_FOREVER)


@with_archives
async def test_changed_policy_follows_unless_an_admin_has_set_that_of_the_copy(east, west):
    log, copy = await archives(east, west)
    await log.directory.set_retention(86400, 0, east.deadline())
    await log.stream("a").retain(time=500)
    (found,) = await catch_up(east, west, SPEC)
    assert found.startswith("stream b: the log's retention keeps everything here")
    await copy.stream("b").retain(forever=True)
    for name in "ab":
        await log.stream(name).retain(time=900)
    assert all("policy" in each for each in await catch_up(east, west, policies=False))
    assert (await policy(copy, "a"))[1].time_s == 500
    (found,) = await catch_up(east, west, policies=True)
    assert found.endswith("an admin has set it here")
    await promote(west)
    assert [(await policy(copy, name))[1] for name in "ab"] == [
        StreamPolicy(False, 900),
        KEEP_FOREVER,
    ]


@pytest.mark.rule("gaps-stop")
@with_archives
async def test_deletions_are_no_gap_and_are_copied_only_by_choice(east, west):
    log, copy = await archives(east, west)
    await log.stream("b").retain(forever=True)
    await catch_up(east, west, SPEC)
    for _ in range(2):
        await log.stream("other").append(b"moves the tail")
        await log.stream("a").trim(corfu.LATEST, timeout=100)
    await log.stream("a").append(b"2")
    await log.stream("b").delete(timeout=100)
    assert await catch_up(east, west) == [
        "stream a: it has records that the source has deleted: see --deletions",
        "stream b: the source has deleted the stream, and this cluster has not: see --deletions",
    ]
    assert [await data_of(copy, name) for name in "ab"] == [[b"1", b"2"], [b"1"]]
    assert await policy(copy, "b") == (PolicyOwner.ADMIN, KEEP_FOREVER)
    with pytest.raises(UsageError, match="needs an admin key"):
        await catch_up(east, west, deletions=True, is_admin=False)
    assert await catch_up(east, west, deletions=True) == []
    await west.run_archive(copy)
    assert (await copy.streams(), await data_of(copy, "a")) == (["a"], [b"2"])

    for name in ("a", "other"):
        await log.stream(name).append(b"missed")
    await log.stream("a").trim(corfu.LATEST, force=True, timeout=100)
    with pytest.raises(MirrorStoppedError, match="--skip-lost"):
        await catch_up(east, west)


@pytest.mark.rule("gaps-stop")
@mirror_test()
async def test_trim_of_offsets_that_an_idle_mirror_has_passed_is_no_gap(east, west):
    log = await east.log()
    await log.stream("a").append(b"1")
    async with running(east, west, MirrorSpec(("a",), (), "")):
        await asyncio.sleep(1)
        await log.append(b"other")
        await asyncio.sleep(0.5)
        await log.trim(corfu.LATEST)
        await asyncio.sleep(0.5)
    await log.stream("a").append(b"2")
    await catch_up(east, west)
    assert await data_of(await west.log(), "a") == [b"1", b"2"]


@mirror_test(archivers=1, east_archivers=1, gateways=(1, 1))
async def test_topic_has_its_configs_and_keeps_its_records_when_the_source_deletes_it(east, west):
    log, copy = await archives(east, west)
    configs = {"retention.ms": "-1", "max.message.bytes": "5000"}
    await east.create("t", 2, configs)
    await produce(east, *[(None, b"%d" % n, 1) for n in range(3)])
    assert await catch_up(east, west, MirrorSpec(("t",), (), "")) == []
    assert await policy(copy, "t") == await policy(log, "t") == (PolicyOwner.TOPIC, KEEP_FOREVER)
    assert (await KafkaState(copy).open_topic("t")).configs == configs
    kafka = KafkaState(log)
    await kafka.write(DeleteRecords((await kafka.open_topic("t")).generation, 0, 2))
    assert "Kafka consumers get records" in (await catch_up(east, west))[0]
    assert await catch_up(east, west, deletions=True) == []
    assert (await KafkaState(copy).open_topic("t")).partitions[0].start == 2
    await east.ask(m.DeleteTopicsRequest(topic_names=["t"]), 5)
    assert "has deleted its Kafka topic" in "".join(await catch_up(east, west, deletions=False))
    assert await policy(copy, "t") == (PolicyOwner.TOPIC, KEEP_FOREVER)
    await east.create("t", 3)
    await produce(east, (None, b"new", 1), partition=2)
    await catch_up(east, west)
    assert await consume(west, 2) == {2: (None, b"2")}
    assert await consume(west, partition=2) == {0: (None, b"new")}
