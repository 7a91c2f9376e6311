"""Trims, retention and full disks beside Kafka gateways, running or not."""

import asyncio
import re
from contextlib import suppress

import pytest

from corfu.client.directory.trim_holds import (
    read_trim_holds,
    release_compacted_topics,
    release_trim_limit,
)
from corfu.errors import AppendError, NotAppendedError, TrimHeldError, UsageError
from corfu.formats.batches import make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.commit_copier import CommitCopier, next_copies
from corfu.gateway.kafka.broker.trim_limit import TrimLimitPublisher
from corfu.gateway.kafka.state.commands import ConfigureTopic
from corfu.gateway.kafka.state.errors import Code
from corfu.messages.gateways import CACHE_LEASE_S
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.handlers.full_chain import FullChainReporter
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC, stable_offset
from corfu.types import State
from tests.sim.full_disk import fill_disk
from tests.sim.gateways import Scenario, scenario_test
from tests.sim.kafka.forced_trim import release_and_trim
from tests.sim.kafka_admin import SET, alter, configs, names
from tests.sim.kafka_transactions import client, commit_without_copies, consumed, native, started

pytestmark = pytest.mark.rule("trim-limit")

OFTEN = SequencerSettings(sample_s=0.5)
FOR_EVER = {"retention.ms": "-1"}
DAY_S = 86_400


def soon(log):
    return log.endpoint.now() + 10


def state_of(scenario):
    return scenario.awake()[0].gateway.broker.state


async def trim_mark(log):
    return (await log.directory.retention(soon(log))).trim_mark


async def held_back(log):
    """Return the notes of `corfu status`."""
    retention = (await log.directory.retention(soon(log))).retention
    return " ".join((await read_trim_holds(log, soon(log))).descriptions(retention))


async def restart(scenario):
    for host in scenario.gateways:
        host.start()
    await scenario.settled()


async def produce(scenario, topic="t", data=b"record"):
    kind = m.ProduceRequest
    part = kind.Partition(0, memoryview(make_batch([(None, data, (), 0)])))
    reply = await scenario.ask(kind(None, -1, 30_000, [kind.Topic(topic, [part])]))
    return reply.responses[0].partition_responses[0]


async def creation(scenario, name, given, *, dry=False):
    kind = m.CreateTopicsRequest
    topic = kind.Topic(name, 1, -1, configs=[kind.Config(*each) for each in given.items()])
    return (await scenario.ask(kind([topic], validate_only=dry))).topics[0]


# The trim limit.


@pytest.mark.parametrize("by_retention", [False, pytest.param(True, marks=pytest.mark.more)])
@scenario_test(sequencer=OFTEN)
async def test_state_survives_a_trim_without_gateways(scenario, by_retention):
    producer, log = await started(scenario), await scenario.log()
    await scenario.create("t", configs={"segment.ms": "5"})
    await scenario.create("deleted")
    await scenario.ask(m.DeleteTopicsRequest(topic_names=["deleted"]), 5)
    await producer.write(0, b"committed")
    await producer.commit_offset(7)
    await producer.end(commits=True)
    scenario.gateways[0].kill()
    tail = await log.tail()
    if by_retention:
        await log.directory.set_retention(1, 0, soon(log))
        await asyncio.sleep(5)
        await log.directory.set_retention(0, 0, soon(log))
    else:
        with pytest.raises(TrimHeldError, match="corfu gateway release") as held:
            await log.trim(tail)
        assert held.value.trim_mark == await trim_mark(log) < tail
    assert "no newer checkpoint" in await held_back(log)
    await restart(scenario)
    assert (await consumed(scenario), await native(scenario)) == ({0: b"committed"}, [b"committed"])
    assert await stable_offset(client(scenario), "a") == 7
    assert await names(scenario) == [TOPIC, "t"]
    assert (await configs(scenario, "t"))["segment.ms"].value == "5"
    assert (await produce(scenario)).base_offset == 0
    assert not await held_back(log)


