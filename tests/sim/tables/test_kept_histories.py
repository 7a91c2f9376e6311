"""The log's retention skips the streams whose whole history a transaction reads."""

import asyncio

import pytest
from msgspec.structs import replace

import corfu
from corfu.client.directory.keys import KeyAdmin
from corfu.errors import ChangedError, TrimmedError, UsageError
from corfu.keys import Role, parse_key
from corfu.messages import DEFAULT_ARCHIVE, KeepHistory
from corfu.sequencer.leader.archive_activation import SETUP_S
from corfu.sequencer.settings import SequencerSettings
from tests.sim.archive.cluster import archive_test, read
from tests.sim.interfaces import site_test
from tests.stream_transactions import history

pytestmark = [pytest.mark.more, pytest.mark.rule("history-outlasts-retention")]

IDLE = {"idle_archive": True, "sequencer": SequencerSettings(sample_s=0.5)}


async def pay(tx, order):
    if await tx.scan("invoices", key=order):
        return False
    tx.append("invoices", b"paid", key=order)
    return True


async def pay_in_transaction(log, order):
    return await log.transact(pay, order)


async def pay_with_condition(log, order):
    try:
        await log.stream("invoices").append(b"paid", key=order, unchanged_since=0)
    except ChangedError:
        return False
    return True


async def state_of(scenario, log, name):
    (stream,) = await log.internals.backend.stream_ids([name], scenario.deadline(), create=False)
    return await log.archive.state_of(stream, scenario.deadline())


@pytest.mark.parametrize("pay_once", [pay_in_transaction, pay_with_condition])
@pytest.mark.parametrize("first", ["payment", "retention", "archive"])
@archive_test(**IDLE)
async def test_each_order_is_paid_once_under_the_retention_of_the_log(scenario, first, pay_once):
    log = await (scenario.archive_on() if first == "archive" else scenario.log())
    await asyncio.sleep(2)
    if first != "payment":
        await log.directory.set_retention(3, 0, scenario.deadline())
    await log.stream("clicks").append(b"expires")
    assert await pay_once(log, "old")
    if first == "payment":
        await log.directory.set_retention(3, 0, scenario.deadline())
    await asyncio.sleep(SETUP_S + 8)
    assert await log.archive.is_on()
    await scenario.run_archive(log)
    fresh = await scenario.log()
    assert not await read(fresh, "clicks")
    assert [await pay_once(fresh, order) for order in ("new", "old", "new")] == [True, False, False]


@pytest.mark.parametrize("pay_once", [pay_in_transaction, pay_with_condition])
@archive_test(**IDLE)
async def test_running_client_keeps_a_stream_again_after_its_deletion(scenario, pay_once):
    log, other = await scenario.archive_on(), await scenario.log()
    await log.directory.set_retention(3, 0, scenario.deadline())
    assert await pay_once(log, "deleted")
    await other.stream("invoices").delete(timeout=120)
    assert await pay_once(log, "old")
    await asyncio.sleep(SETUP_S + 8)
    await scenario.run_archive(log)
    assert [await pay_once(other, order) for order in ("new", "old")] == [True, False]


@archive_test(**IDLE)
async def test_kept_stream_leaves_the_archive_idle_without_a_retention(scenario):
    log = await scenario.log()
    await log.archive.configure(replace(DEFAULT_ARCHIVE, hot_s=1), scenario.deadline())
    assert await log.transact(pay, "old")
    await asyncio.sleep(SETUP_S + 8)
    assert await log.archive.is_idle()


@archive_test(archivers=0, **IDLE)
async def test_retention_is_refused_without_an_archiver(scenario):
    log = await scenario.log()
    assert await log.transact(pay, "old")
    with pytest.raises(UsageError, match=r"transactions read \(invoices\).*corfu archive start"):
        await log.directory.set_retention(3, 0, scenario.deadline())


@archive_test(sequencer=IDLE["sequencer"])
async def test_retention_is_refused_until_the_archive_is_turned_on(scenario):
    log = await scenario.log()
    await log.stream("clicks").append(b"expires")
    assert await log.transact(pay, "old")
    with pytest.raises(UsageError, match=r"transactions read \(invoices\).*corfu archive on"):
        await log.directory.set_retention(3, 0, scenario.deadline())
    await scenario.archive_on()
    await log.directory.set_retention(3, 0, scenario.deadline())
    await asyncio.sleep(10)
    await scenario.run_archive(log)
    fresh = await scenario.log()
    assert not await read(fresh, "clicks")
    assert [await fresh.transact(pay, order) for order in ("new", "old")] == [True, False]


@pytest.mark.parametrize("configs", [{}, {"retention.ms": "-1"}])
@archive_test(1)
async def test_topic_with_the_retention_of_the_log_warns(scenario, configs, caplog):
    log = await scenario.archive_on()
    await scenario.create("invoices", configs=configs)
    await log.directory.set_retention(1000, 0, scenario.deadline())
    await asyncio.sleep(2)
    assert await log.transact(pay, "old")
    assert ("set its retention.ms to -1" in caplog.text) == (not configs)


@archive_test(archivers=0, **IDLE)
async def test_stream_that_cannot_be_kept_warns_and_never_pays_twice(scenario, caplog):
    log = await scenario.log()
    await log.directory.set_retention(3, 0, scenario.deadline())
    assert await log.transact(pay, "old")
    assert "transactions on stream invoices will fail" in caplog.text
    await asyncio.sleep(15)
    with pytest.raises(TrimmedError, match=r"restore a backup.*corfu retention off"):
        await log.transact(pay, "old")


@archive_test(1)
async def test_other_reads_and_other_streams_keep_their_policy(scenario):
    log = await scenario.log()
    await scenario.create("topic")
    await scenario.archive_on()
    for name in ("own", "earliest", "snapshot", "trimmed"):
        last = await log.stream(name).append(b"")
    await log.stream("own").retain(time=1000)
    await log.stream("trimmed").trim(corfu.LATEST, timeout=120)
    await history(log, "earliest", start=corfu.EARLIEST)
    await history(log, "snapshot", start=last.offset)
    await history(log, "own")
    await history(log, "topic")
    with pytest.raises(TrimmedError):
        await history(log, "trimmed")
    for name in ("topic", "own", "earliest", "snapshot", "trimmed"):
        assert not (await state_of(scenario, log, name)).is_kept_forever
    request = KeepHistory(log.endpoint.new_request(), "kafka:notes")
    with pytest.raises(UsageError, match="cannot be named"):
        await log.directory.ask(request, scenario.deadline(), "keep")


@pytest.mark.parametrize("role", [Role.READER, Role.WRITER])
@site_test(has_archive=False, **IDLE)
async def test_writer_key_keeps_a_stream_and_a_reader_key_does_not(site, role):
    scenario = site.scenario
    log = await scenario.log()
    await log.stream("orders").append(b"placed", key="a")
    keys = KeyAdmin(log.internals.backend.cluster)
    key = parse_key((await keys.create(role, "app", scenario.deadline())).key)
    assert await history(await scenario.gateway_log(key).open()) == [b"placed"]
    assert (await state_of(scenario, log, "orders")).is_kept_forever == (role is Role.WRITER)
