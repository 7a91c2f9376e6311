"""A mirror over an emulated link with a round trip of 80 ms, whose source cluster is killed."""

import asyncio
import contextlib
import itertools
from collections import Counter

import pytest

import corfu
from corfu.tools.lab.bench.emulated_hosts import Network, unavailable_reason
from corfu.tools.lab.bench.network_emulator import LinkProperties
from corfu.tools.lab.bench.peers.base import Setup
from corfu.tools.lab.bench.peers.corfu import CorfuServers
from corfu.types import SyncMode
from tests.integration.running import (
    DEADLINE_S,
    attempt,
    background,
    command,
    environment,
    kill_all,
    local_cluster,
    until,
)

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    # The other tests of this group check that no emulated host is left.
    pytest.mark.xdist_group("hosts"),
    pytest.mark.skipif(unavailable_reason() is not None, reason=str(unavailable_reason())),
]

PRODUCTS = 20
OUTPUTS_BEFORE_THE_KILL = 100


async def order(log):
    """Append numbered inputs faster than `sell` processes them in the source."""
    carts, numbers = log.stream("carts"), itertools.count()
    while True:
        batch = itertools.islice(numbers, 50)
        await carts.append_many(
            [carts.record(b"%d" % n, key=b"%d" % (n % PRODUCTS)) for n in batch]
        )


async def sell(log, prefix, where, pause_s, idle_timeout=None):
    """Give each input an output, and count the outputs of each key in a table."""
    counts = log.table(f"{prefix}counts")

    async def handle(tx, record):
        await asyncio.sleep(pause_s)
        tx.put(counts, record.key, b"%d" % (int(await tx.get(counts, record.key, b"0")) + 1))
        tx.append(f"{prefix}sold", record.data, key=record.key, headers={"where": where})

    streams = [f"{prefix}carts"]
    async with log.group(f"{prefix}seller", streams=streams, idle_timeout=idle_timeout) as member:
        await member.process(handle)


async def records(log, name):
    return [record async for record in log.stream(name).scan()]


async def kill_under_load(source, west, copy):
    """Run a producer, two members and the mirror, and kill the source while all are busy."""
    log = await corfu.connect(source.target["cluster"])
    await asyncio.gather(log.stream("carts").create(), log.stream("sold").create())
    await asyncio.gather(log.table("counts").create(), copy.stream("east.sold").create())
    tasks = [asyncio.create_task(order(log))]
    tasks += [asyncio.create_task(sell(log, "", b"east", 0.02)) for _ in range(2)]
    options = "--streams", "carts,sold,counts", "--groups", "seller"
    argv = command("mirror", "start", "east", "--from", source.target["cluster"], *options)
    output = west.folder / "mirror.log"
    try:
        with background(argv, output, env=environment(west)) as mirror:
            outputs = copy.stream("east.sold").follow(0, idle_timeout=DEADLINE_S)
            for _ in range(OUTPUTS_BEFORE_THE_KILL):
                await anext(outputs)
            await outputs.aclose()
            assert not any(task.done() for task in tasks)
            kill_all(source.pids()["log"])
            # The mirror still runs, and may have records to commit.
            assert mirror.poll() is None, output.read_text()
            promoted = await attempt(west, "mirror", "promote", "east")
            # It exits when it notices the promotion, which can be before the command returns.
            assert mirror.poll() is None or "mirror east was promoted" in output.read_text()
            return promoted
    finally:
        for task in tasks:
            task.cancel()
        await log.close(timeout=0.1)
        await asyncio.gather(*tasks, return_exceptions=True)


@contextlib.asynccontextmanager
async def distant_cluster(folder):
    """Run three replicas and one chain on an emulated host."""
    folder.mkdir()
    async with contextlib.AsyncExitStack() as stack:
        network = await Network(1, LinkProperties(round_trip_s=0.08)).create(stack)
        servers = CorfuServers(Setup(sync=SyncMode.OS, hosts=network.hosts * 3), folder)
        await servers.start(stack)
        yield servers


async def fail_over(folder):
    async with (
        distant_cluster(folder / "east") as source,
        local_cluster(folder / "west", sequencers=1, chains=1, replicas=1) as west,
        corfu.connect(west.cluster) as copy,
    ):
        promoted = await kill_under_load(source, west, copy)
        assert promoted.stdout.endswith(b"group east.seller is ready\n"), promoted

        async def sell_some():
            await sell(copy, "east.", b"west", 0, idle_timeout=3)
            return await copy.group_lag("east.seller")

        # On a busy machine, the idle timeout can end before the next record has been read.
        await until(sell_some, lambda lag: lag == 0)
        inputs, outputs = await records(copy, "east.carts"), await records(copy, "east.sold")
        return inputs, outputs, await copy.table("east.counts").items()


def test_every_copied_input_has_one_output_after_promotion(tmp_path):
    inputs, outputs, counts = asyncio.run(fail_over(tmp_path))
    assert [int(each.data) for each in inputs] == list(range(len(inputs)))
    assert sorted(int(each.data) for each in outputs) == list(range(len(inputs)))
    assert {key: int(count) for key, count in counts} == Counter(each.key for each in inputs)
    places = Counter(dict(each.headers)["where"] for each in outputs)
    assert places[b"east"] >= OUTPUTS_BEFORE_THE_KILL
    assert places[b"west"] > 0