@pytest.mark.more
@scenario_test()
async def test_trim_with_a_running_gateway_reaches_the_tail_and_survives_its_death(scenario):
    await scenario.create("t")
    await produce(scenario)
    log, began = await scenario.log(), scenario.loop.time()
    tail = (await log.append(b"in no stream")).offset + 1
    assert await log.trim(tail) == tail
    assert scenario.loop.time() - began < CACHE_LEASE_S + 1.5
    scenario.gateways[0].kill()
    await restart(scenario)
    assert (await produce(scenario)).base_offset == 1


@pytest.mark.more
@scenario_test(gateways=2)
async def test_trim_is_served_by_another_gateway_if_the_leader_of_slot_0_does_not(scenario):
    leader = next(host for host in scenario.gateways if host.gateway.broker.fence(0) is not None)
    leader.gateway.broker._trim_limit._serve = lambda is_released: asyncio.sleep(0)
    await scenario.create("t")
    log = await scenario.log()
    tail = await log.tail()
    assert await log.trim(tail, timeout=10) == tail


@pytest.mark.parametrize("is_committed", [False, pytest.param(True, marks=pytest.mark.more)])
@scenario_test()
async def test_trim_waits_for_a_transaction_until_it_is_copied(scenario, monkeypatch, is_committed):
    producer, log = await started(scenario), await scenario.log()
    await producer.write(0, b"pending")
    tail = await log.tail()
    with monkeypatch.context() as patch:
        patch.setattr(CommitCopier, "copy_all", lambda _: asyncio.sleep(0))
        if is_committed:
            await commit_without_copies(producer)
        with pytest.raises(TrimHeldError, match="transaction") as held:
            await log.trim(tail, timeout=4)
    assert held.value.trim_mark == tail - 1
    scenario.gateways[0].kill()
    await restart(scenario)
    if not is_committed:
        await producer.end(commits=True)
    assert await log.trim(tail) == tail
    assert await native(scenario) == [b"pending"]


@pytest.mark.more
@scenario_test()
async def test_late_copier_reports_no_loss_of_a_batch_that_was_copied_and_trimmed(scenario, caplog):
    producer, log = await started(scenario), await scenario.log()
    broker, selected = scenario.gateways[0].gateway.broker, []
    broker.on_replayed.append(lambda _: selected.extend(next_copies(broker.state, broker.fence)))
    await producer.write(0, b"copied")
    await producer.end(commits=True)
    assert await native(scenario) == [b"copied"]
    await log.trim(await log.tail())
    await broker.catch_up()
    assert (await broker.log.entry_at(selected[0][2].at.offset)).state is State.TRIMMED
    await CommitCopier(broker)._copy(selected[:1])
    assert "no copy" not in caplog.text


@pytest.mark.more
@scenario_test(sequencer=OFTEN)
async def test_release_lets_retention_go_on_until_a_gateway_starts(scenario):
    await scenario.create("t", configs=FOR_EVER)
    await scenario.create("schemas", configs={"cleanup.policy": "compact"})
    scenario.gateways[0].kill()
    log = await scenario.log()
    await release_trim_limit(log, soon(log))
    await release_compacted_topics(log, soon(log))
    await log.directory.set_retention(1, 0, soon(log))
    await asyncio.sleep(5)
    assert (await trim_mark(log), await held_back(log)) == (await log.tail(), "")
    await restart(scenario)
    scenario.gateways[0].kill()
    with pytest.raises(TrimHeldError):
        await log.trim(await log.tail())


@pytest.mark.more
@scenario_test()
async def test_running_gateway_sets_the_limit_again_after_a_release(scenario):
    log = await scenario.log()
    await release_and_trim(log, await log.tail())
    await asyncio.sleep(2.5)
    scenario.gateways[0].kill()
    with pytest.raises(TrimHeldError):
        await log.trim(await log.tail())


