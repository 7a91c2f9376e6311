"""The programs, snippets and commands of the guides in docs/python run as written."""

import asyncio
import re
import signal
import sys

import pytest

import corfu
from tests.integration.manual.pages import blocks, started
from tests.integration.running import (
    DEADLINE_S,
    background,
    environment,
    eventually,
    program_output,
    until,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]


def run_until_printed(cluster, program, expected, output):
    """Run a program that has no end, and press Ctrl-C once it has printed all `expected` lines."""
    (file := output.with_suffix(".py")).write_text(program)
    argv = sys.executable, "-u", file
    with background(argv, output, env=environment(cluster)) as process:
        eventually(output.read_text, lambda text: expected <= set(text.splitlines()))
        process.send_signal(signal.SIGINT)
        process.wait(DEADLINE_S)


async def check_snippet(snippet, names, *expected, ends=False):
    printed = []
    task = started(snippet, {**names, "print": lambda *values: printed.append(values)})
    if ends:
        await task
    else:
        await until(lambda: len(printed) >= len(expected) or task.done())
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    assert printed == list(expected)


def run_commands(cluster, page):
    return program_output(cluster, "sh", "-ec", "".join(blocks(page, "sh")))


async def test_guide_to_streams(shared_cluster):
    program, atomic, submit, follow, by_key = blocks("python/streams.md", "python")
    assert program_output(shared_cluster, sys.executable, "-c", program) == "b'user-9' b'mug'\n"
    async with corfu.connect(shared_cluster.cluster) as log:
        names = {"corfu": corfu, "log": log, "clicks": log.stream("clicks")}
        await started(atomic + submit, names)
        assert len(set(names["positions"])) == 1000
        records = ("clicks", b"mug"), ("clicks", b"tent"), ("orders", b"tent")
        await check_snippet(follow.replace("=5", "=None"), names, *records)
        await check_snippet(by_key, names, ([b"mug", b"tent"],), ends=True)
    assert "mug\ntent\nlamp\n" in run_commands(shared_cluster, "python/streams.md")


async def test_guide_to_groups(shared_cluster, tmp_path):
    program, retries, batches = blocks("python/groups.md", "python")
    # A reader of the quick start already has its group, with other streams.
    quick_start = "".join(blocks("start/quick-start.md", "python"))
    assert re.findall(r'log\.group\("\w+"', program)[0] not in quick_start
    run_until_printed(
        shared_cluster, program, {"confirm b'mug'", "confirm b'tent'"}, tmp_path / "output"
    )
    async with corfu.connect(shared_cluster.cluster) as log:
        await check_snippet(retries, {"log": log}, ("reserve", b"tent"))
        assert [each.data async for each in log.stream("stock.dead").scan()] == [b"mug"]
        await check_snippet(batches, {"log": log}, ("insert", 2))
    assert "warehouse" in run_commands(shared_cluster, "python/groups.md")


async def test_guide_to_queues(shared_cluster, tmp_path):
    program, loop, converter, backlog = blocks("python/queues.md", "python")
    sent = {"send b'welcome'", "send b'reminder'"}
    run_until_printed(shared_cluster, program, sent, tmp_path / "output")
    run_until_printed(shared_cluster, converter, {"convert b'welcome'"}, tmp_path / "converted")
    async with corfu.connect(shared_cluster.cluster) as log:
        await check_snippet(loop, {"log": log}, ("audit", b"welcome", 2))
        printed = ("cancelled", True), ("dead", 0, "replayed", 0)
        await check_snippet(backlog, {"log": log}, *printed, ends=True)
    assert "auditor" in run_commands(shared_cluster, "python/queues.md")


@pytest.mark.parametrize(
    ("page", "printed"),
    [
        ("python/porting.md", "b'account-7' b'250'\nb'account-7' b'990'\n"),
        ("python/transactions.md", "True\nFalse\n"),
        ("reference/api.md", " b'hello'\n"),
    ],
)
def test_first_program_of_a_page(shared_cluster, page, printed):
    program = blocks(page, "python")[0]
    assert program_output(shared_cluster, sys.executable, "-c", program).endswith(printed)


def test_guide_to_the_embedded_log(tmp_path):
    def python(*arguments):
        return program_output(None, sys.executable, *arguments, cwd=tmp_path)

    for text in blocks("python/embedded.md", "python"):
        (tmp_path / text.split()[1]).write_text(text)
    assert python("notes.py") == "[b'hello']\n"
    assert python("cleanup.py") == "[]\n"
    assert python("notes.py") == "[b'hello', b'hello']\n"
    assert "2 passed" in python("-m", "pytest", "--basetemp=temporary", "test_billing.py")
