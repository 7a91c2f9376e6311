"""Test helpers: two simulated clusters, and a mirror between them."""

import asyncio
import contextlib
import functools
import inspect

from corfu.gateway.core.tasks import run_until_first
from corfu.tools.mirror.copier import Mirror
from corfu.tools.mirror.promotion import Promotion
from corfu.tools.mirror.state import MirrorSpec
from corfu.tools.mirror.status import mirror_states, read_differences
from tests.sim.kinesis.site import KinesisScenario

SHOP = MirrorSpec(("carts", "sold", "stock"), ("seller",), "")


def play_both(test_body, *, gateways=(0, 0), archivers=0, chains=1, east_archivers=0, **options):
    """Run `test_body(east, west)`. The archivers and the chains are those of `west`."""
    east = KinesisScenario(gateways[0], archivers=east_archivers, **options)
    west = KinesisScenario(
        gateways[1], archivers=archivers, chains=chains, seed=2, loop=east.loop, **options
    )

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


async def opened(source, target, spec, name="east", warn=lambda _: None, is_admin=True, **choices):
    logs = await source.log(), await target.log()
    mirror = Mirror(name, *logs, warn=warn, is_admin=is_admin)
    await mirror.open(spec, **choices)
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


def mirror_test(**options):
    """Turn `async def test_x(east, west, ...)` into a test with the options of `play_both`."""

    def decorate(body):
        def test(**arguments):
            play_both(functools.partial(body, **arguments), **options)

        test.__signature__ = inspect.signature(functools.partial(body, None, None))
        return test

    return decorate


async def catch_up(source, target, spec=None, name="east", **options):
    """Run a mirror until it has caught up, and return its differences."""
    mirror = await opened(source, target, spec, name, **options)
    await run_until_first(mirror.run(), mirror.caught_up.wait())
    await mirror.store_cursor()
    for log in (mirror._source, mirror._target):
        await log.close()
    return await differences(target, name)


async def differences(target, name="east"):
    async with await target.log() as log:
        return await read_differences(log, name, (await mirror_states(log))[name])


async def promote(target, name="east"):
    """Promote a mirror, and return the names of its consumers, which must have no problem."""
    async with await target.log() as log:
        _, results = await Promotion(log, name).run()
    assert all(each.is_created and not each.problem for each in results), results
    return [each.name for each in results]


async def data_of(log, stream):
    return [record.data async for record in log.stream(stream).scan()]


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
