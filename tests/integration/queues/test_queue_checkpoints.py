"""A worker of the last release shares a queue whose table has checkpoints."""

import sys

import pytest

import corfu
from tests.integration.releases import old_environment
from tests.integration.running import program_output

pytestmark = [pytest.mark.processes, pytest.mark.more]

OLD_WORKER = """
import sys, corfu.sync
with corfu.sync.connect(sys.argv[1]) as log, log.queue(sys.argv[2], streams=[sys.argv[2]]) as queue:
    for _ in range(10):
        (job := next(queue)).ack()
        print(int(job.data))
"""


async def test_older_worker_continues_after_a_checkpoint(shared_cluster):
    cluster = shared_cluster.cluster
    name, old = "checkpointed", old_environment()
    async with corfu.connect(cluster) as log:
        stream = log.stream(name)
        await stream.append_many([stream.record(b"later", delay=10_000)] * 3000)
        await stream.append_many([b"%d" % number for number in range(10)])
        async with log.queue(name, streams=[name], prefetch=False) as queue:
            for _ in range(10):
                await anext(aiter(queue))
    output = program_output(None, sys.executable, "-c", OLD_WORKER, cluster, name, env=old)
    assert sorted(map(int, output.split())) == list(range(10))
    async with corfu.connect(cluster) as log:
        stats = await log.queue_stats(name)
        assert (stats.waiting, stats.running, stats.delayed) == (0, 0, 3000)
        assert log.internals.tables.checkpoints[f"queue:{name}"].pointer.rows > 1000
