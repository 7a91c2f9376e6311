"""Test helpers: two simulated clusters, and a mirror between them."""

import asyncio
import contextlib

from corfu.tools.mirror.copier import Mirror
from corfu.tools.mirror.state import MirrorSpec
from tests.sim.archive import ArchiveScenario

SHOP = MirrorSpec(("carts", "sold", "stock"), ("seller",), "")


def play_both(test_body, *, gateways=(0, 0), archivers=0, chains=1):
    """Run `test_body(east, west)`. The archivers and the chains are those of `west`."""
    east = ArchiveScenario(gateways[0], archivers=0)
    west = ArchiveScenario(gateways[1], archivers=archivers, chains=chains, seed=2, loop=east.loop)

    async def whole(_):
        west.start()
        await west.settled()
        await test_body(east, west)
        west.check()

    east.play(whole)


def two_clusters(test_body):
    def test():
        play_both(test_body, chains=2)

    return test


async def opened(source, target, spec, name="east", warn=lambda _: None):
    logs = await source.log(), await target.log()
    mirror = Mirror(name, *logs, wall=lambda: 1 + source.loop.now, warn=warn)
    await mirror.open(spec)
    return mirror


@contextlib.asynccontextmanager
async def running(source, target, spec, name="east", warn=lambda _: None, **options):
    task = asyncio.create_task((await opened(source, target, spec, name, warn)).run(**options))
    try:
        yield task
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def contents(log, streams, prefix=""):
    records = [r async for r in log.scan(streams=[prefix + name for name in streams])]
    return [
        (r.stream.removeprefix(prefix), r.data, r.key, r.headers, r.time, r.slot) for r in records
    ]


async def sell_all(log, idle_timeout):
    async def sell(tx, record):
        tx.put(log.table("stock"), "n", str(int(await tx.get(log.table("stock"), "n", b"0")) + 1))
        tx.append("sold", record.data)
        await asyncio.sleep(0.03)

    async with log.group("seller", streams=["carts"], idle_timeout=idle_timeout) as member:
        await member.process(sell)
