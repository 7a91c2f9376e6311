"""The console and `corfu read` hide the rows of internal tables, on a simulated cluster."""

import base64

import pytest

from corfu.tools.cli.clients.internal_rows import InternalRowFilter
from corfu.tools.cli.data.labelled_records import RecordLabeller
from corfu.tools.cli.data.reading import last_place
from corfu.tools.console.records import record_value, records_json
from tests.sim.archive import archive_test
from tests.sim.queues import with_jobs, worker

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
    batches = InternalRowFilter(log).filtered(log.scan_batches())
    return [each async for batch in batches for each in batch]


@archive_test()
async def test_read_hides_only_internal_rows_also_in_the_archive(scenario):
    admin = await scenario.archive_on()
    log = await with_dead_letter(scenario)
    for _ in range(2):
        assert len([each async for each in log.scan()]) > len(VISIBLE)
        records, rows = await visible(log), InternalRowFilter(log)
        assert [each.data for each in records] == VISIBLE
        assert await last_place(log, 2, "raise", rows=rows) == records[-2].position
        labeller = RecordLabeller(log, pytest.fail, waits=False)
        batches = labeller.labelled(rows.filtered(log.scan_batches()))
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
