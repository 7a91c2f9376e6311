"""Test helpers: producers and group members in a simulated cluster."""

import asyncio

from corfu.messages import KeyHash, Shape
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from tests.sim.harness import play


def simulated(steps, **options):
    """Turn a function into a test with an open log that has the stream "s"."""

    def test():
        world = World(7, Options(chains=2, units_per_chain=1, **options))

        async def use(log):
            async with asyncio.timeout(120), await log.open():
                await log.stream("s").create()
                await steps(log, world)

        async def main():
            log, _, process = world.client()
            await process.run(asyncio.ensure_future, use(log))

        play(world, main())

    return test


async def produce(log, numbers, keys=1):
    stream = log.stream("s")
    return await log.append_many(
        [stream.record(b"%d" % n, key=b"%d" % (n % keys)) for n in numbers]
    )


def join(log, **more):
    return log.group("g", streams=["s"], **more)


async def rest(log, **more):
    """Return the numbers that a new member receives."""
    async with join(log, **more) as member:
        asyncio.get_running_loop().call_later(0.5, member.stop)
        return [int(record.data) async for record in member]


async def supervise(world, handle, is_finished, run="run", **arguments):
    """Run workers until `is_finished`, one at a time. Return how many `handle` has crashed."""

    async def work(log, crash):
        async with await log.open(), join(log) as member:
            await getattr(member, run)(lambda record: handle(record, crash), **arguments)

    for deaths in range(20):
        log, _, process = world.client()
        address = world.client_addresses[-1]

        async def crash(process=process, address=address):
            world.network.close(address)
            process.kill()
            await asyncio.Event().wait()

        task = process.run(asyncio.ensure_future, work(log, crash))
        while not (process.killed or is_finished()):
            assert not task.done(), task.result()
            await asyncio.sleep(0.5)
        if not process.killed:
            return deaths
    raise AssertionError("the workers keep dying")


async def letters(log):
    return [record async for record in log.stream("dead").scan()]


async def shape(log, partitions, hash_=KeyHash.MURMUR2, name="s"):
    await log.directory.open_gateways(log.internals.deadline(None))
    shapes = {name: Shape(partitions, hash_, False, partitions)}
    await log.directory.shape_streams(shapes, log.internals.deadline(None))
