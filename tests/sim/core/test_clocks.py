"""Delays, timeouts and ages on machines whose wall clocks are wrong."""

import asyncio

import pytest

from corfu.client.sequencer_time import TOLERANCE_S
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.pulsar.protocol.wire import SubType
from corfu.health.problems import ProblemCode
from corfu.messages import GetWallClock
from corfu.tools.lab.sim.checks.status import cluster_health
from corfu.tools.lab.sim.gateway.kafka_transactions import stable_offset
from corfu.tools.mirror.state import MirrorSpec
from corfu.tools.mirror.status import MirrorMonitor
from tests.health import status_with
from tests.sim.archive.cluster import archive_test
from tests.sim.cluster import cluster_test
from tests.sim.gateways import scenario_test
from tests.sim.kafka_transactions import client, consumed, started
from tests.sim.mirrors import running, two_clusters
from tests.sim.pulsar_clients import gateway_test
from tests.sim.queues.workers import worker

pytestmark = pytest.mark.more

DAY_S = 86_400
POLLS_S = 25
"""Time in which the replicas, and then their clients, notice a step."""

each_error = pytest.mark.parametrize("error_s", [-DAY_S, DAY_S])


async def open_with_error(world, error_s):
    log, driver, _ = world.client()
    world.clock_errors[driver.address] = error_s
    return await log.open(timeout=20)


def error_of(world, log):
    return log.internals.wall_time() - world.loop.now


def set_replicas(world, error_s):
    world.clock_errors.update({host.address: error_s for host in world.replicas})


async def seconds_until_job(world, jobs):
    began = world.loop.now
    return await anext(jobs), world.loop.now - began


@pytest.mark.rule("one-clock-measures")
@each_error
@cluster_test()
async def test_delay_and_retry_between_wrong_clocks_take_their_time(world, error_s, caplog):
    producer, first = await open_with_error(world, error_s), await open_with_error(world, -error_s)
    await producer.stream("jobs").append(b"job", delay=5)
    async with worker(first, idle_timeout=None) as queue:
        job, took_s = await seconds_until_job(world, aiter(queue))
        assert 4 < took_s < 5.5
        job.retry(after=8)
    async with worker(producer, idle_timeout=None) as queue:
        job, took_s = await seconds_until_job(world, aiter(queue))
        assert 7 < took_s < 8.5
        job.ack()
    assert "1 d 0 h ahead of the sequencer time" in caplog.text
    assert "1 d 0 h behind the sequencer time" in caplog.text


@each_error
@cluster_test()
async def test_seek_finds_the_records_of_a_writer_with_a_wrong_clock(world, error_s):
    log, wrong = await world.log(), await open_with_error(world, error_s)
    await wrong.append(b"before")
    await asyncio.sleep(1)
    between = world.loop.now
    await asyncio.sleep(1)
    position = await wrong.append(b"after")
    assert await log.seek(between) == position.offset


@cluster_test()
async def test_clock_within_the_tolerance_is_used_as_it_is(world, caplog):
    log = await open_with_error(world, TOLERANCE_S / 2)
    assert error_of(world, log) == pytest.approx(TOLERANCE_S / 2, abs=1e-5)
    assert "sequencer time" not in caplog.text


@cluster_test()
async def test_step_of_a_clients_clock_changes_nothing(world):
    log = await world.log()
    world.clock_errors[log.endpoint.address] = DAY_S
    for _ in range(POLLS_S):
        assert abs(error_of(world, log)) < TOLERANCE_S
        await asyncio.sleep(1)


@pytest.mark.rule("one-clock-measures")
@cluster_test(replicas=3)
async def test_wrong_clock_of_the_leader_is_outvoted_and_reported(world):
    log, wrong = await open_with_error(world, -DAY_S), world.leader
    world.clock_errors[wrong.address] = 3600
    for _ in range(POLLS_S):
        await asyncio.sleep(1)
        assert abs(error_of(world, log)) < TOLERANCE_S
    # Its own machine agrees with it, and is outvoted too.
    assert abs(error_of(world, await open_with_error(world, 3600))) < TOLERANCE_S
    counts = {host.address: host.process.core.counts(host.clock) for host in world.replicas}
    (remark,) = status_with(cluster_health(world), counts).texts(ProblemCode.CLOCK_SKEW)
    assert f"replica {wrong.process.core.paxos.id} is 1 h 0 min ahead of" in remark
    alarms = [host for host in world.replicas if any("clock is" in line for line in host.log)]
    assert alarms == [wrong]

    # Of two clocks neither is a majority: old clients keep their time, and new ones decide.
    world.follower.kill()
    await asyncio.sleep(POLLS_S)
    assert abs(error_of(world, log)) < TOLERANCE_S
    assert abs(error_of(world, await world.log())) < TOLERANCE_S


@cluster_test(replicas=3)
async def test_client_uses_its_own_clock_until_the_replicas_are_upgraded(world):
    handlers = [host.process.core._handlers for host in world.replicas]
    removed = [each.pop(GetWallClock) for each in handlers]
    log = await open_with_error(world, 100)
    await log.append(b"x")
    assert error_of(world, log) == pytest.approx(100)
    for each, handler in zip(handlers, removed, strict=True):
        each[GetWallClock] = handler
    await asyncio.sleep(POLLS_S)
    assert abs(error_of(world, log)) < TOLERANCE_S


