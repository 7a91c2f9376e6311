"""Test helpers: jobs and workers of a queue in a simulated cluster."""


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
    """Finish the jobs of half the slots. The owner of the others leaves without sharing them."""

    other = worker(log)
    other._context.membership.leased_ranges = lambda _slots: []
    async with other, worker(log) as queue:
        return await ack_all(queue)
