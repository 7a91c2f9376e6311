"""The bytes that an archiver writes and keeps when most records expire early."""

import random

import pytest

from tests.sim.archive.cluster import archive_test, read

pytestmark = pytest.mark.more

ENTRIES, RECORD_BYTES = 40, 1000


@archive_test()
async def test_expiry_of_most_records_costs_one_rewrite_of_the_others(scenario):
    log, rng = await scenario.archive_on(), random.Random(0)
    short, kept = log.stream("short"), log.stream("kept")
    await kept.create()
    await kept.retain(forever=True)
    for _ in range(ENTRIES):
        streams = [*[short] * 9, kept]
        await log.append_many([each.record(rng.randbytes(RECORD_BYTES)) for each in streams])
    await scenario.run_archive(log, purges=False)
    appended = 10 * ENTRIES * RECORD_BYTES
    await short.retain(size=appended // 20)
    for _ in range(3):
        await scenario.run_archive(log, purges=False)
    assert len(await read(log, "kept")) == ENTRIES
    live = len(await read(log, "kept", "short")) * RECORD_BYTES
    written = scenario.archivers[0].process.archive.publisher.bytes_written
    assert live < 0.2 * appended
    assert len(scenario.stored_bytes()) < 1.3 * live
    assert appended < written < 1.3 * appended
