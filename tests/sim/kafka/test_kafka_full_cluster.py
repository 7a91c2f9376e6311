"""No Kafka transaction keeps a full cluster full, and none is aborted without need."""

import asyncio

import pytest

from corfu.errors import AppendError, UnavailableError
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC, FencedError
from tests.sim.archive.cluster import archive_test, read
from tests.sim.gateways import scenario_test
from tests.sim.kafka_transactions import consumed, started
from tests.sim.shared_disks import Machine

pytestmark = [pytest.mark.more, pytest.mark.rule("full-cluster-aborts")]

HOUR_MS = 3_600_000
RECORD_BYTES = 20_000

small_files = archive_test(
    gateways=1,
    unit_journal_bytes=128 << 10,
    archiver={"file_bytes": 128 << 10, "reserve_bytes": 400 << 10},
)


def share_disk(scenario):
    hosts = scenario.units[0], scenario.archivers[0]
    return Machine(sum(each.disk.used_bytes for each in hosts) + (3 << 20), *hosts)


async def fill(scenario, log):
    with pytest.raises(AppendError, match="is full"):  # noqa: PT012
        for _ in range(1000):
            await log.stream("clicks").append(scenario.rng.randbytes(RECORD_BYTES), timeout=1)


async def check_room(log):
    await asyncio.sleep(5)
    for _ in range(10):
        await log.append(bytes(RECORD_BYTES))


@small_files
async def test_open_transaction_is_aborted_only_once_that_frees_space(scenario):
    log, old = await scenario.archive_on(), await started(scenario, "old", 2, HOUR_MS)
    await old.write(0, b"old")
    await log.stream("tiny").append(b"tiny")
    await asyncio.sleep(3)
    share_disk(scenario)
    for _ in range(50):
        await log.stream("clicks").append(scenario.rng.randbytes(RECORD_BYTES))
    young = await started(scenario, "young", 2, HOUR_MS)
    await young.write(1, b"young")
    await fill(scenario, log)
    with pytest.raises(UnavailableError, match="transactional id 'old'"):
        await log.stream("tiny").delete(timeout=30)
    state = scenario.gateways[0].gateway.broker.state
    assert set(state.transactions.open) == {"old", "young"}

    with pytest.raises(UnavailableError, match="transactional id 'young'"):
        await log.stream("clicks").delete(timeout=30)
    await check_room(log)
    await young.end(commits=True)
    with pytest.raises(FencedError):
        await old.end(commits=True)
    assert [each.data for each in await read(log, TOPIC)] == [b"young"]


@small_files
async def test_committed_transaction_is_copied_from_the_archive(scenario):
    log, producer = await scenario.archive_on(), await started(scenario, "a", 2, HOUR_MS)
    await asyncio.sleep(3)
    share_disk(scenario)
    records = []
    for _ in range(15):
        records.append(scenario.rng.randbytes(4000))
        await producer.write(0, records[-1])
        for _ in range(3):
            await log.stream("clicks").append(scenario.rng.randbytes(RECORD_BYTES))
    await fill(scenario, log)
    committing = asyncio.create_task(producer.end(commits=True))
    await asyncio.sleep(10)
    assert scenario.gateways[0].gateway.broker.state.transactions.uncopied
    committing.cancel()

    await log.stream("clicks").delete(timeout=90)
    await check_room(log)
    assert [each.data for each in await read(log, TOPIC)] == records
    assert list((await consumed(scenario)).values()) == records


@scenario_test(unit_journal_bytes=128 << 10)
async def test_trim_of_a_full_log_without_an_archive_aborts_the_transaction(scenario):
    log, producer = await scenario.log(), await started(scenario, "a", 2, HOUR_MS)
    await producer.write(0, b"open")
    Machine(scenario.units[0].disk.used_bytes + (1 << 20), scenario.units[0])
    await fill(scenario, log)
    await log.trim(await log.tail())
    await check_room(log)
