"""Backlogs in the commands and the console, and the commands that change jobs."""

import asyncio
import json

import pytest

from corfu import connect
from tests.integration.browser import CHROMIUM, browser
from tests.integration.consoles import console, get, shows
from tests.integration.running import SMALL_SHAPE, attempt, local_cluster, run

pytestmark = [pytest.mark.processes, pytest.mark.more]


async def test_commands_and_console_count_cancel_and_replay_jobs(tmp_path):
    async def as_json(line):
        return json.loads(await run(cluster, *line.split(), "-o", "json"))

    async with (
        local_cluster(tmp_path / "log", **SMALL_SHAPE) as cluster,
        connect(cluster.cluster, compression="zstd") as log,
    ):
        jobs = log.stream("jobs")
        dead = await jobs.append(b"fails")
        async with (
            log.group("g", streams=["jobs"]),
            log.queue("q", streams=["jobs"], dead="dead") as queue,
        ):
            (await anext(queue)).reject()
        positions = await jobs.append_many([b"job"] * 5000)
        await jobs.append(b"late", delay=3600)
        assert "q jobs 0 5,000 0 1 1" in " ".join((await run(cluster, "queue", "ls")).split())
        assert [each["lag_records"] for each in await as_json("group ls")] == [5002, 5000]
        async with console(cluster.cluster) as url:
            metrics = b""
            async with asyncio.timeout(60):
                while b'corfu_queue_waiting_jobs{queue="q"} 5000' not in metrics:
                    await asyncio.sleep(0.1)
                    metrics = await get(f"{url}/metrics")
            if CHROMIUM is not None:
                async with browser(tmp_path / "profile") as page:
                    await page.open(f"{url}/#/queues")
                    await shows(
                        page,
                        "#queues td:nth-child(n + 4):nth-child(-n + 7)",
                        ["5,000", "0", "1", "1"],
                    )
                    await page.open(f"{url}/#/groups")
                    await shows(page, "#groups td:nth-child(5)", ["5,002", "5,000"])
        await as_json(f"queue cancel q {positions[7]} --dry-run")
        result = await attempt(cluster, *f"queue cancel q {dead} {positions[7]} -o json".split())
        results = [each["result"] for each in json.loads(result.stdout)["jobs"]]
        assert (result.returncode, results) == (1, ["finished", "cancelled"])
        for options, replayed in (("--dry-run", 1), ("", 1), ("", 0)):
            assert (await as_json(f"queue replay q {options}"))["replayed"] == replayed
        shown = await as_json("queue show q")
        assert (shown["waiting"], shown["dead"], shown["count_problem"]) == (5000, 0, None)
