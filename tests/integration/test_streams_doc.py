"""The examples of docs/python/streams.md, and that of docs/python/porting.md, run as written."""

import asyncio
import sys

import pytest

import corfu
from tests.integration.manual import blocks, started
from tests.integration.running import local_cluster, program_output, until

pytestmark = [pytest.mark.processes, pytest.mark.more]

PRINTED = [
    [
        *((b"user-9", b"mug"), (b"user-9", b"tent")),
        *(("clicks", b"mug"), ("clicks", b"tent"), ("orders", b"tent")),
    ],
    [("confirm", b"tent")],
    [("insert", 2)],
    [("reserve", b"tent")],
    [("send", b"welcome"), ("send", b"reminder")],
]
"""By each snippet that has no end."""


async def first_printed(snippet, names, count):
    printed = []
    task = started(snippet, {**names, "print": lambda *values: printed.append(values)})
    await until(lambda: len(printed) >= count or task.done())
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    return printed


async def test_snippets_and_commands_of_the_manual_work_as_documented(tmp_path):
    async with local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=1) as cluster:
        async with corfu.connect(cluster.cluster) as log:
            names = {"corfu": corfu, "log": log}
            appending, *endless = blocks("python/streams.md", "python")
            await started(appending, names)
            for snippet, expected in zip(endless, PRINTED, strict=True):
                assert await first_printed(snippet, names, len(expected)) == expected
            assert [each.data async for each in log.stream("clicks.dead").scan()] == [b"mug"]
        commands = "".join(blocks("python/streams.md", "sh"))
        assert "mug\ntent\nlamp\n" in program_output(cluster, "sh", "-ec", commands)
        [program] = blocks("python/porting.md", "python")
        printed = program_output(cluster, sys.executable, "-c", program)
        assert printed == "b'account-7' b'250'\nb'account-7' b'990'\n"