@cluster_test(replicas=3)
async def test_client_warns_of_its_clock_while_most_replicas_are_down(world, caplog):
    await world.log()
    for host in world.replicas[1:]:
        host.kill()
    await asyncio.sleep(POLLS_S)
    await open_with_error(world, 0)
    await asyncio.sleep(POLLS_S)
    assert "this machine's clock" not in caplog.text
    await open_with_error(world, DAY_S + 1)
    await asyncio.sleep(POLLS_S)
    assert caplog.text.count("1 d 0 h ahead of a replica's") == 1


async def check_abort_on_time(scenario, step):
    producer = await started(scenario, timeout_ms=40_000)
    await producer.write(0, b"unfinished")
    await producer.commit_offset(1)
    await asyncio.sleep(2)
    step()
    await asyncio.sleep(36)
    assert await stable_offset(client(scenario), "a") is None
    await asyncio.sleep(4)
    assert await stable_offset(client(scenario), "a") == 0
    assert await consumed(scenario) == {}


@pytest.mark.rule("one-clock-measures")
@scenario_test()
async def test_step_of_a_gateways_clock_does_not_move_a_transaction_timeout(scenario):
    address = scenario.gateways[0].address
    await check_abort_on_time(scenario, lambda: scenario.clock_errors.update({address: DAY_S}))


@scenario_test()
async def test_steps_of_the_sequencer_time_do_not_move_a_transaction_timeout(scenario):
    await check_abort_on_time(scenario, lambda: set_replicas(scenario, 30 * DAY_S))
    await check_abort_on_time(scenario, lambda: set_replicas(scenario, 0))
    # Timestamps have followed the clock back.
    await check_abort_on_time(scenario, lambda: None)
    (found,) = (await scenario.ask(m.DescribeTransactionsRequest(["a"]))).transaction_states
    assert found.transaction_start_time_ms < 1000 * scenario.loop.now


@pytest.mark.rule("timeouts-are-monotonic")
@scenario_test(settings=BrokerSettings(offsets_retention_s=1000))
async def test_step_of_the_sequencer_time_expires_no_group_and_no_transactional_id(scenario):
    producer = await started(scenario)
    await producer.commit_offset(1)
    await producer.end(commits=True)
    await asyncio.sleep(250)
    set_replicas(scenario, 30 * DAY_S)
    await asyncio.sleep(400)
    state = scenario.gateways[0].gateway.broker.state
    assert (len(state.groups.named), list(state.transactions.transactors)) == (1, ["a"])


@pytest.mark.rule("timeouts-are-monotonic")
@archive_test(gateways=1)
async def test_archiver_aborts_a_transaction_that_began_in_the_future(scenario):
    log = await scenario.archive_on(hot_s=3600)
    set_replicas(scenario, DAY_S)
    await asyncio.sleep(POLLS_S)
    producer = await started(scenario, timeout_ms=20_000)
    await producer.write(0, b"unfinished")
    scenario.gateways[0].kill()
    set_replicas(scenario, 0)
    await asyncio.sleep(POLLS_S)
    await log.stream("s").append(b"later")
    await scenario.run_archive(log)
    assert any("aborted the Kafka transaction" in line for line in scenario.archivers[0].log)


@gateway_test()
async def test_pulsar_delay_uses_the_sequencer_time_and_names_a_wrong_producer(gateway, caplog):
    world = gateway.scenario
    world.clock_errors[gateway.host.service.log.endpoint.address] = DAY_S
    await asyncio.sleep(POLLS_S)
    now_ms = int(1000 * world.loop.now)
    await gateway.send(b"a", publish_time=now_ms, deliver_at_time=now_ms + 10_000)
    assert "producer's clock" not in caplog.text
    consumer = await gateway.subscribe(SubType.SHARED)
    assert await consumer.data() == b""
    await asyncio.sleep(10)
    assert await consumer.data() == b"a"
    ahead_ms = int(1000 * world.loop.now) + 90_000
    await gateway.send(b"b", publish_time=ahead_ms, deliver_at_time=ahead_ms + 10_000)
    assert (
        "1 min ahead of the gateway's clock, so its delays may be that much too long" in caplog.text
    )


@two_clusters
async def test_mirror_measures_its_lag_on_the_target_and_names_the_difference(east, west):
    set_replicas(west, DAY_S + 1)
    await (await east.log()).stream("a").append(b"x")
    await asyncio.sleep(POLLS_S)
    warnings = []
    async with running(east, west, MirrorSpec(("a",), (), "east."), warn=warnings.append):
        await asyncio.sleep(5)
    await asyncio.sleep(20)
    (status,) = await MirrorMonitor(await open_with_error(west, -DAY_S)).poll()
    assert 20 <= status.lag_s < 26
    (warning,) = [each for each in warnings if "sequencer time" in each]
    assert "1 d 0 h ahead of the source's" in warning
