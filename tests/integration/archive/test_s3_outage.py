"""A cluster whose archive is in S3, while S3 fails. At the full size, an outage is ten minutes."""

import asyncio
import itertools
import random
import time

import pytest

import corfu
from corfu.archiver.stores.s3 import open_s3
from corfu.errors import ArchiveFileError, UnavailableError
from tests.integration import s3
from tests.integration.archived_cluster import archived_cluster, evict_all, report_of
from tests.integration.running import DEADLINE_S, attempt, dev, free_shape, run
from tests.integration.running import corfu as run_corfu
from tests.size import sized

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(1200)]

seaweed, bucket = s3.seaweed, s3.bucket

OUTAGE_S = sized(15, 60, 600)

OUTAGES = (
    (s3.CLOSE, "has closed the connection"),
    ((503, "SlowDown"), "limits the request rate"),
    (s3.HANG, "does not answer in time"),
)
"""The consecutive parts of the outage, each with the problem that the archiver must report."""


@pytest.fixture
def proxy(seaweed, bucket, monkeypatch):
    with s3.fault_proxy(monkeypatch, seaweed.port) as running:
        yield running


def payload(number):
    return random.Random(number).randbytes(1000)


async def append_forever(stream, positions):
    """Append 400 records a second. Any failed append ends the test."""
    for first in itertools.count(step=20):
        positions += await stream.append_many([payload(first + n) for n in range(20)])
        await asyncio.sleep(0.05)


async def require_all(stream, positions):
    count = len(positions)
    found = [(each.position, each.data) async for each in stream.scan()]
    is_complete = found[:count] == [(positions[n], payload(n)) for n in range(count)]
    assert is_complete


def reports(text):
    return lambda report: any(text in each.problem for each in report.archivers)


async def test_outage_stops_eviction_but_not_appends_and_loses_nothing(
    tmp_path, bucket, proxy, record_property
):
    options = *free_shape(), "--set", "sample_s=0.5", "--hot", "0"
    with dev(tmp_path / "log", *options, "--archive", "--store", f"{bucket}/shop") as cluster:
        async with corfu.connect(cluster.cluster, timeout=DEADLINE_S) as log:
            stream, positions = log.stream("orders"), []
            async with asyncio.TaskGroup() as tasks:
                appending = tasks.create_task(append_forever(stream, positions))
                await asyncio.sleep(1)
                await evict_all(log)
                before, began = len(positions), time.monotonic()
                await suffer_outage(log, proxy, cluster.cluster, positions)
                took_s, during = time.monotonic() - began, len(positions) - before
                proxy.fault = lambda: None
                await evict_all(log)
                await report_of(log, lambda report: not report.archivers[0].problem)
                appending.cancel()
            recovery_s = time.monotonic() - began - took_s
            assert during > 20 * OUTAGE_S
            await require_all(stream, positions)
    figures = f"outage {took_s:.0f} s, {during:,} records meanwhile, recovery {recovery_s:.0f} s"
    record_property("figures", figures)


async def suffer_outage(log, proxy, cluster, positions):
    marks = None
    for fault, text in OUTAGES:
        proxy.fault = lambda fault=fault: fault
        end = time.monotonic() + OUTAGE_S / len(OUTAGES)
        # Otherwise the worker would first try to write after a minute.
        await log.archive.request_run(log.endpoint.now() + DEADLINE_S)
        status = (await report_of(log, reports(text))).status
        marks = marks or status.archived
        await asyncio.sleep(end - time.monotonic())
        status = (await report_of(log)).status
        assert status.trim_mark <= status.archived == marks < positions[-1].offset
        for command in ("archive", "show"), ("status",):
            shown = await attempt(cluster, *command)
            assert text in " ".join((shown.stdout + shown.stderr).decode().split())
            assert s3.SECRET.encode() not in shown.stdout + shown.stderr
        assert (await log.stream("orders").read(positions[-1])).data


async def test_unreliable_store_and_new_archivers_lose_nothing(tmp_path, bucket, proxy):
    rng = random.Random(1)
    faults = [(500, "InternalError"), (503, "SlowDown"), s3.CLOSE, s3.TRUNCATE, *[None] * 8]
    async with (
        archived_cluster(tmp_path / "log", archivers=2, store=bucket) as cluster,
        corfu.connect(cluster.cluster, timeout=DEADLINE_S) as log,
    ):
        proxy.fault = lambda: rng.choice(faults)
        stream, positions = log.stream("orders"), []
        async with asyncio.TaskGroup() as tasks:
            appending = tasks.create_task(append_forever(stream, positions))
            await report_of(log, lambda report: report.status.number >= sized(10, 20, 60))
            appending.cancel()
        await evict_all(log)
        for id_ in (1, 2):
            await (archiver := cluster.process("archiver", id_)).kill()
            archiver.program.data.rename(tmp_path / f"old-archiver-{id_}")
            await cluster.restart(archiver)
        await require_all(stream, positions)


async def test_failed_read_names_the_outage_or_the_missing_file(tmp_path, bucket, proxy):
    async with (
        archived_cluster(tmp_path / "log", store=bucket) as cluster,
        corfu.connect(cluster.cluster, timeout=DEADLINE_S) as log,
    ):
        stream, store = log.stream("orders"), open_s3(bucket)
        positions = await stream.append_many([payload(n) for n in range(500)])
        await evict_all(log)
        sizes = await store.sizes()
        name = max(sizes, key=sizes.get)
        saved = await store.get(name, 0, sizes[name])
        proxy.fault = lambda: (403, "AccessDenied")
        with pytest.raises(UnavailableError, match="access is denied"):
            await anext(stream.scan(timeout=5))
        proxy.fault = lambda: None
        await store.delete(name)
        with pytest.raises(ArchiveFileError, match=name):
            await anext(stream.scan(timeout=5))
        await store.put(name, saved)
        await require_all(stream, positions)
        await report_of(log, lambda report: not report.archivers[0].missing_files)


async def test_wrong_bucket_leaves_the_archive_off(tmp_path, bucket):
    options = *free_shape(), "--store", "s3://no-such-bucket/shop"
    data = "--data", str(tmp_path / "log")
    refused = await asyncio.to_thread(run_corfu, "dev", *data, *options, "--", "true")
    assert refused.returncode
    assert "the bucket does not exist" in " ".join(refused.stderr.decode().split())
    with dev(tmp_path / "log", "--store", bucket) as cluster:
        assert bucket in await run(cluster.cluster, "archive", "show")
