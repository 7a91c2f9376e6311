"""Writes ten times what a unit's disk holds, natively and through Kafka, while servers are killed.

    pytest -m long -s tests/integration/archive/test_archive_soak.py

Each unit has its own small file system in memory, which needs root.
"""

import asyncio
import contextlib
import itertools
import os
import random
import shutil
import time
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

import corfu
from corfu.archiver.stores.s3 import open_s3
from corfu.errors import AppendUnknownError, NotAppendedError, TrimmedError, UnavailableError
from tests.integration import s3
from tests.integration.archive.small_disk import mount
from tests.integration.archived_cluster import (
    WAIT_S_MAX,
    archived_cluster,
    evict_all,
    report_of,
    worker_process,
)
from tests.integration.redundancy import leader_process, whole
from tests.integration.running import DEADLINE_S
from tests.size import sized

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(900)]

seaweed, bucket = s3.seaweed, s3.bucket

MIB = 1 << 20
DISK_BYTES = sized(64, 64, 96) * MIB
TOTAL_BYTES = sized(2, 5, 10) * DISK_BYTES
BYTES_PER_S = 4 * MIB
RECORD_BYTES = 8192
KEYS = 101
RETENTION_S = 10
RETENTION_BYTES = 8 * MIB

POLICIES = {
    "by-time": ({"time": RETENTION_S}, {"retention.ms": RETENTION_S * 1000}, 10),
    "by-size": ({"size": RETENTION_BYTES}, {"retention.bytes": RETENTION_BYTES}, 5),
    "forever": ({"forever": True}, {"retention.ms": -1}, 1),
    "compacted": ({"compact": True}, {"cleanup.policy": "compact"}, 4),
}
"""The arguments of `retain`, the topic's configs, and the number of records in each round."""

