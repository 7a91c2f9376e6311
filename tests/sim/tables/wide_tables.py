"""Tables with more keys than a condition can list, and their busy writers."""

import asyncio
import contextlib

HASHES_MAX = 32
KEYS = [str(n) for n in range(2 * HASHES_MAX)]


@contextlib.asynccontextmanager
async def writing(write, tasks=2, pause_s=0):
    """Repeat a write in several tasks, so that one precedes every token request of the block."""
    is_running = True

    async def repeat():
        while is_running:
            await write()
            await asyncio.sleep(pause_s)

    await write()
    writers = asyncio.gather(*(repeat() for _ in range(tasks)))
    try:
        await asyncio.sleep(0.005)
        yield
    finally:
        is_running = False
        await writers


def fill(tx, table, prefix=""):
    for key in KEYS:
        tx.put(table, prefix + key, "1")


async def total(tx, table, keys=KEYS):
    return sum([int(await tx.get(table, key)) for key in keys])


async def two_logs(scenario, is_same_client=False):
    log = await scenario.log()
    for name in "tu":
        await log.transact(fill, log.table(name))
    return log, log if is_same_client else await scenario.log()
