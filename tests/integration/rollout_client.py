"""Programs that run beside a rolling restart, until their stdin is closed.

They also run with the last release. Clients that run at the same time need different prefixes.
"""

import asyncio
import os
import select
import sys
import time

import corfu

CLUSTER = os.environ["CORFU_CLUSTER"]


def is_stopped():
    return bool(select.select([sys.stdin], [], [], 0)[0])


def say(text):
    print(text, flush=True)  # noqa: T201


async def append(prefix="", pause_s=0.01):
    """Append with the default timeout and without retries, and then read everything back."""
    written, slowest_s, mark = [], 0, f"{prefix}rollout".encode()
    async with corfu.connect(CLUSTER) as log:
        start = await log.tail()
        say("appending")
        while not is_stopped():
            record, began = b"%s %500d" % (mark, len(written)), time.monotonic()
            written.append((await log.append(record), record))
            slowest_s = max(slowest_s, time.monotonic() - began)
            await asyncio.sleep(float(pause_s))
        read = [(each.position, each.data) async for each in log.scan(start, await log.tail())]
    assert written
    assert [each for each in read if each[1].startswith(mark)] == written
    say(f"{len(written)} appends, of which the slowest took {slowest_s:.2f} s")


async def pipeline(prefix="", pause_s=0.05):
    """Pass records through `process` and a queue. Each must be counted once, and become a job."""
    sent, done = [], set()
    async with corfu.connect(CLUSTER, timeout=60, compression="zstd") as log:
        inputs, outputs = log.stream(f"{prefix}inputs"), log.stream(f"{prefix}outputs")
        counts = log.table(f"{prefix}processed")
        await asyncio.gather(inputs.create(), outputs.create(), counts.create())

        async def count(tx, record):
            tx.put(counts, "all", str(int(await tx.get(counts, "all", b"0")) + 1))
            tx.append(outputs, record.data, key=record.key)

        async def work(queue):
            async for job in queue:
                done.add(job.data)
                job.ack()

        async with (
            log.group(f"{prefix}counter", streams=[inputs.name]) as member,
            log.queue(f"{prefix}worker", streams=[outputs.name]) as queue,
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(member.process(count))
            tasks.create_task(work(queue))
            say("appending")
            while not is_stopped() or done != set(sent):
                if not is_stopped():
                    sent.append(b"%d" % len(sent))
                    await inputs.append(sent[-1], key="k")
                await asyncio.sleep(float(pause_s))
            member.stop()
            queue.stop()
        assert [each.data async for each in outputs.scan()] == sent
        assert int(await counts.get("all")) == len(sent)
    say(f"{len(sent)} records were processed")


async def fill(megabytes):
    async with corfu.connect(CLUSTER, timeout=60) as log:
        for _ in range(int(megabytes)):
            await asyncio.gather(*(log.append(os.urandom(50_000)) for _ in range(20)))


async def copied():
    """Print the bytes that rebuilds copy. A replica's counter is reset by its restart."""
    from corfu.cluster.addresses import parse_addresses
    from corfu.tools.cli.common.connections import connect_admin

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
