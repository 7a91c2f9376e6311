"""Six archivers with three copies share the CPU time. `pytest -m '' -s` prints the figures."""

import asyncio
import random

import confluent_kafka
import pytest

import corfu
from corfu.tools.lab.bench.stats.usage import cpu_s, memory_bytes
from tests.integration import s3
from tests.integration.archived_cluster import archived_cluster, evict_all, report_of
from tests.integration.running import DEADLINE_S

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(900)]

seaweed, bucket = s3.seaweed, s3.bucket

ROUNDS, SHARE_MAX = 120, 0.35


async def append_events(log, rng, calls):
    events = log.stream("events")
    batches = [[events.record(rng.randbytes(1000)) for _ in range(30)] for _ in range(calls)]
    await asyncio.gather(*map(log.append_many, batches))


async def update_rows(log, rng, rows):
    table = log.table("rows")
    new = {f"key{n}": rng.randbytes(400) for n in rng.sample(range(20_000), 1000)}
    rows |= new
    await asyncio.gather(*(table.put(key, value) for key, value in new.items()))


def produce(producer, rng):
    for n in range(2000):
        producer.produce("topic", rng.randbytes(1000), b"%d" % n)
    assert not producer.flush(DEADLINE_S)


@pytest.fixture
def store(request):
    """The URL of the archive's store, or "" for the archivers' folders."""
    return request.getfixturevalue("bucket") if request.param == "s3" else ""


@pytest.mark.parametrize(
    ("load", "store"),
    [("events", "folders"), ("mixed", "folders"), ("mixed", "s3")],
    indirect=["store"],
)
async def test_no_archiver_uses_much_more_than_its_share_of_the_cpu_time(tmp_path, load, store):
    is_mixed = load == "mixed"
    rng, rows = random.Random(1), {}
    async with (
        archived_cluster(
            tmp_path, archivers=6, copies=3, gateways=int(is_mixed), store=store, options=()
        ) as cluster,
        corfu.connect(cluster.cluster) as log,
    ):
        await report_of(log, lambda report: len(report.archivers) == 6)
        for name in ("events", "topic"):
            await log.stream(name).create()
        await log.stream("events").retain(size=100 << 20)
        producer = is_mixed and confluent_kafka.Producer({"bootstrap.servers": cluster.kafka})
        pids = [each.pid for each in cluster.processes if each.program.role == "archiver"]
        before = list(map(cpu_s, pids))
        for _ in range(ROUNDS):
            await append_events(log, rng, 100 if is_mixed else 300)
            if is_mixed:
                await update_rows(log, rng, rows)
                await asyncio.to_thread(produce, producer, rng)
        await evict_all(log)
        used = [cpu_s(pid) - earlier for pid, earlier in zip(pids, before, strict=True)]
        peak_mb = max(memory_bytes(pid, peak=True) for pid in pids) >> 20
        shares = sorted(round(each / sum(used), 3) for each in used)
        print(f"{sum(used):.1f} CPU seconds, shares {shares}, peak memory {peak_mb} MiB")  # noqa: T201
        assert max(shares) <= SHARE_MAX
        size = (await log.archive.usage(log.endpoint.now() + DEADLINE_S)).stored_bytes
        # The archivers report their sizes after the purge with their next heartbeats.
        await report_of(
            log, lambda r: store or round(sum(e.stored_bytes for e in r.archivers) / size) == 3
        )
        for key in list(rows)[:100]:
            assert await log.table("rows").get(key) == rows[key]
