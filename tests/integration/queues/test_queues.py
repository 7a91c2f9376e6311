"""Work queues with real processes: failures, keys, the commands and the console."""

import asyncio
import json
import sys
from collections import Counter

import pytest

from corfu import AccessError, connect
from tests.integration.browser import CHROMIUM, browser
from tests.integration.consoles import console, get, shows
from tests.integration.redundancy import leader_process
from tests.integration.running import (
    SMALL_SHAPE,
    attempt,
    complaint,
    environment,
    local_cluster,
    run,
    until,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]

JOBS, POISON = 3000, 2500

WORKER = f"""
import os, signal, sys, time, corfu.sync
seen = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND)
with corfu.sync.connect() as log, log.queue("q", streams=["jobs"], tries=6, dead="dead") as queue:
    signal.signal(signal.SIGTERM, lambda *_: queue.stop())
    for job in queue:
        number = int(job.data)
        time.sleep(0.001)
        if number == {POISON}:
            os._exit(9)
        elif number % 100 == 1:
            job.reject()
        elif number % 10 == 2 and job.deliveries == 1:
            job.retry(after=0.2)
        else:
            os.write(seen, job.data + b"\\n")
            job.ack()
"""


@pytest.mark.long
async def test_no_job_is_lost_when_workers_a_unit_and_the_leader_are_killed(tmp_path):
    (seen := tmp_path / "seen").touch()
    workers, is_ending = {}, False
    dead = {n for n in range(JOBS) if n % 100 == 1 or n == POISON}

    def acked():
        return set(map(int, seen.read_bytes().split()))

    async def supervise(number):
        while not is_ending:
            argv, env = (sys.executable, "-c", WORKER, str(seen)), environment(cluster.cluster)
            workers[number] = await asyncio.create_subprocess_exec(*argv, env=env)
            await workers[number].wait()

    settings = ("member_dead_s=2",)
    async with (
        local_cluster(
            tmp_path / "log", chains=1, spares=1, settings=settings, failover=True
        ) as cluster,
        connect(cluster.cluster, compression="zstd", timeout=60) as log,
    ):
        jobs = log.stream("jobs")
        await jobs.append_many([jobs.record(b"%d" % n, delay=n / 300) for n in range(JOBS)])
        supervisors = [asyncio.create_task(supervise(number)) for number in range(3)]
        try:
            await until(lambda: len(acked()) > 200)
            workers[0].kill()
            await cluster.process("storage", 2).kill()
            await until(lambda: len(acked()) > 1000)
            await (await leader_process(cluster)).kill()
            letters = Counter()
            async for letter in log.stream("dead").follow(0, idle_timeout=90):
                letters[int(letter.data)] += 1
                if letters.keys() >= dead:
                    break
            await until(lambda: len(acked()) == JOBS - len(dead))
        finally:
            is_ending = True
            for worker in workers.values():
                if worker.returncode is None:
                    worker.terminate()
            await asyncio.gather(*supervisors)
        assert sorted([int(each.data) async for each in log.stream("dead").scan()]) == sorted(dead)


async def test_commands_and_the_console_show_reset_and_remove_a_queue(tmp_path):
    async def refusal(line):
        return complaint(await attempt(cluster, *line.split()))

    async def text(line):
        return " ".join((await run(cluster, *line.split())).split())

    async with (
        local_cluster(tmp_path / "log", **SMALL_SHAPE) as cluster,
        connect(cluster.cluster) as log,
    ):
        await log.stream("jobs").append(b"late", delay=3600)
        await log.stream("jobs").append_many([b"retried", b"done"])
        async with log.queue("mailer", streams=["jobs"], name="box-1") as queue:
            (await anext(queue)).retry(after=60)
            (await anext(queue)).ack()
            await queue.flush()
            (listed,) = json.loads(await text("queue ls -o json"))
            counts = [listed[name] for name in ("worker_count", "parked", "delayed", "retried")]
            assert (listed["name"], counts) == ("mailer", [1, 2, 2, 1])
            shown = await text("queue show mailer --jobs 1")
            assert "box-1" in shown
            assert "and 1 more" in shown
            assert "stop all workers first" in await refusal("queue drop mailer")
            assert "did you mean 'mailer'" in await refusal("queue show mail")
            assert "corfu queue reset" in await refusal("group reset mailer.queue --to end")
            running = await log.stream("jobs").append(b"running")
            await anext(queue)
            assert f"{running} running for " in await text("queue show mailer")
            jobs = json.loads(await text("queue show mailer -o json"))["jobs"]
            assert [each["running_s"] is None for each in jobs] == [False, True, True]
            async with console(cluster.cluster) as url:
                assert b'corfu_queue_delayed_jobs{queue="mailer"} 2' in await get(f"{url}/metrics")
                if CHROMIUM is not None:
                    async with browser(tmp_path / "profile") as page:
                        await page.open(f"{url}/#/queues")
                        await shows(
                            page, "#queues td:is(:first-child, :nth-child(6))", ["mailer", "2"]
                        )
                        cells = "#running td:nth-child(-n + 3)"
                        await shows(page, cells, ["mailer", str(running), "box-1"])
            assert "reset queue mailer, with 3" in await text("queue reset mailer --to beginning")
            job = await anext(queue)
            assert (job.data, job.deliveries) == (b"retried", 1)
        assert "dropped queue mailer" in await text("queue drop mailer")
        assert await text("queue ls -o json") == "[]"


async def test_workers_need_a_writer_key_and_allow_a_retention_of_the_log(tmp_path):
    async def with_key(line, key):
        return await attempt(cluster, *line.split(), "--key", key)

    async with local_cluster(tmp_path / "log", keys=True, **SMALL_SHAPE) as cluster:
        reader, writer = tmp_path / "reader", tmp_path / "writer"
        for file in (reader, writer):
            await with_key(f"key create {file.name} {file.name} --file {file}", cluster.key)
        async with connect(cluster.cluster, key=writer, compression="lz4") as log:
            await log.stream("jobs").append(b"job" * 1000)
            async with log.queue("q", streams=["jobs"]) as queue:
                (await anext(queue)).retry()
        assert (await with_key("retention set --time 7d --yes", cluster.key)).returncode == 0
        async with connect(cluster.cluster, key=reader) as log:
            with pytest.raises(AccessError):
                await log.queue("q", streams=["jobs"]).__aenter__()
        assert "admin key" in complaint(await with_key("queue reset q --to end", writer))
        async with connect(cluster.cluster, key=writer) as log:
            await log.queue("new", streams=["jobs"]).__aenter__()
            async with log.queue("q", streams=["jobs"]) as queue:
                assert (await anext(queue)).data == b"job" * 1000
