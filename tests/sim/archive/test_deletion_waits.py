"""A deletion obeys its timeout, names its obstacle, and is never applied after a refusal."""

import asyncio

import pytest

from corfu.admin.erasures import ErasureClient
from corfu.admin.waiting import Waiter
from corfu.errors import AppendError, TrimHeldError, UnavailableError, UsageError
from corfu.messages import KEEP_FOREVER, QUEUE_PREFIX, DeleteStream, DeletionHeld
from corfu.refusals import PolicyChangedError
from corfu.tools.mirror.state import internal_table
from tests.sim.archive.cluster import archive_test, read
from tests.sim.kafka_transactions import started
from tests.sim.shared_disks import Machine

pytestmark = [pytest.mark.more, pytest.mark.rule("deletion-obeys-timeout")]


def command_waiter(log, timeout_s=3):
    return Waiter(log.endpoint.now, log.endpoint.now() + timeout_s, renews=True)


async def delete(log, kind, waiter):
    tail, deadline = await log.tail(), waiter.request_deadline()
    client = ErasureClient(log.archive, waiter)
    if kind == "log":
        await log.trim_counting(tail, waiter)
    elif kind == "erase":
        await client.erase(await log.deleter.prepare_erasure("a", deadline), {b"key": tail})
    elif kind == "purge":
        await client.purge_deleted(None)
    else:
        plan = await log.deleter.plan_deletion("a", tail, deadline, hides=kind == "drop")
        await log.deleter.apply(plan, waiter)


async def check_timeouts(log, kinds, obstacle):
    """Start deletions while other appends continue. All must end soon, and name the obstacle."""

    async def append():
        while True:
            await log.append(b"other")
            await asyncio.sleep(0.2)

    appending = asyncio.create_task(append())
    async with asyncio.timeout(20):
        deletions = (delete(log, kind, command_waiter(log)) for kind in kinds)
        errors = await asyncio.gather(*deletions, return_exceptions=True)
    appending.cancel()
    for error in errors:
        assert isinstance(error, UnavailableError), error
        assert error.outcome == "unknown"
        assert obstacle in str(error)


@archive_test(chains=2)
async def test_deletions_name_the_chain_that_is_down_and_finish_when_it_returns(scenario):
    log = await scenario.archive_on()
    for _ in range(2):
        await log.stream("a").append(b"old", key="key")
    scenario.units[-1].kill()
    await asyncio.sleep(20)
    await log.stream("a").append(b"old", key="key", timeout=30)
    await check_timeouts(log, ("log", "drop", "erase", "purge"), "the chain of the units [2]")
    scenario.units[-1].start()
    await delete(log, "drop", command_waiter(log, 30))
    assert await read(await scenario.log(), "a") == []


@archive_test()
async def test_deletions_name_the_missing_archiver(scenario):
    log = await scenario.archive_on()
    await log.stream("a").append(b"old", key="key")
    scenario.archivers[0].kill()
    await asyncio.sleep(6)
    await check_timeouts(log, ("trim", "erase", "purge"), "no archiver is running")


@archive_test(gateways=1)
async def test_deletions_name_the_open_transaction_and_do_not_abort_it(scenario):
    log, producer = await scenario.archive_on(), await started(scenario, "billing", 2, 3_600_000)
    await producer.write(0, b"open")
    await log.stream("a").append(b"old", key="key")
    await asyncio.sleep(10)
    await check_timeouts(log, ("log", "drop", "erase"), "transactional id 'billing'")
    await producer.end(commits=True)
    await delete(log, "drop", command_waiter(log, 10))


@archive_test(archiver={"file_bytes": 20_000, "cut_s": 3600})
async def test_only_a_command_outlasts_its_timeout_while_it_makes_progress(scenario):
    log = await scenario.archive_on(hot_s=3600)
    await asyncio.sleep(3)
    archive = scenario.archivers[0].process.archive
    publish = archive.publisher.publish

    async def publish_slowly(*arguments, **options):
        await asyncio.sleep(1)
        return await publish(*arguments, **options)

    archive.publisher.publish = publish_slowly
    for _ in range(40):
        await log.stream("b").append(scenario.rng.randbytes(20_000))
    await log.stream("a").append(b"old")
    began = log.endpoint.now()
    with pytest.raises(UnavailableError, match="is stored"):
        await log.stream("a").delete(timeout=3)
    assert log.endpoint.now() - began < 4
    await delete(log, "drop", command_waiter(log))
    assert log.endpoint.now() - began > 10


