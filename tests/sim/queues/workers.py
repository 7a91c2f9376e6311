"""Test helpers: jobs and workers of a queue in a simulated cluster."""

from corfu.messages import GROUP_SLOTS
from corfu.queues.position_ranges import position_after
from corfu.queues.ranges import RANGE_KEYS, QueueRange, position_slot
from corfu.queues.table import QueueTable
from corfu.tools.mirror.groups import create_group
from corfu.types import Position


async def with_jobs(scenario, count, **options):
    log = await scenario.log()
    jobs = log.stream("jobs")
    await jobs.create()
    await jobs.append_many([jobs.record(b"%d" % n, key="hot", **options) for n in range(count)])
    return log


def worker(log, **options):
    return log.queue("q", **{"streams": ["jobs"], "idle_timeout": 3} | options)


async def ack_all(queue):
    return [int(job.data) async for job in queue if job.ack() is None]


async def letters_of(log):
    letters = log.stream("dead").scan()
    return [(each.data, dict(each.headers)["corfu.error"]) async for each in letters]


async def ack_one_half(log):
    """Store a queue in which the owner of half the slots has finished their jobs. Return those.

    The other slots have a cursor only in the group.
    """
    jobs, half = [each async for each in log.stream("jobs").scan()], GROUP_SLOTS // 2
    end = position_after(jobs[-1].position)
    cursors = [(0, half, end), (half, GROUP_SLOTS, Position(0, 0))]
    await create_group(log, "q.queue", ("jobs",), cursors)
    row = QueueRange(0, end, half, fence=1, worker=7, writes=1).encode()
    table = QueueTable(log.internals, "q")
    await table.create()
    await table.change(lambda change: change.rows.update({RANGE_KEYS[0]: row}))
    return [int(each.data) for each in jobs if position_slot(each.position) < half]