@pytest.mark.more
def test_pointer_without_a_limit_holds_trims_back_until_a_gateway_starts(monkeypatch):
    monkeypatch.setattr(TrimLimitPublisher, "hold", lambda _: asyncio.sleep(0))
    monkeypatch.setattr(TrimLimitPublisher, "run", lambda *_: asyncio.Event().wait())

    @scenario_test()
    async def run(scenario):
        log = await scenario.log()
        await scenario.create("t")
        scenario.gateways[0].kill()
        await asyncio.sleep(5)
        tail = await log.tail()
        with pytest.raises(TrimHeldError):
            await log.trim(tail)
        monkeypatch.undo()
        scenario.gateways[0].start()
        await scenario.settled()
        assert await log.trim(tail) == tail

    run()


# The retention of topics.


@pytest.mark.more
@scenario_test()
async def test_topic_cannot_keep_more_than_the_log(scenario):
    log = await scenario.log()
    await log.directory.set_retention(DAY_S, 10**6, soon(log))
    await scenario.create("t", configs={"retention.ms": "86400000", "retention.bytes": "1000"})
    for name, value in (
        ("retention.ms", "-1"),
        ("retention.ms", "86400001"),
        ("retention.bytes", "-1"),
        ("retention.bytes", "1000001"),
        ("cleanup.policy", "compact"),
    ):
        for dry in (True, False):
            refused = await creation(scenario, "new", {name: value}, dry=dry)
            assert refused.error_code is Code.POLICY_VIOLATION
            assert "corfu retention off" in refused.error_message
            assert await alter(scenario, "t", (name, SET, value), dry=dry) is Code.POLICY_VIOLATION
    assert await names(scenario) == ["t"]


@pytest.mark.more
@scenario_test()
async def test_log_cannot_keep_less_than_a_topic_even_without_gateways(scenario):
    log = await scenario.log()
    await scenario.create("accounts", configs=FOR_EVER)
    await scenario.create("orders")
    assert not await alter(scenario, "orders", ("retention.ms", SET, str(2 * DAY_S * 1000)))
    with pytest.raises(UsageError, match=r"accounts \(retention.ms=-1\), orders"):
        await log.directory.set_retention(DAY_S, 0, soon(log))
    await scenario.ask(m.DeleteTopicsRequest(topic_names=["accounts"]), 5)
    scenario.gateways[0].kill()
    for limits in ((DAY_S, 0), (0, 10**9)):
        with pytest.raises(UsageError, match="keep: orders"):
            await log.directory.set_retention(*limits, soon(log))
    await log.directory.set_retention(2 * DAY_S, 0, soon(log))


@pytest.mark.more
@scenario_test()
async def test_refused_retention_advises_no_change_to_a_compacted_topic(scenario):
    log = await scenario.log()
    await scenario.create("_schemas", configs={"cleanup.policy": "compact"})
    with pytest.raises(UsageError, match="_schemas") as refused:
        await log.directory.set_retention(DAY_S, 0, soon(log))
    assert not re.search("delete them|cleanup.policy|retention.ms", str(refused.value))


@pytest.mark.more
@scenario_test(sequencer=OFTEN)
async def test_config_that_an_older_gateway_accepted_holds_retention_back(scenario):
    log, broker = await scenario.log(), scenario.gateways[0].gateway.broker
    await scenario.create("t")
    await log.directory.set_retention(1, 0, soon(log))
    await broker.write(ConfigureTopic(broker.state.topic("t").generation, FOR_EVER, False))
    await produce(scenario)
    tail = await log.tail()
    await asyncio.sleep(6)
    assert await trim_mark(log) < tail
    assert "t (retention.ms=-1)" in await held_back(log)
    assert not await alter(scenario, "t", ("segment.ms", SET, "5"), ("retention.ms", SET, "-1"))
    assert not await alter(scenario, "t", ("retention.ms", SET, "1000"))
    await asyncio.sleep(3)
    assert await trim_mark(log) >= tail


