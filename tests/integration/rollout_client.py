"""Programs that run beside a rolling restart, until their stdin is closed.

`append` and `fill` also run with release 3368f5f5.
"""

import asyncio
import os
import select
import sys
import time

import corfu
from corfu.addresses import parse_addresses

CLUSTER = os.environ["CORFU_CLUSTER"]


def is_stopped():
    return bool(select.select([sys.stdin], [], [], 0)[0])


def say(text):
    print(text, flush=True)  # noqa: T201


async def append():
    """Append with the default timeout and without retries, and then read everything back."""
    written, slowest_s = [], 0
    async with corfu.connect(CLUSTER) as log:
        start = await log.tail()
        say("appending")
        while not is_stopped():
            record, began = b"rollout %500d" % len(written), time.monotonic()
            written.append((await log.append(record), record))
            slowest_s = max(slowest_s, time.monotonic() - began)
            await asyncio.sleep(0.01)
        read = [(each.position, each.data) async for each in log.scan(start, await log.tail())]
    assert written
    assert [each for each in read if each[1].startswith(b"rollout")] == written
    say(f"{len(written)} appends, of which the slowest took {slowest_s:.2f} s")


async def fill(megabytes):
    async with corfu.connect(CLUSTER, timeout=60) as log:
        for _ in range(int(megabytes)):
            await asyncio.gather(*(log.append(os.urandom(50_000)) for _ in range(20)))


async def copied():
    """Print the bytes that rebuilds copy. A replica's counter is reset by its restart."""
    from corfu.tools.cli.clients.admin_client import connect_admin

    replicas, total, last = parse_addresses(CLUSTER), 0, {}
    async with connect_admin(replicas) as client:
        await client.health(CLUSTER, 10)
        while not is_stopped():
            for address, counts in (await client.counts(replicas)).items():
                now = counts.get("rebuild_copied_bytes", 0)
                before, last[address] = last.get(address, now), now
                total += now - before if now >= before else now
            await asyncio.sleep(0.5)
    say(total)


if __name__ == "__main__":
    asyncio.run(globals()[sys.argv[1]](*sys.argv[2:]))
