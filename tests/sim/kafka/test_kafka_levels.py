"""The gateway level: upgrades, and records of `kafka:notes` that are not commands."""

import asyncio
import random

import pytest

from corfu.client.directory.gateway_level import POINTER_CELL, check_large_allowed, gateway_level
from corfu.errors import UsageError
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.gateway.core.membership import GatewayMembership
from corfu.gateway.kafka.broker.checkpoints import CheckpointStore, request_deadline
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.broker.upgrade import OldGatewaysError, raise_level
from corfu.gateway.kafka.state.commands import CommandChunk, DeleteTopic, RaiseLevel, encode_command
from corfu.gateway.kafka.state.errors import NewerFormatError
from corfu.gateway.kafka.state.levels import LATEST_LEVEL, member_label, parse_label
from corfu.messages import MEMBER_LABEL_MAX, Cell
from tests.sim.gateways import Scenario, scenario_test
from tests.sim.harness import play
from tests.sim.kafka_partitions import batch, produce

LEVEL_1 = BrokerSettings(initial_level=1)


async def levels(scenario, log):
    """Return the levels of the checkpoint pointer, of its checkpoint, and of each gateway."""
    brokers = [host.gateway.broker for host in scenario.awake()]
    for broker in brokers:
        await broker.catch_up()
    store = CheckpointStore(log)
    pointer = await store.refresh()
    assert gateway_level((await log.directory.cells(request_deadline(log))).values()) == (
        pointer.level
    )
    checkpoint = await store.read(pointer.last_part)
    return [pointer.level, checkpoint.level, *(broker.state.level for broker in brokers)]


@pytest.mark.parametrize("name", ["kafka1:9092", "h" * 255, "odd level=9"])
def test_member_label_keeps_the_level_whatever_the_name(name):
    label = member_label(name)
    found, level = parse_label(label)
    assert (len(label) <= MEMBER_LABEL_MAX, name.startswith(found)) == (True, True)
    assert level == LATEST_LEVEL


def test_cluster_without_gateways_needs_no_upgrade():
    async def main():
        log = await world.log()
        assert await raise_level(log, 0) is None
        await check_large_allowed(log.directory, request_deadline(log))
        assert not await log.directory.has_gateways(request_deadline(log))

    world = Scenario(0)
    play(world, main())


@pytest.mark.more
@scenario_test(2, settings=LEVEL_1)
async def test_upgrade_is_refused_while_an_old_gateway_runs(scenario):
    log, old_log = await scenario.log(), await scenario.log()
    old = GatewayMembership(old_log, 77, "old:9092", lambda gained, lost: None)
    running = asyncio.create_task(old.run())
    await asyncio.sleep(1)
    with pytest.raises(OldGatewaysError, match="gateways at old:9092: upgrade"):
        await raise_level(log, 0)
    with pytest.raises(UsageError, match="corfu gateway upgrade"):
        await check_large_allowed(log.directory, request_deadline(log))
    assert await levels(scenario, log) == [1] * 4
    old.leave()
    await running
    assert await raise_level(log, 0) == 1
    await check_large_allowed(log.directory, request_deadline(log))
    await asyncio.sleep(3)
    assert await levels(scenario, log) == [LATEST_LEVEL] * 4
    tail = await log.tail()
    assert (await raise_level(log, 0), await log.tail()) == (LATEST_LEVEL, tail)


@pytest.mark.more
@scenario_test(settings=LEVEL_1)
async def test_upgrade_without_a_running_gateway_takes_effect_at_the_next_start(scenario):
    log, (host,) = await scenario.log(), scenario.gateways
    host.kill()
    assert await raise_level(log, 0) == 1
    assert await levels(scenario, log) == [LATEST_LEVEL, 1]
    host.start()
    await scenario.settled()
    await asyncio.sleep(2)
    assert await levels(scenario, log) == [LATEST_LEVEL] * 3


@pytest.mark.more
@scenario_test(settings=BrokerSettings(initial_level=2))
async def test_upgrade_from_level_2_is_refused_while_a_gateway_of_level_2_runs(scenario):
    log, old_log = await scenario.log(), await scenario.log()
    old = GatewayMembership(old_log, 77, "old:9092 level=2", lambda gained, lost: None)
    running = asyncio.create_task(old.run())
    await asyncio.sleep(1)
    with pytest.raises(OldGatewaysError, match="gateways at old:9092: upgrade"):
        await raise_level(log, 0)
    old.leave()
    await running
    assert await raise_level(log, 0) == 2
    await asyncio.sleep(3)
    assert await levels(scenario, log) == [LATEST_LEVEL] * 3


@scenario_test(settings=LEVEL_1)
async def test_upgrade_that_was_interrupted_is_completed_by_a_gateway(scenario):
    await scenario.gateways[0].gateway.broker.write(RaiseLevel(2))
    await asyncio.sleep(2)
    assert await levels(scenario, await scenario.log()) == [2] * 3


@scenario_test()
async def test_pointer_of_a_newer_level_is_refused(scenario):
    log = await scenario.log()
    scenario.gateways[0].kill()
    cell = (await log.directory.cells(request_deadline(log)))[POINTER_CELL]
    newer = Cell(POINTER_CELL, cell.number + 1, (LATEST_LEVEL + 1).to_bytes(2) + b"any format")
    await log.directory.raise_cell(newer, request_deadline(log))
    with pytest.raises(NewerFormatError, match="upgrade corfu-log here"):
        await CheckpointStore(log).refresh()


@pytest.mark.parametrize("level", [pytest.param(1, marks=pytest.mark.more), LATEST_LEVEL])
def test_garbage_in_the_command_stream_is_skipped_alike_by_all_gateways(level, caplog):
    @scenario_test(2, settings=BrokerSettings(initial_level=level))
    async def play(scenario):
        await scenario.create("t")
        log, first = await scenario.log(), scenario.gateways[0].gateway.broker
        label, rng = Label(first.state.streams.notes), random.Random(1)
        headers, command = encode_headers([label]), encode_command(DeleteTopic(1))
        unknown = command[:2] + b"\xea\x60" + command[4:]
        records = [
            unknown,
            encode_command(CommandChunk(0, 1, unknown)),
            encode_command(RaiseLevel(level + 2)),
            encode_command(RaiseLevel(-1)),
            b"",
        ]
        entries = [encode_entry([record], 0, headers) for record in records]
        zstd = EntryCodec(Compression("zstd")).encode_labelled([unknown * 99], 0, [label])
        # The client itself reads the length of a compressed entry's headers, in bytes 4 and 5.
        for entry, start in ((entries[0], 0), (zstd, 6)):
            places = range(start, len(entry))
            entries += [entry[:at] + rng.randbytes(1) + entry[at + 1 :] for at in places]
        offset = await log.append_entry(entries[0])
        await asyncio.gather(*map(log.append_entry, entries[1:]))
        scenario.gateways[1].kill()
        scenario.gateways[1].start()
        await scenario.settled()
        assert await produce((await scenario.leader("t")).connect(), batch("a")) == [0]
        brokers = [host.gateway.broker for host in scenario.gateways]
        for broker in brokers:
            await broker.catch_up()
        assert brokers[0].state == brokers[1].state
        assert (brokers[0], first.state.level, first.state.era) == (first, level, 1)
        assert f"skipping offset {offset} " in caplog.text

    play()


@scenario_test()
async def test_entries_of_no_stream_cause_no_warning(scenario, caplog):
    await (await scenario.log()).append(b"plain")
    await scenario.create("t")
    assert "skipping" not in caplog.text