@pytest.mark.more
@scenario_test(sequencer=OFTEN)
async def test_size_limit_deletes_nothing_within_the_retention_time_of_a_topic(scenario):
    log = await scenario.log()
    await log.directory.set_retention(DAY_S, 10_000, soon(log))
    await scenario.create("t", configs={"retention.ms": "8000"})
    assert not await held_back(log)
    first = await log.tail()
    await produce(scenario)
    for _ in range(3):
        await log.append(bytes(20_000))
    await asyncio.sleep(6)
    assert await trim_mark(log) <= first
    assert (await log.directory.retention(soon(log), measure=True)).mark <= first
    assert "more than 10 kB, because the Kafka topic t (" in await held_back(log)
    await asyncio.sleep(6)
    assert await trim_mark(log) > first
    assert not await held_back(log)


# Full disks.


@pytest.mark.rule("reserve-to-settle")
@pytest.mark.parametrize(
    ("units", "options"),
    [
        (1, {}),
        pytest.param(3, {"native_share": 0.0}, marks=pytest.mark.more),
        pytest.param(3, {"native_share": 1.0, "keys": "on"}, marks=pytest.mark.more),
    ],
)
def test_full_disk_refuses_producers_but_serves_consumers_and_trims(units, options):
    Scenario(unit_journal_bytes=256 << 10, units_per_chain=units, **options).play(use_full_disk)


async def use_full_disk(scenario):
    producer, log = await started(scenario), await scenario.log()
    await scenario.create("t")
    await producer.write(0, b"stored")
    await producer.end(commits=True)
    await fill_disk(scenario, log)
    refused = await produce(scenario)
    assert refused.error_code is Code.KAFKA_STORAGE_ERROR
    assert "disk is full" in refused.error_message
    tail = await log.tail()
    assert (await produce(scenario)).error_code is Code.KAFKA_STORAGE_ERROR
    assert await log.tail() == tail
    scenario.gateways[0].kill()
    await restart(scenario)
    assert not await client(scenario).commit("group", TOPIC, 0, 1, (-1, ""))
    assert await consumed(scenario) == {0: b"stored"}
    await log.trim(await log.tail())
    await asyncio.sleep(2)
    assert (await produce(scenario)).base_offset == 0


@pytest.mark.more
@pytest.mark.rule("reserve-to-settle")
@scenario_test(unit_journal_bytes=128 << 10)
async def test_disk_that_is_too_full_for_junk_is_trimmed_without_losing_state(
    scenario, monkeypatch
):
    # An older leader keeps granting the offsets of a full chain, whose junk uses up the reserve.
    monkeypatch.setattr("corfu.sequencer.handlers.capacity.FullChain.admits", lambda *_: True)
    log = await scenario.log()
    await scenario.create("t", configs={"segment.ms": "5"})
    await produce(scenario)
    await fill_disk(scenario, log)
    with pytest.raises(AppendError, match="unsettled"):  # noqa: PT012
        for _ in range(1000):
            with suppress(NotAppendedError):
                await log.append(b"", timeout=1)
    await log.trim(await log.tail())
    scenario.gateways[0].kill()
    await restart(scenario)
    assert (await produce(scenario)).base_offset == 1
    assert state_of(scenario).topic("t").configs == {"segment.ms": "5"}


@pytest.mark.more
@scenario_test(unit_journal_bytes=128 << 10, units_per_chain=2)
async def test_full_tail_unit_behind_an_older_head_refuses_producers_until_a_trim(
    scenario, monkeypatch
):
    monkeypatch.setattr(FullChainReporter, "on_refused", lambda *_: [])
    log = await scenario.log()
    await scenario.create("t")
    await fill_disk(scenario, log)
    for _ in range(3):
        async with asyncio.timeout(5):
            assert (
                await produce(scenario, data=bytes(20_000))
            ).error_code is Code.KAFKA_STORAGE_ERROR
    await log.trim(await log.tail())
    for _ in range(3):
        await asyncio.sleep(5)
        last = await produce(scenario)
    assert not last.error_code
