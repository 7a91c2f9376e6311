"""Transactions that increment a row, for the tests of conflicts and locks."""

import asyncio


async def increment(tx, table, pause_s=0, key="n"):
    value = int(await tx.get(table, key, b"0")) + 1
    if pause_s:
        await asyncio.sleep(pause_s)
    tx.put(table, key, str(value))
    return value


async def with_lock(log, other, then, **options):
    """Increment the row, with one conflict. The second attempt awaits `then` while it is locked."""
    calls = 0

    async def function(tx):
        nonlocal calls
        calls += 1
        await increment(tx, log.table("t"))
        if calls <= 2:
            await (other.transact(increment, other.table("t")) if calls == 1 else then())

    await log.transact(function, **options)
