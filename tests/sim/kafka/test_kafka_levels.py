"""The gateway level: upgrades, and records of `kafka:notes` that are not commands."""

import asyncio
import random

import pytest

from corfu.client.directory.gateway_level import POINTER_CELL, check_large_allowed, gateway_level
from corfu.cluster.kafka_gateways import name_in_label
from corfu.cluster.trim_holds import LIMIT_CELL, RELEASED
from corfu.errors import UsageError
from corfu.formats import schema
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.gateway.kafka.broker.checkpoints import CheckpointStore, request_deadline
from corfu.gateway.kafka.broker.upgrade import append_command, raise_level
from corfu.gateway.kafka.state.commands import CommandChunk, DeleteTopic, RaiseLevel, encode_command
from corfu.gateway.kafka.state.errors import NewerFormatError
from corfu.gateway.kafka.state.levels import COMPATIBLE_LEVEL, LATEST_LEVEL, member_label
from corfu.keys import Role
from corfu.messages import COMMANDS_STREAM, MEMBER_LABEL_MAX, Cell
from tests.sim.full_disk import fill_disk
from tests.sim.gateways import Scenario, scenario_test
from tests.sim.harness import play
from tests.sim.kafka_partitions import batch, broker_of, consume, produce
from tests.sim.stored_levels import stored_test

STORED = [("empty_topic_1", 1), ("empty_topic_2", 2)]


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
    found = name_in_label(label)
    assert (len(label) <= MEMBER_LABEL_MAX, name.startswith(found)) == (True, True)
    assert label == f"{found} level={LATEST_LEVEL}"


def test_cluster_without_gateways_needs_no_upgrade():
    async def main():
        log = await world.log()
        assert await raise_level(log) is None
        await check_large_allowed(log.directory, request_deadline(log))
        assert not await log.directory.has_gateways(request_deadline(log))

    world = Scenario(0)
    play(world, main())


@pytest.mark.more
@pytest.mark.parametrize(("name", "level"), STORED)
def test_gateways_that_start_together_raise_the_level_before_they_register(name, level):
    @stored_test(name)
    async def run(scenario):
        log = await scenario.log()
        assert await levels(scenario, log) == [level] * 2
        await scenario.start_gateways(3)
        await check_large_allowed(log.directory, request_deadline(log))
        pointer, _, *running = await levels(scenario, log)
        assert [pointer, *running] == [COMPATIBLE_LEVEL] * 4
        first, *others = (host.gateway.broker.state for host in scenario.gateways)
        assert others == [first] * 2
        assert (
            min(node.since for node in first.live_nodes()) >= first.level_offsets[COMPATIBLE_LEVEL]
        )
        assert await produce((await scenario.leader("t")).connect(), batch("a")) == [0]
        tail = await log.tail()
        assert (await raise_level(log), await log.tail()) == (COMPATIBLE_LEVEL, tail)

    run()


@pytest.mark.more
@pytest.mark.parametrize(("name", "level"), STORED)
def test_command_raises_the_level_without_a_gateway(name, level):
    @stored_test(name)
    async def run(scenario):
        log = await scenario.log()
        assert await raise_level(log) == level
        await check_large_allowed(log.directory, request_deadline(log))
        assert await levels(scenario, log) == [COMPATIBLE_LEVEL, level]
        tail = await log.tail()
        await scenario.start_gateways()
        assert broker_of(scenario).state.level_offsets[COMPATIBLE_LEVEL] == tail

    run()


@pytest.mark.more
@pytest.mark.parametrize("reached", [2, COMPATIBLE_LEVEL])
def test_upgrade_that_was_interrupted_is_completed_by_a_gateway(reached):
    @stored_test("empty_topic_1")
    async def run(scenario):
        log = await scenario.log()
        for level in range(2, reached + 1):
            await append_command(log, RaiseLevel(level), 0)
        with pytest.raises(UsageError, match="start a Kafka gateway"):
            await check_large_allowed(log.directory, request_deadline(log))
        await scenario.start_gateways()
        pointer, _, running = await levels(scenario, log)
        assert (pointer, running) == (COMPATIBLE_LEVEL, COMPATIBLE_LEVEL)

    run()