ROUND_BYTES = 2 * RECORD_BYTES * sum(count for _, _, count in POLICIES.values())
ROUNDS = -(-TOTAL_BYTES // ROUND_BYTES)

_NOISE = random.Random(1).randbytes(2 * RECORD_BYTES)


def value_of(number):
    at = number % RECORD_BYTES
    return number.to_bytes(8) + _NOISE[at : at + RECORD_BYTES - 8]


def key_of(number):
    return b"%d" % (number % KEYS)


def number_of(key, value):
    number = int.from_bytes(value[:8])
    is_intact = (key, value) == (key_of(number), value_of(number))
    assert is_intact, f"record {number} has changed"
    return number


@dataclass
class Written:
    """What a stream was sent. Records are numbered from 0.

    Attributes:
        policy: A key of `POLICIES`.
        sent_at: When each record was sent.
        places: The position or the Kafka offset of each acknowledged record.
        unknown: The records whose append may or may not have taken effect.
    """

    policy: str
    sent_at: list = field(default_factory=list)
    places: dict = field(default_factory=dict)
    unknown: set = field(default_factory=set)

    def next_numbers(self):
        first, count = len(self.sent_at), POLICIES[self.policy][2]
        self.sent_at += [time.monotonic()] * count
        return range(first, first + count)

    def check(self, name, found, *, is_purged):
        """Check the (number, place) pairs that a reader has just received."""
        numbers = [number for number, _ in found]
        assert len(numbers) == len(set(numbers)), f"{name} has duplicates"
        known = [pair for pair in found if pair[0] not in self.unknown]
        is_in_place = known == sorted((number, self.places.get(number)) for number, _ in known)
        assert is_in_place, f"{name} has a record out of order, or at another position"
        missing = sorted(self._kept(found) - set(numbers))
        assert not missing, f"{name} lacks {len(missing)} records, from {missing[0]}"
        if is_purged and self.policy != "forever":
            most = {"by-time": 0, "by-size": 2 * RETENTION_BYTES // RECORD_BYTES, "compacted": KEYS}
            assert len(numbers) <= most[self.policy], f"{name} keeps {len(numbers)} records"

    def _kept(self, found):
        """Return the acknowledged records that the policy must have kept."""
        acknowledged = sorted(self.places)
        if self.policy == "forever":
            return set(acknowledged)
        if self.policy == "compacted":
            newest = {key_of(number): number for number in acknowledged}
            for number, place in found:
                rival = newest.get(key_of(number))
                if number in self.unknown and rival is not None and place > self.places[rival]:
                    del newest[key_of(number)]
            return set(newest.values())
        first = min((n for n, _ in found if n not in self.unknown), default=len(self.sent_at))
        if self.policy == "by-size":
            # The limit includes the records' overhead, and those with an unknown outcome.
            count = int(0.9 * RETENTION_BYTES) // RECORD_BYTES
            assert len(found) >= min(count, len(acknowledged))
            return {number for number in acknowledged if number >= first}
        since = time.monotonic() - RETENTION_S
        return {n for n in acknowledged if n >= first or self.sent_at[n] > since}


class Load:
    """A native writer and a Kafka producer, each with one stream for every policy."""

    def __init__(self, cluster, log):
        self.cluster, self.log = cluster, log
        self.native = {f"native-{policy}": Written(policy) for policy in POLICIES}
        self.kafka = {f"kafka-{policy}": Written(policy) for policy in POLICIES}
        self.rounds = self.refusals = 0
        self._failures = []
        self._settings = {"bootstrap.servers": cluster.kafka, "log_level": 0}
        patient = {"enable.idempotence": True, "message.timeout.ms": 0}
        self.producer = Producer({**self._settings, **patient, "reconnect.backoff.max.ms": 500})

    async def create(self):
        for name, written in self.native.items():
            await self.log.stream(name).create()
            await self.log.stream(name).retain(**POLICIES[written.policy][0])
        admin = AdminClient(self._settings)
        for name, written in self.kafka.items():
            configs = {key: str(value) for key, value in POLICIES[written.policy][1].items()}
            await asyncio.wrap_future(
                admin.create_topics([NewTopic(name, 1, config=configs)])[name]
            )

    async def write(self, rounds):
        """Write at most `BYTES_PER_S`, until this many rounds are acknowledged in all."""
        while self.rounds < rounds:
            due = time.monotonic() + ROUND_BYTES / BYTES_PER_S
            await self.write_round()
            await asyncio.sleep(due - time.monotonic())
        await self._drain(0)

    async def write_round(self):
        for name, written in self.kafka.items():
            for number in written.next_numbers():
                callback = self._on_delivery(written, number)
                self.producer.produce(name, value_of(number), key_of(number), on_delivery=callback)
        give_up = time.monotonic() + WAIT_S_MAX
        while not await self._append():
            self.refusals += 1
            assert time.monotonic() < give_up, f"appends fail: {await report_of(self.log)}"
        await self._drain(500)
        self.rounds += 1

    async def _append(self):
        """Append one entry with records of every native stream. Return True if that succeeded."""
        batch = [(name, n) for name, each in self.native.items() for n in each.next_numbers()]
        records = [self.log.stream(name).record(value_of(n), key=key_of(n)) for name, n in batch]
        try:
            positions = await self.log.append_many(records, timeout=5)
        except (NotAppendedError, AppendUnknownError, UnavailableError) as error:
            for name, number in () if isinstance(error, NotAppendedError) else batch:
                self.native[name].unknown.add(number)
            return False
        for (name, number), position in zip(batch, positions, strict=True):
            self.native[name].places[number] = position
        return True

    def _on_delivery(self, written, number):
        def delivered(error, message):
            if error is None:
                written.places[number] = message.offset()
            else:
                self._failures.append(error)

        return delivered

    async def _drain(self, left):
        give_up = time.monotonic() + WAIT_S_MAX
        self.producer.poll(0)
        while len(self.producer) > left:
            assert time.monotonic() < give_up, f"Kafka writes fail: {await report_of(self.log)}"
            await asyncio.sleep(0.02)
            self.producer.poll(0)
        assert not self._failures

    async def check(self, *, is_purged):
        """Read every stream natively or through Kafka, and the topics in both ways."""
        for name, written in sorted((self.native | self.kafka).items(), key=_expiring_first):
            if name in self.native:
                written.check(name, await self._scan(name), is_purged=is_purged)
                continue
            found = await asyncio.to_thread(self._consume, name)
            written.check(name, found, is_purged=is_purged)
            if is_purged:
                assert [n for n, _ in await self._scan(name)] == [n for n, _ in found]

    async def _scan(self, name):
        for _ in range(20):
            # Retention may overtake a reader.
            with contextlib.suppress(*([TrimmedError] if "-by-" in name else [])):
                records = self.log.stream(name).scan()
                return [(number_of(each.key, each.data), each.position) async for each in records]
        raise AssertionError(f"every scan of {name} was overtaken")

    def _consume(self, name):
        more = {"enable.partition.eof": True, "auto.offset.reset": "error", "check.crcs": True}
        found, give_up = [], time.monotonic() + WAIT_S_MAX
        with contextlib.closing(Consumer({**self._settings, **more, "group.id": "soak"})) as reader:
            reader.assign([TopicPartition(name, 0, OFFSET_BEGINNING)])
            while time.monotonic() < give_up:
                if (message := reader.poll(1)) is None:
                    continue
                if (error := message.error()) is None:
                    found.append((number_of(message.key(), message.value()), message.offset()))
                elif error.code() == KafkaError._PARTITION_EOF:
                    return found
                else:
                    assert (error.code(), "-by-" in name) == (KafkaError._AUTO_OFFSET_RESET, True)
                    found.clear()
                    reader.assign([TopicPartition(name, 0, OFFSET_BEGINNING)])
        raise AssertionError(f"{name} has no end after {len(found)} records")

    @property
    def forever_bytes(self):
        streams = self.native["native-forever"], self.kafka["kafka-forever"]
        return RECORD_BYTES * sum(len(each.sent_at) for each in streams)


def _expiring_first(item):
    return item[1].policy != "by-time"


@pytest.fixture
def small_disks(tmp_path):
    """A function that moves each unit of a new cluster to its own file system of `DISK_BYTES`."""

    def mount_all(cluster):
        for folder in [each.data for each in cluster.programs() if each.role == "storage"]:
            mount(stack, folder, DISK_BYTES // MIB)

    with contextlib.ExitStack() as stack:
        yield mount_all
    for folder in tmp_path.glob("log/archiver-?"):
        shutil.rmtree(folder)


@pytest.fixture(params=["folders", "s3"])
def store(request):
    """The URL of the archive's store, or "" for the archivers' folders."""
    return request.getfixturevalue("bucket") if request.param == "s3" else ""


def folder_bytes(folder):
    total = 0
    for path in folder.iterdir():
        with contextlib.suppress(FileNotFoundError):
            total += 0 if path.name == "reserve" else path.stat().st_size
    return total


def memory_bytes(pid):
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    return 0


async def measure(load, store, samples):
    """Sample the largest disk use and memory of each role, by quarter of the load.

    The archive's size excludes the records that are kept forever.
    """
    objects = open_s3(store) if store else None
    while True:
        now = {}
        if objects is not None:
            now["bucket"] = sum((await objects.sizes()).values()) - load.forever_bytes
        for process in load.cluster.processes:
            role, sizes = process.program.role, {"memory": memory_bytes(process.pid)}
            if role != "gateway":
                kept = load.forever_bytes if role == "archiver" and not store else 0
                sizes["disk"] = folder_bytes(process.program.data) - kept
            for kind, size in sizes.items():
                now[f"{role} {kind}"] = max(size, now.get(f"{role} {kind}", 0))
        for name, size in now.items():
            samples.setdefault(name, [[], [], [], []])[min(3, 4 * load.rounds // ROUNDS)].append(
                size
            )
        await asyncio.sleep(0.5)


async def kill_in_turn(load, kills):
    """Kill one process after another. Unit 1 and gateway 1 live, so that a leak would show."""
    cluster = load.cluster
    victims = itertools.cycle(("worker", "storage", "leader", "gateway"))
    for victim in victims:
        await asyncio.sleep(3)
        await whole(cluster)
        if load.rounds >= ROUNDS * 3 // 4 and len(kills) >= 4:
            return
        if victim == "worker":
            process = await worker_process(cluster, load.log)
        elif victim == "leader":
            process = await leader_process(cluster)
        else:
            process = cluster.process(victim, 2 + (victim == "storage") * (len(kills) // 4 % 2))
        assert not cluster.deaths()
        await process.kill()
        kills.append(victim)
        print(f"killed {process.program.name} in round {load.rounds} of {ROUNDS}")  # noqa: T201
        await asyncio.sleep(2)
        await cluster.restart(process)


def require_flat(samples):
    """Require that the last quarter needs little more than the middle ones."""
    for name, quarters in samples.items():
        medians = [sorted(each)[len(each) // 2] // MIB for each in quarters]
        peaks = [max(each) // MIB for each in quarters]
        print(f"{name}, MiB by quarter: medians {medians}, peaks {peaks}")  # noqa: T201
    if TOTAL_BYTES < 10 * DISK_BYTES:
        # The caches are still filling.
        return
    for name, (*_, second, third, last) in samples.items():
        # A leak of a fifth of the written bytes would exceed this.
        assert sorted(last)[len(last) // 2] <= max(second) + TOTAL_BYTES // 15, name
        assert max(last) <= 1.5 * max(second + third) + 16 * MIB, name


async def test_soak_keeps_disks_and_memory_flat_and_every_kept_record(
    tmp_path, small_disks, store, record_property
):
    shape = {"sequencers": 3, "replicas": 3, "archivers": 3, "gateways": 2}
    async with (
        archived_cluster(
            tmp_path / "log", **shape, store=store, prepare=small_disks, failover=True
        ) as cluster,
        corfu.connect(cluster.cluster, timeout=DEADLINE_S) as log,
    ):
        load, samples, kills, began = Load(cluster, log), {}, [], time.monotonic()
        await load.create()
        async with asyncio.TaskGroup() as tasks:
            measuring = tasks.create_task(measure(load, store, samples))
            tasks.create_task(kill_in_turn(load, kills))
            await load.write(ROUNDS)
            measuring.cancel()
            took_s = time.monotonic() - began
        await load.check(is_purged=False)
        await asyncio.sleep(began + took_s + RETENTION_S + 3 - time.monotonic())
        await evict_all(log)
        await load.check(is_purged=True)
        assert not cluster.deaths()
        stored = max(each.stored_bytes for each in (await report_of(log)).archivers)
        assert stored <= 1.1 * load.forever_bytes + 5 * RETENTION_BYTES
    require_flat(samples)
    written = f"{TOTAL_BYTES // MIB} MiB in {took_s:.0f} s on disks of {DISK_BYTES // MIB} MiB"
    record_property("figures", f"{written}, {len(kills)} kills, {load.refusals} failed appends")


async def test_full_units_accept_appends_again_when_the_archiver_returns(tmp_path, small_disks):
    async with (
        archived_cluster(tmp_path / "log", replicas=2, gateways=1, prepare=small_disks) as cluster,
        corfu.connect(cluster.cluster, timeout=DEADLINE_S) as log,
    ):
        load = Load(cluster, log)
        await load.create()
        await (archiver := cluster.process("archiver", 1)).kill()
        async with asyncio.TaskGroup() as tasks:
            writing = tasks.create_task(load.write(3 * DISK_BYTES // 2 // ROUND_BYTES))
            while load.refusals < 2:
                assert not writing.done()
                await asyncio.sleep(0.2)
            # Leave no room for a checkpoint of the gateway either.
            for size in (20_000, 1000, 1):
                with contextlib.suppress(NotAppendedError, AppendUnknownError):
                    while True:
                        await log.append(bytes(size), timeout=2)
            await cluster.restart(archiver)
        await load.check(is_purged=False)
