"""A default cluster on a small disk takes ten times its capacity, with only retentions set.

    pytest -m long -s tests/integration/archive/test_default_soak.py

It needs root, and takes about 20 minutes, because it shortens none of the servers' intervals.
"""

import asyncio
import contextlib
import random
import shutil
import time
from collections import defaultdict
from statistics import median

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

import corfu
from corfu.tools.lab.bench.stats.usage import memory_bytes
from tests.integration.archive.small_disk import mount
from tests.integration.ports import cluster_base_port
from tests.integration.running import DEADLINE_S, dev, require_no_traceback

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(3600)]

MIB = 1 << 20
DISK_MIB, COPIES = 1536, 3
RETENTION_S = 20
RECORD_BYTES, ROWS = 16 << 10, 500
EVENTS, MESSAGES, JOBS, PUTS = 24, 24, 8, 8
"""The records of each round."""

ROUND_S = 0.25
ROUNDS = 10 * DISK_MIB * MIB // COPIES // (RECORD_BYTES * (EVENTS + MESSAGES + JOBS + PUTS))


def value_of(number):
    return number.to_bytes(8) + random.Random(number).randbytes(RECORD_BYTES - 8)


def numbers_of(round_, count):
    return range(round_ * count, (round_ + 1) * count)


class Load:
    """Writers of events, a table, a queue and a topic. Any failed append fails the test."""

    def __init__(self, log, kafka):
        self.log, self.settings = log, {"bootstrap.servers": kafka}
        self.producer = Producer({**self.settings, "enable.idempotence": True})
        self.outcomes, self.finished_jobs = [], set()

    async def create(self):
        await self.log.table("rows").put("oldest", "kept")
        for name in ("events", "jobs"):
            await self.log.stream(name).create()
            await self.log.stream(name).retain(time=RETENTION_S)
        admin = AdminClient(self.settings)
        topic = NewTopic("topic", 1, config={"retention.ms": str(1000 * RETENTION_S)})
        await asyncio.wrap_future(admin.create_topics([topic])["topic"])

    async def write(self, round_):
        for number in numbers_of(round_, MESSAGES):
            self.producer.produce(
                "topic", value_of(number), on_delivery=lambda error, _: self.outcomes.append(error)
            )
        log = self.log
        await asyncio.gather(
            *(log.stream("events").append(value_of(n)) for n in numbers_of(round_, EVENTS)),
            *(log.stream("jobs").append(value_of(n)) for n in numbers_of(round_, JOBS)),
            *(log.table("rows").put(str(n % ROWS), value_of(n)) for n in numbers_of(round_, PUTS)),
        )
        assert not await asyncio.to_thread(self.producer.flush, DEADLINE_S)

    async def finish_job(self, job):
        self.finished_jobs.add(int.from_bytes(job.data[:8]))

    async def check(self, reader):
        """Check with a new client that the newest records and all rows are there."""
        assert self.outcomes == [None] * ROUNDS * MESSAGES
        with contextlib.closing(Consumer({**self.settings, "group.id": "soak"})) as consumer:
            consumer.assign([TopicPartition("topic", 0, last := ROUNDS * MESSAGES - 1)])
            assert (await asyncio.to_thread(consumer.poll, DEADLINE_S)).value() == value_of(last)
        rows = reader.table("rows")
        assert await rows.get("oldest") == b"kept"
        for number in range(ROUNDS * PUTS)[-ROWS:]:
            assert await rows.get(str(number % ROWS)) == value_of(number)
        async with asyncio.timeout(DEADLINE_S):
            while len(self.finished_jobs) < ROUNDS * JOBS:  # noqa: ASYNC110
                await asyncio.sleep(0.1)


def usage_mib(cluster):
    """Return the disk use of the cluster, and the largest memory of each role."""
    usage = {"disk": shutil.disk_usage(cluster.folder).used // MIB}
    for process in cluster.processes:
        role = process["role"]
        usage[role] = max(usage.get(role, 0), memory_bytes(process["pid"]) // MIB)
    return usage


async def write_and_measure(cluster):
    """Run the load. Return the samples of `usage_mib` in each quarter of it."""
    samples = defaultdict(lambda: [[], [], [], []])
    async with corfu.connect(cluster.cluster) as log, corfu.connect(cluster.cluster) as reader:
        load = Load(log, cluster.kafka)
        await load.create()
        async with log.queue("work", streams=["jobs"]) as queue, asyncio.TaskGroup() as tasks:
            tasks.create_task(queue.run(load.finish_job, parallel=JOBS))
            for round_ in range(ROUNDS):
                due = time.monotonic() + ROUND_S
                await load.write(round_)
                for name, mib in (usage := usage_mib(cluster)).items():
                    samples[name][4 * round_ // ROUNDS].append(mib)
                if round_ % 100 == 0:
                    print(f"round {round_} of {ROUNDS}, MiB: {usage}", flush=True)  # noqa: T201
                await asyncio.sleep(due - time.monotonic())
            await load.check(reader)
            queue.stop()
    return samples


def test_disk_use_and_memory_level_off(tmp_path):
    options = "--kafka-port", "0", "--base-port", str(cluster_base_port(9))
    with contextlib.ExitStack() as stack:
        mount(stack, tmp_path / "disk", DISK_MIB)
        cluster = stack.enter_context(dev(tmp_path / "disk" / "log", *options))
        samples = asyncio.run(write_and_measure(cluster))
        require_no_traceback(cluster.folder)
    medians = {name: [*map(median, quarters)] for name, quarters in samples.items()}
    print(f"medians by quarter, MiB: {medians}")  # noqa: T201
    for name, (_, second, _, last) in medians.items():
        assert last <= 1.1 * second + 8, name
