"""Test helpers: queues with backlogs and dead letters."""

from tests.sim.queues.workers import ack_all, with_jobs, worker


async def counts(log, queue="q"):
    stats = await log.queue_stats(queue)
    return stats.waiting, stats.running, stats.delayed, stats.dead


async def create_queue(scenario):
    log = await with_jobs(scenario, 1)
    async with worker(log, idle_timeout=1) as queue:
        assert await ack_all(queue) == [0]
    return log


async def take(queue, count):
    return [await anext(aiter(queue)) for _ in range(count)]


async def reject_all(log, name="q"):
    """Return the records of the rejected jobs."""
    async with log.queue(name, streams=["jobs"], dead="dead", idle_timeout=1) as queue:
        return [job.record async for job in queue if job.reject() is None]


async def finish_all(log):
    async with worker(log) as queue:
        return sorted(await ack_all(queue))
