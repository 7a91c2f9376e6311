"""Partitions that releases 0.3 to 0.5 have archived, without markers and aborted batches.

`tests/integration/released/store_partitions.py` has written the folders.
"""

import pytest

from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC, read_committed
from tests.integration.releases import disk_of, unpacked
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.archived_topics import consume
from tests.sim.kafka_transactions import started

pytestmark = pytest.mark.more

PARTITIONS = ((range(4), [2]), (range(4), [0]), (range(2), []), (range(1, 2), []))
"""The offsets of each partition, and those of its committed records."""


async def read_and_continue(scenario):
    producer = await started(scenario)
    for number, (offsets, committed) in enumerate(PARTITIONS):
        for start in offsets:
            expected = [offset for offset in committed if offset >= start]
            assert list(await consume(scenario, start, topic=TOPIC, partition=number)) == expected
            assert list(await read_committed(producer.client, number, start)) == expected
        assert await producer.write(number, b"new") == offsets.stop
    await producer.end(commits=True)
    for is_evicted in (False, True):
        if is_evicted:
            await scenario.run_archive(await scenario.log())
        for number, (offsets, committed) in enumerate(PARTITIONS):
            expected = dict.fromkeys(committed, b"committed") | {offsets.stop: b"new"}
            assert await read_committed(producer.client, number) == expected


@pytest.mark.parametrize("release", ["3368f5f5", "8c6af613", "52516c63"])
def test_consumers_reach_the_end_from_every_offset(release, tmp_path):
    folder, scenario = unpacked(f"{release}_partitions", tmp_path), ArchiveScenario(gateways=1)
    for host in (*scenario.replicas, *scenario.units, *scenario.archivers):
        host.disk.restore(disk_of(folder / host.name).copy())
    scenario.play(read_and_continue)
