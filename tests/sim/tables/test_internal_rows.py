"""Scans of the whole log and the console hide the rows of internal tables."""

import asyncio
import base64

import pytest

import corfu
from corfu.sequencer.handlers import guarded
from corfu.tools.cli.data.labelled_records import RecordLabeller
from corfu.tools.cli.data.reading import last_place
from corfu.tools.console.records import record_value, records_json
from tests.sim.archive.cluster import archive_test
from tests.sim.queues.workers import with_jobs, worker

pytestmark = pytest.mark.more

VISIBLE = [b"0", b"plain", b"row", b"0"]


async def with_dead_letter(scenario):
    """The dead letter shares its entry with rows of the queue."""
    log = await with_jobs(scenario, 1)
    await log.append(b"plain")
    await log.table("mine").put("key", b"row")
    async with worker(log, dead="dead") as queue:
        (await anext(aiter(queue))).reject()
    return await scenario.log()


async def visible(log):
    """Return the records of a scan, after comparing the other kinds of scan with it."""
    records = [each async for each in log.scan()]
    positions = [tuple(each.position) for each in records]
    assert [each async for batch in log.scan_batches() for each in batch] == records
    assert [each async for each in log.follow(corfu.EARLIEST, idle_timeout=1)] == records
    rows = (await log.to_arrow()).to_pylist()
    assert [(row["offset"], row["index"]) for row in rows] == positions
    assert [each async for each in log.scan(records[-1].position)] == records[-1:]
    return records


@archive_test()
async def test_read_hides_only_internal_rows_also_in_the_archive(scenario):
    admin = await scenario.archive_on()
    log = await with_dead_letter(scenario)
    for _ in range(2):
        assert len([each async for each in log.scan(raw=True)]) > len(VISIBLE)
        records = await visible(log)
        assert [each.data for each in records] == VISIBLE
        assert await last_place(log, 2, "raise") == records[-2].position
        labeller = RecordLabeller(log, pytest.fail, waits=False)
        batches = labeller.labelled(log.scan_batches())
        assert [each async for batch in batches for each in batch][-1].stream == "dead"
        await scenario.run_archive(admin)
        log = await scenario.log()


@archive_test(archivers=0)
async def test_console_shows_internal_rows_only_on_request(scenario):
    log = await with_dead_letter(scenario)
    shown = (await records_json(log, {}))["records"]
    assert [base64.b64decode(each["data"]) for each in shown] == VISIBLE
    for query in ({"raw": "true"}, {"stream": "queue:q"}):
        shown = (await records_json(log, query))["records"]
        row = next(each for each in shown if each["stream"] == "queue:q")
        value = await record_value(log, {"position": row["position"]})
        assert value == base64.b64decode(row["data"])


async def process(log, outputs):
    """Consume one record, and commit `outputs` in one entry with the group's done row."""

    async def handle(*arguments):
        (tx,) = (each for each in arguments if isinstance(each, corfu.Transaction))
        for number, data in enumerate(outputs):
            tx.append(log.stream(f"out{number % 2}"), data)

    await log.stream("in").append(b"in")
    async with log.group("g", streams=["in"], idle_timeout=1) as member:
        await member.process(handle)


@pytest.mark.parametrize("outputs", [[b"%d" % n for n in range(70)], [bytes(600_000)] * 2])
@archive_test(archivers=0)
async def test_outputs_stay_and_done_rows_are_hidden_after_the_group_is_removed(scenario, outputs):
    log = await scenario.log()
    await process(log, outputs)
    assert [each.data for each in await visible(log)] == [b"in", *outputs]
    await log.internals.backend.remove_group("g", log.internals.deadline(None))
    await log.table("dropped").put("key", b"row")
    await log.table("dropped").drop()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(guarded, "INTERNAL_IDS_PER_MESSAGE", 1)
        assert [each.data async for each in (await scenario.log()).scan()] == [b"in", *outputs]


@archive_test(archivers=0, replicas=3)
async def test_rows_are_hidden_without_a_leader(scenario):
    log = await with_dead_letter(scenario)
    tail = await log.tail()
    await asyncio.sleep(1)
    for host in list(scenario.replicas)[:2]:
        host.kill()
    await asyncio.sleep(3)
    assert [each.data async for each in log.scan(0, tail)] == VISIBLE


@archive_test(archivers=0)
async def test_no_row_is_delivered_while_no_replica_answers(scenario):
    log = await with_dead_letter(scenario)
    tail, (replica,), followed = await log.tail(), scenario.replicas, []

    async def follow():
        async for record in log.follow(0):
            followed.append(record.data)
            if len(followed) == len(VISIBLE):
                return

    await asyncio.sleep(1)
    replica.kill()
    following = asyncio.create_task(follow())
    with pytest.raises(corfu.UnavailableError):
        await anext(log.scan(0, tail, timeout=5))
    await asyncio.sleep(70)
    replica.start()
    await asyncio.wait_for(following, 60)
    assert followed == VISIBLE