@archive_test()
async def test_drop_keeps_a_policy_that_was_set_after_its_plan(scenario):
    log = await scenario.archive_on()
    await log.stream("a").append(b"kept")
    plan = await log.deleter.plan_deletion("a", await log.tail(), scenario.deadline(), hides=True)
    await log.stream("a").retain(forever=True)
    with pytest.raises(PolicyChangedError):
        await log.deleter.apply(plan, command_waiter(log))
    state = await log.deleter.read_state("a", scenario.deadline())
    assert (state.policy, state.start, state.is_hidden) == (KEEP_FOREVER, 0, False)


@archive_test()
async def test_held_trim_fails_and_its_delayed_copy_deletes_nothing(scenario):
    log, sent = await scenario.archive_on(), []
    stream, ask = log.stream("a"), log.directory.ask
    await stream.append(b"kept")
    await stream.retain(forever=True)
    log.directory.ask = lambda message, *rest: sent.append(message) or ask(message, *rest)
    with pytest.raises(TrimHeldError, match="nothing was deleted"):
        await stream.trim(await log.tail())
    await stream.retain(time=3600)
    (request,) = (each for each in sent if isinstance(each, DeleteStream))
    assert isinstance(await ask(request, scenario.deadline(), "repeat"), DeletionHeld)
    assert len(await read(log, "a")) == 1
    await stream.retain(forever=True)
    assert await stream.trim(tail := await log.tail(), force=True) == tail


@archive_test()
async def test_trim_names_a_running_holder_although_the_leader_is_slow_to_refuse(scenario):
    log = await scenario.archive_on()
    stream, ask = log.stream("a"), log.directory.ask
    await stream.append(b"kept", delay=3600)

    async def ask_slowly(message, *rest):
        if isinstance(message, DeleteStream):
            await asyncio.sleep(0.3)
        return await ask(message, *rest)

    log.directory.ask = ask_slowly
    async with log.queue("q", streams=["a"]):
        await asyncio.sleep(1)
        for tenths in range(30, 36):
            began = log.endpoint.now()
            with pytest.raises(TrimHeldError, match=r"nothing was deleted.*queue q"):
                await stream.trim(await log.tail(), timeout=tenths / 10)
            assert 1.5 < log.endpoint.now() - began < tenths / 10 + 0.5


@archive_test()
async def test_trim_of_a_table_does_not_advise_force(scenario):
    log = await scenario.archive_on()
    await log.table("users").put("ada", "1")
    for force in (False, True):
        with pytest.raises(UsageError, match="is a table"):
            await log.stream("users").trim(await log.tail(), force=force)
    assert await (await scenario.log()).table("users").get("ada") == b"1"


@archive_test()
async def test_drop_of_a_table_names_the_unit_that_is_down(scenario):
    log = await scenario.archive_on()
    await log.table("users").put("ada", "1")
    scenario.units[0].kill()
    began = log.endpoint.now()
    with pytest.raises(UnavailableError, match=r"was not dropped.*unit 1"):
        await log.table("users").drop(timeout=3)
    assert log.endpoint.now() - began < 5


@pytest.mark.rule("reserve-to-settle")
@pytest.mark.parametrize("kind", ["table", "queue"])
@archive_test(
    unit_journal_bytes=128 << 10, archiver={"file_bytes": 128 << 10, "reserve_bytes": 400 << 10}
)
async def test_table_that_has_filled_the_cluster_can_be_dropped(scenario, kind):
    log, hosts = await scenario.archive_on(), (scenario.units[0], scenario.archivers[0])
    await log.table("kept").put("ada", "1")
    table = log.table("full") if kind == "table" else internal_table(log, QUEUE_PREFIX + "full")
    await asyncio.sleep(3)
    Machine(sum(each.disk.used_bytes for each in hosts) + (3 << 20), *hosts)
    # Retries become junk, until the leader grants no more tokens.
    with pytest.raises(AppendError, match=r"refused tokens.*is full"):  # noqa: PT012
        for _ in range(1000):
            await table.put(scenario.rng.randbytes(8), scenario.rng.randbytes(20_000))
    await (table.drop() if kind == "table" else log.drop_queue("full"))
    await asyncio.sleep(30)
    for _ in range(50):
        await log.append(scenario.rng.randbytes(20_000))
    assert await (await scenario.log()).table("kept").get("ada") == b"1"
