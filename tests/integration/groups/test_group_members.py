"""Members of a group with real threads, signals and clocks."""

import asyncio
import signal
import subprocess
import sys
import threading
import time

import pytest

import corfu
from corfu.client import connecting
from tests.integration import running

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.xdist_group("group members")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("members")
    with running.small_cluster(folder / "log", "--set", "member_dead_s=2") as dev:
        with corfu.sync.connect(dev.cluster) as log:
            s = log.stream("s")
            s.append_many([s.record(b"%d" % n, key=b"%d" % (n % 10)) for n in range(100)])
        yield dev.cluster


def test_handler_that_blocks_the_loop_for_longer_than_a_lease_keeps_its_slots(cluster):
    async def main():
        async with corfu.connect(cluster) as log, log.group("blocks", streams=["s"]) as member:
            records = aiter(member)
            first = await anext(records)
            time.sleep(3)  # noqa: ASYNC251 - the point
            second = await anext(records)
            assert (second.data, second.fence) == (b"1", first.fence)

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_consumer_that_leaves_ends_all_its_tasks(cluster, kind):
    async def unrelated():
        await asyncio.sleep(running.DEADLINE_S)

    # Other tasks keep the shared threads running, whose end would cancel what is left.
    shared = connecting._HEARTBEAT_LOOP, connecting._QUEUE_LOOP
    cancels = [each.start(unrelated, lambda _: None) for each in shared]
    loops = [each._thread.loop for each in shared]
    try:
        async with corfu.connect(cluster) as log:
            async with getattr(log, kind)("leaves", streams=["s"]) as consumer:
                await anext(aiter(consumer))
                tasks = [task for loop in loops for task in asyncio.all_tasks(loop)]
            assert len(tasks) > len(shared)
            assert [t.get_coro().__name__ for t in tasks if not (t.done() or t.cancelling())] == [
                "unrelated"
            ] * 2
    finally:
        for cancel in cancels:
            cancel()


def test_sync_member_loops_and_runs_in_threads(cluster):
    seen, threads = [], set()

    def handle(record):
        threads.add(threading.current_thread())
        log.tail()
        seen.append(int(record.data))
        if len(seen) == 100:
            member.stop()
        assert record.data != b"50"

    with corfu.sync.connect(cluster) as log:
        with log.group("sync", streams=["s"]) as member:
            with pytest.raises(corfu.UsageError, match="cannot call an `async` function"):
                member.run(asyncio.sleep, dead="dead")
            for record in member:
                seen.append(int(record.data))
                if len(seen) == 10:
                    member.stop()
        with log.group("sync", streams=["s"]) as member:
            member.run(handle, parallel=4, dead="dead")
        assert [record.data for record in log.stream("dead").scan()] == [b"50"]
    assert sorted(seen, key=lambda n: n % 10) == sorted(range(100), key=lambda n: n % 10)
    assert len(threads) == 4


PROGRAMS = {
    "interrupted": """
with corfu.sync.connect() as log, log.group(name, streams=["s"]) as member:
    member.run(lambda record: record.data == b"7" and signal.raise_signal(signal.SIGINT))
""",
    "stopped": """
with corfu.sync.connect() as log, log.group(name, streams=["s"]) as member:
    signal.signal(signal.SIGTERM, lambda *_: member.stop())
    member.run(lambda record: record.data == b"6" and signal.raise_signal(signal.SIGTERM))
""",
    "forgotten": """
async def work(there):
    async with corfu.connect() as log, log.group(name, streams=["s"]) as member:
        async for record in member:
            if record.data == b"7":
                there.set()
                await asyncio.sleep(100)
async def main():
    task = asyncio.create_task(work(there := asyncio.Event()))
    await there.wait()
asyncio.run(main())
""",
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_exiting_program_commits_its_exact_cursor(cluster, name):
    script = f"import asyncio, corfu, signal\nname = {name!r}{PROGRAMS[name]}"
    ended = subprocess.run(
        [sys.executable, "-c", script],
        env=running.environment(cluster),
        capture_output=True,
        timeout=running.COMMAND_S_MAX,
        check=False,
    )
    if name == "interrupted":
        assert ended.returncode == -signal.SIGINT
    else:
        assert (ended.returncode, ended.stderr) == (0, b"")
    with corfu.sync.connect(cluster) as log, log.group(name, streams=["s"]) as member:
        assert next(iter(member)).data == b"7"


PROCESSING = """
import asyncio, corfu, signal, sys
kind, signals = sys.argv[1], int(sys.argv[2])
name = f"{kind}-{signals}"

def handle(tx, record):
    for _ in range(signals if record.data == b"7" else 0):
        signal.raise_signal(signal.SIGINT)
    tx.append(name, record.data)

async def handle_later(tx, record):
    handle(tx, record)
    await asyncio.sleep(0.001)

async def main():
    async with corfu.connect() as log, log.group(name, streams=["s"]) as member:
        await member.process(handle_later)

if kind == "async":
    asyncio.run(main())
with corfu.sync.connect() as log, log.group(name, streams=["s"]) as member:
    member.process(handle)
"""


@pytest.mark.parametrize("signals", [1, 2])
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_only_a_second_interrupt_ends_process_within_a_record(cluster, kind, signals):
    name = f"{kind}-{signals}"
    with corfu.sync.connect(cluster) as log:
        log.stream(name).create()
        ended = subprocess.run(
            [sys.executable, "-c", PROCESSING, kind, str(signals)],
            env=running.environment(cluster),
            capture_output=True,
            timeout=running.COMMAND_S_MAX,
            check=False,
        )
        committed = [int(record.data) for record in log.stream(name).scan()]
    assert ended.returncode == -signal.SIGINT, ended.stderr
    assert committed == list(range(len(committed)))
    assert len(committed) == 8 if signals == 1 else len(committed) < 8


FAILING = """
import asyncio, corfu, signal

async def handle(tx, record):
    signal.raise_signal(signal.SIGINT)
    raise ValueError("the signal has ended a subprocess")

async def main():
    async with corfu.connect() as log, log.group("failing", streams=["s"]) as member:
        await member.process(handle)

asyncio.run(main())
"""


def test_member_whose_handler_fails_after_an_interrupt_leaves_its_group(cluster):
    ended = subprocess.run(
        [sys.executable, "-c", FAILING],
        env=running.environment(cluster),
        capture_output=True,
        timeout=running.COMMAND_S_MAX,
        check=False,
    )
    assert ended.returncode == -signal.SIGINT, ended.stderr
    assert not running.json_of(cluster, "group", "show", "failing")["members"]
