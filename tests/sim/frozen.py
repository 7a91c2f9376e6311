"""Test helpers: simulated client processes whose threads all stop for a while."""

import asyncio


def start_process(scenario, work):
    """Run `work(log, process)` in a process that can be paused or killed."""

    async def main():
        return await work(await scenario.open_client(False)[0].open(timeout=20), process)

    process = scenario.loop.group("worker")
    return process.run(asyncio.create_task, main())


async def hold_the_gil(scenario, process, seconds):
    scenario.loop.call_soon(process.pause, context=scenario.network.context)
    scenario.loop.call_later(seconds, process.resume, context=scenario.network.context)
    await asyncio.sleep(0.001)
