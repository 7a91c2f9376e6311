"""The last example of docs/operate/resize.md runs under load, on loopback addresses."""

import asyncio
import re
import secrets
import shlex
import sys
import time

import pytest

import corfu
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.tools.cli.local.processes import Process, Program, stop_all
from corfu.types import Address
from tests.integration.manual.pages import blocks
from tests.integration.releases import old_prefix
from tests.integration.running import (
    DEADLINE_S,
    JOURNAL_MB,
    environment,
    healthy_status,
    program_output,
    run,
    run_json,
    until,
)
from tests.size import sized

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.timeout(600),
    pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses"),
]

*_, FIRST, START, FORMAT, COPIES, GROW, SHRINK = blocks("operate/resize.md", "sh")
PAUSE_S_MAX = 2.0
GAP_S = sized(0.05, 0.05, 0.01)


class Machines:
    def __init__(self, folder):
        self.folder = folder
        self.port = free_base_port(2)
        self.cluster = f"127.0.0.1:{self.port}"
        self.id = secrets.token_hex(8)
        self.running = {}
        self.prefix = ()
        """The words that select the last release, if it is used."""

    def script(self, text, number):
        """Adapt commands of the manual to this folder, to free ports and to small files."""
        text = text.replace("10.0.0.", "127.0.0.")
        text = re.sub(r":97(\d)0", lambda found: f":{self.port + int(found[1])}", text)
        text = re.sub(r"corfu-storage \w+", rf"\g<0> --journal-mb {JOURNAL_MB}", text)
        variables = {"N": number, "ID": self.id, "CORFU_CLUSTER": self.cluster}
        variables["PATH"] = environment(None)["PATH"]
        words = (f"{name}={value}" for name, value in variables.items())
        script = f"cd {shlex.quote(str(self.folder))}\n{text}"
        return *self.prefix, "env", *words, "sh", "-ec", script

    async def run(self, text, number=1):
        return await asyncio.to_thread(
            program_output, None, *self.script(text, number), seconds=200
        )

    async def start(self, number):
        servers = zip(("storage", "sequencer"), START.splitlines(), strict=True)
        for role, line in list(servers)[: 1 if number == 3 else 2]:
            address = Address(f"127.0.0.{number}", self.port + (role == "storage"))
            argv = self.script(f"exec {line}", number)
            program = Program(role, number, address, self.folder / f"{role}-{number}", argv)
            process = Process(program, self.folder / f"{program.name}.log")
            self.running.setdefault(number, []).append(process)
            await process.ready()

    async def add(self, *numbers):
        for number in numbers:
            await self.run(FORMAT, number)
            await self.start(number)
        await until(self.spares, lambda spares: spares >= set(numbers))

    async def spares(self):
        units = await run_json(self.cluster, "unit", "ls")
        return {unit["id"] for unit in units if unit["state"] == "spare"}

    async def stop(self, *numbers):
        await stop_all([process for number in numbers for process in self.running.pop(number)])

    async def shape(self):
        """Return the ids of the replicas, and the units of each chain in any segment."""
        await asyncio.to_thread(healthy_status, self.cluster, 2 * DEADLINE_S)
        layout = await run_json(self.cluster, "layout", "show")
        chains = {tuple(sorted(c)) for segment in layout["segments"] for c in segment["chains"]}
        return sorted(replica["id"] for replica in layout["replicas"]), sorted(chains)


class Load:
    """Writers of one stream each, and a follower of the whole log."""

    def __init__(self):
        self.records = {}
        self.followed = []
        self.pause_s = 0.0
        self.is_running = True

    async def append(self, log, name):
        data, began = secrets.token_bytes(500), time.monotonic()
        position = await log.stream(name).append(data)
        self.pause_s = max(self.pause_s, time.monotonic() - began)
        self.records[position] = name, data

    async def write(self, log, name):
        while self.is_running:
            await self.append(log, name)
            await asyncio.sleep(GAP_S)

    async def follow(self, log):
        async for record in log.follow(0):
            self.followed.append(record.data)

    async def wait_for_appends(self):
        count = len(self.records)
        await until(lambda: len(self.records) > count + 2 / GAP_S)

    def written(self, names="ab"):
        return [data for _, (name, data) in sorted(self.records.items()) if name in names]


async def resize(machines, load):
    await load.wait_for_appends()
    await machines.add(2, 3)
    await machines.run(COPIES)
    await machines.add(4, 5, 6)
    await machines.run(GROW)
    assert await machines.shape() == ([1, 2, 4, 5, 6], [(1, 2, 3), (4, 5, 6)])
    await load.wait_for_appends()
    output = await machines.run(SHRINK)
    await machines.stop(1, 2, 3)
    machines.cluster = ",".join(f"127.0.0.{number}:{machines.port}" for number in (4, 5, 6))
    assert machines.cluster in output
    assert await machines.shape() == ([4, 5, 6], [(4, 5, 6)])
    await load.wait_for_appends()


@pytest.mark.parametrize("is_upgraded", [False, True], ids=["new", "upgraded"])
async def test_cluster_grows_and_shrinks_under_load(tmp_path, is_upgraded):
    machines, load = Machines(tmp_path), Load()
    if is_upgraded:
        machines.prefix = old_prefix()
    try:
        await machines.run(FIRST)
        await machines.start(1)
        if is_upgraded:
            # The old cluster must have had an epoch, or it would count as a new one.
            await machines.run("corfu stream create a b")
            await machines.stop(1)
            machines.prefix = ()
            await machines.start(1)
        async with corfu.connect(machines.cluster, timeout=DEADLINE_S) as log:
            for name in "ab" * 100:
                await load.append(log, name)
        assert await machines.shape() == ([1], [(1,)])
        load.pause_s = 0.0
        async with corfu.connect(machines.cluster) as log, asyncio.TaskGroup() as tasks:
            follower = tasks.create_task(load.follow(log))
            writers = [tasks.create_task(load.write(log, name)) for name in "ab"]
            await resize(machines, load)
            load.is_running = False
            await asyncio.gather(*writers)
            await until(lambda: len(load.followed) >= len(load.records))
            follower.cancel()
        assert load.followed == load.written()
        async with corfu.connect(machines.cluster, timeout=DEADLINE_S) as log:
            assert [record.data async for record in log.scan(0)] == load.written()
            assert [record.data async for record in log.stream("a").scan()] == load.written("a")
        await run(machines.cluster, "chain", "check")
    finally:
        await machines.stop(*machines.running)
    for path in tmp_path.glob("*.log"):
        assert not re.search("Traceback|ALARM", path.read_text()), path.read_text()
    sys.stdout.write(f"the longest of {len(load.records)} appends took {load.pause_s:.2f} s\n")
    assert load.pause_s < PAUSE_S_MAX