@pytest.mark.more
@stored_test("empty_topic_1")
async def test_gateway_raises_the_level_after_rebuilding_a_trimmed_state(scenario):
    log = await scenario.log()
    limit = (await log.directory.cells(request_deadline(log)))[LIMIT_CELL]
    released = Cell(LIMIT_CELL, limit.number + 1, schema.pack(RELEASED))
    await log.directory.raise_cell(released, request_deadline(log))
    await log.trim(await log.tail())
    await scenario.start_gateways(2)
    pointer, _, *running = await levels(scenario, log)
    assert ([pointer, *running], broker_of(scenario).state.era) == ([COMPATIBLE_LEVEL] * 3, 2)


@pytest.mark.more
@stored_test("with_keys_2", keys="on")
async def test_gateway_needs_no_admin_key_to_raise_the_level(scenario, monkeypatch):
    log, writer_key = await scenario.log(), scenario.client_key(Role.WRITER)
    assert await levels(scenario, log) == [2] * 2
    monkeypatch.setattr(scenario, "client_key", lambda role: writer_key)
    await scenario.start_gateways()
    pointer, _, running = await levels(scenario, log)
    assert (pointer, running) == (COMPATIBLE_LEVEL, COMPATIBLE_LEVEL)


@pytest.mark.more
@stored_test("large_append_1", unit_journal_bytes=256 << 10)
async def test_gateway_raises_the_level_and_serves_consumers_on_a_full_disk(scenario):
    log = await scenario.log()
    await fill_disk(scenario, log)
    await scenario.start_gateways()
    pointer, _, running = await levels(scenario, log)
    assert (pointer, running) == (COMPATIBLE_LEVEL, COMPATIBLE_LEVEL)
    assert [each.value for each in await consume(scenario)] == [b"first"]
    assert await produce(scenario, batch("a")) == ["KAFKA_STORAGE_ERROR"]


@pytest.mark.more
@stored_test("tables_2", archivers=1)
async def test_archiver_raises_the_level_when_it_writes_a_checkpoint(scenario):
    log = await scenario.archive_on()
    await scenario.run_archive(log)
    assert await levels(scenario, log) == [COMPATIBLE_LEVEL] * 2


@scenario_test()
async def test_pointer_of_a_newer_level_is_refused(scenario):
    log = await scenario.log()
    scenario.gateways[0].kill()
    cell = (await log.directory.cells(request_deadline(log)))[POINTER_CELL]
    newer = Cell(POINTER_CELL, cell.number + 1, (LATEST_LEVEL + 1).to_bytes(2) + b"any format")
    await log.directory.raise_cell(newer, request_deadline(log))
    with pytest.raises(NewerFormatError, match="upgrade corfu-log here"):
        await CheckpointStore(log).refresh()


async def append_garbage(log, level):
    """Append invalid and damaged commands, and return the offset of the first."""
    stream = await log.directory.find_stream(COMMANDS_STREAM, request_deadline(log))
    label, rng = Label(stream), random.Random(1)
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
    return offset


async def restart_second_and_compare(scenario, level):
    """Check that a gateway which replays the log again agrees with one that keeps running."""
    first = broker_of(scenario)
    scenario.gateways[1].kill()
    scenario.gateways[1].start()
    await scenario.settled()
    assert await produce((await scenario.leader("t")).connect(), batch("a")) == [0]
    brokers = [host.gateway.broker for host in scenario.gateways]
    for broker in brokers:
        await broker.catch_up()
    assert brokers[0].state == brokers[1].state
    assert (brokers[0], first.state.level, first.state.era) == (first, level, 1)


@scenario_test(2)
async def test_garbage_in_the_command_stream_is_skipped_alike_by_all_gateways(scenario, caplog):
    await scenario.create("t")
    offset = await append_garbage(await scenario.log(), LATEST_LEVEL)
    await restart_second_and_compare(scenario, LATEST_LEVEL)
    assert f"skipping offset {offset} " in caplog.text


@pytest.mark.more
@stored_test("empty_topic_1")
async def test_garbage_in_the_command_stream_at_level_1_is_skipped_alike(scenario, caplog):
    log = await scenario.log()
    offset, tail = await append_garbage(log, 1), await log.tail()
    await scenario.start_gateways(2)
    await restart_second_and_compare(scenario, COMPATIBLE_LEVEL)
    assert broker_of(scenario).state.level_at(tail) == 1
    assert f"skipping offset {offset} " in caplog.text


@scenario_test()
async def test_entries_of_no_stream_cause_no_warning(scenario, caplog):
    await (await scenario.log()).append(b"plain")
    await scenario.create("t")
    assert "skipping" not in caplog.text
