"""Test harness: random writes and faults, after which indexed reads must equal a full scan.

The full scan has no filter, so it uses no index. Tables and conditions are also compared with what
was written, which does not depend on any read.
"""

import asyncio
import random
from collections import Counter
from contextlib import aclosing, suppress
from dataclasses import fields, replace
from typing import NamedTuple

from msgspec import structs

import corfu
from corfu.client.settings import ClientSettings
from corfu.formats.batches import Codec, make_batch
from corfu.formats.compression import Compression
from corfu.gateway.kafka import messages as m
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.checks.recovery import wait_for_redundancy
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.lab.sim.clients.indexes import damage_index_files, with_index_settings
from tests.sim.archive.cluster import SETTINGS, ArchiveScenario
from tests.sim.gateways import OPTIONS

PLAIN_STREAMS = ("busy", "quiet", "topic")
GUARDED, TABLE = "events", "rows"
KEYS = (b"", b"\x00", b"long" * 100, *(b"k%d" % number for number in range(25)))
LARGE_KEY = bytes(range(256)) * 270
"""A key that does not fit in the labels of an entry, and so needs a large append."""

ROWS = (b"", *(b"row-%d" % number for number in range(15)))
PARTITIONS = 3


class Found(NamedTuple):
    position: corfu.Position
    key: bytes | None
    data: bytes


def found(record):
    return Found(record.position, record.key, record.data or b"")


def describe_difference(call, result, expected):
    got, wanted = ([str(each.position) for each in some] for some in (result, expected))
    return f"{call} differs from a full scan: {got} instead of {wanted}"


def new_scenario(seed, *, archive, kafka, native_share, chains=None):
    rng = random.Random(f"cluster-{seed}")
    client = ClientSettings(
        part_bytes=8000,
        compression=Compression(rng.choice((None, "zstd", "lz4"))),
        read_bytes=rng.choice((2000, 60_000)),
    )
    options = replace(
        OPTIONS,
        archiver=structs.replace(
            SETTINGS, file_bytes=20_000, block_bytes=rng.choice((300, 4000)), merge_files=3
        ),
        chains=chains or rng.choice((1, 2)),
        units_per_chain=2,
        native_share=native_share,
        client=client,
        sequencer=SequencerSettings(written_hashes_max=rng.choice((2, 65_536)), sample_s=0.5),
        unit_journal_bytes=128 << 10,
        datagram_bytes_max=32 << 10,
        change_gap_s=0.2,
        boot_grace_s=1.0,
    )
    options = with_index_settings(options, rng)
    options = replace(options, key_hash_bits=64 if native_share else rng.choice((2, 64)))
    given = {each.name: getattr(options, each.name) for each in fields(options)}
    given |= {"archivers": int(archive), "archiver": structs.asdict(options.archiver)}
    return ArchiveScenario(**given | {"gateways": int(kafka)}, seed=seed)


class Comparison:
    """One run. `counts` has the numbers of damaged files and of compared results."""

    def __init__(self, scenario):
        self.scenario = scenario
        self.rng = random.Random(f"steps-{scenario.seed}")
        self.counts = Counter()
        self.rows = {}
        self.last_events = {}
        """The offset of each key's last record in the guarded stream."""
        self.deleted_events = set(KEYS)
        """The keys whose last record there is a tombstone, or that have none."""
        self.is_compacted = False
        self.starts = Counter()
        """The offset below which each stream was trimmed."""

    async def run(self, chosen_steps=()):
        scenario, steps = self.scenario, [self.crash, self.rebuild_unit, self.damage_indexes]
        self.writer, self.warm = await scenario.log(), await scenario.log()
        if scenario.gateways:
            await scenario.create("topic", PARTITIONS)
        for name in PLAIN_STREAMS:
            await self.writer.stream(name).create()
        await guarded_stream(self.writer, GUARDED)
        if scenario.archivers:
            await scenario.archive_on(hot_s=3600)
            steps += [self.evict, self.compact, self.trim_stream, self.damage_indexes]
        self.rng.shuffle(steps)
        # A trim of the log makes the table unreadable, so it comes late.
        for step in chosen_steps or (*steps, self.trim_log, self.crash):
            await self.write_and_follow()
            await step()
            # The reads run before, during or after the rebuild of the indexes.
            await asyncio.sleep(self.rng.choice((0, 0.1, 2)))
            async with await scenario.log() as cold:
                await self.compare(cold, f"after {step.__name__}")
            scenario.check()
        await self.wait_for_indexes()

    async def wait_for_indexes(self):
        """Wait until the servers have rebuilt what they know to be missing."""
        scenario = self.scenario
        for _ in range(60):
            await asyncio.sleep(1)
            units = [host.process.core.stream_index.counts() for host in scenario.units]
            missing = [each["unindexed_offsets"] for each in units]
            if scenario.archivers:
                missing.append(
                    (await self.writer.archive.usage(scenario.deadline())).unindexed_files
                )
            if not any(missing):
                return
        raise AssertionError(f"the units and the archive have not indexed {missing}")

    # Writes.

    def any_key(self):
        """Draw a key. The first ones are frequent, and the last ones are in few files."""
        return KEYS[int(len(KEYS) * self.rng.random() ** 2)]

    def new_data(self):
        self.counts["records"] += 1
        return b"%d " % self.counts["records"] + b"." * self.rng.choice((0, 50, 900))

    def new_record(self, stream, key):
        data = None if self.rng.random() < 0.1 else self.new_data()
        return self.writer.stream(stream).record(data, key=key, headers={"stream": stream})

    async def write_and_follow(self):
        """Write to all streams, while a follower of one key waits at the tail."""
        rng, key, start = self.rng, self.any_key(), await self.writer.tail()
        stream = self.warm.stream(rng.choice(PLAIN_STREAMS))
        followed, end = [], stream.record(b"end", key=key, headers={"stream": stream.name})

        async def follow():
            async with aclosing(stream.follow(start, key=key)) as records:
                while not followed or followed[-1].data != end.data:
                    followed.append(found(await anext(records)))

        following = asyncio.create_task(follow())
        writes = self.append, self.produce, self.put_row, self.append_event, self.append_large
        weights = 20, 4 * len(self.scenario.gateways), 8, 5, 0.3
        for write in rng.choices(writes, weights, k=50):
            await write()
        await self.writer.append_many([end])
        with suppress(TimeoutError):
            await asyncio.wait_for(following, 30)
        expected = [each for each in (await self.full_scan(start))[stream.name] if each.key == key]
        assert followed == expected, describe_difference(f"follow of {key}", followed, expected)

    async def append(self):
        rng = self.rng
        streams = rng.choices(PLAIN_STREAMS, (20, 1, 3), k=rng.choice((1, 1, 3, 12)))
        records = [
            self.new_record(each, None if rng.random() < 0.1 else self.any_key())
            for each in streams
        ]
        await self.writer.append_many(records + [b"plain"] * (rng.random() < 0.2))

    async def append_large(self):
        records = [self.new_record("busy", LARGE_KEY), self.new_record("quiet", self.any_key())]
        await self.writer.append_many(records)

    async def produce(self):
        """Produce a Kafka batch to a random partition, as a custom partitioner may."""
        rng, kind = self.rng, m.ProduceRequest
        headers = (("stream", b"topic"),)
        rows = [(self.any_key(), self.new_data(), headers, 1000) for _ in range(rng.randint(1, 4))]
        batch = make_batch(rows, codec=rng.choice((Codec.NONE, Codec.GZIP)))
        topic = kind.Topic("topic", [kind.Partition(rng.randrange(PARTITIONS), memoryview(batch))])
        reply = await self.scenario.ask(kind(None, -1, 30_000, [topic]))
        # After a crash, the gateway refuses batches until it leads the partition again.
        self.counts["batches"] += not reply.responses[0].partition_responses[0].error_code

    async def put_row(self):
        rng = self.rng
        table, key = rng.choice((self.writer, self.warm)).table(TABLE), rng.choice(ROWS)
        value = self.rows[key] = None if rng.random() < 0.25 else self.new_data()
        await (table.delete(key) if value is None else table.put(key, value))

    async def append_event(self, log=None, key=None, since=None):
        key = self.any_key() if key is None else key
        stream = (log or self.writer).stream(GUARDED)
        data = None if self.rng.random() < 0.2 else self.new_data()
        position = await stream.append(
            data, key=key, headers={"stream": GUARDED}, unchanged_since=since
        )
        self.last_events[key] = position.offset
        (self.deleted_events.add if data is None else self.deleted_events.discard)(key)

    # Faults and deletions.

    async def crash(self):
        hosts = [*self.scenario.hosts, *self.scenario.archivers]
        for host in self.rng.sample(hosts, self.rng.randint(2, len(hosts))):
            self.rng.choice((host.kill, host.cut_power))()
            host.start()

    async def rebuild_unit(self):
        """Replace the disk of a tail unit, which then gets old and new entries interleaved."""
        scenario = self.scenario
        await wait_for_redundancy(scenario)
        chain = self.rng.choice(scenario.states()[0].active.open_segment.chains)
        scenario.wipe(host := scenario.units[chain[-1] - 1])
        host.start()
        await self.write_and_follow()
        await wait_for_redundancy(scenario)

    async def damage_indexes(self):
        await asyncio.sleep(3)
        for host in (*self.scenario.units, *self.scenario.archivers):
            self.counts["damaged files"] += damage_index_files(host, self.rng)

    async def evict(self):
        await self.scenario.run_archive(self.writer)

    async def compact(self):
        self.is_compacted = True
        for name in ("busy", "topic", GUARDED):
            await self.writer.stream(name).retain(compact=True, tombstones=1)
        await self.evict()

    async def trim_stream(self):
        name, offset = self.rng.choice(PLAIN_STREAMS), self.rng.randrange(await self.writer.tail())
        self.starts[name] = await self.writer.stream(name).trim(offset, force=True)

    async def trim_log(self):
        mark = await self.writer.trim(self.rng.randrange(await self.writer.tail() // 2), force=True)
        self.starts |= Counter(dict.fromkeys((*PLAIN_STREAMS, GUARDED, TABLE), mark))

    # Comparisons.

    async def full_scan(self, start=corfu.EARLIEST):
        """Return each stream's records, from a new client's scan without a filter."""
        streams = {name: [] for name in (*PLAIN_STREAMS, GUARDED, TABLE)}
        async with await self.scenario.log() as log:
            async for record in log.scan(start):
                if name := dict(record.headers).get("stream"):
                    streams[name.decode()].append(found(record))
                elif record.key in ROWS:
                    streams[TABLE].append(found(record))
        return streams

    async def compare(self, cold, when):
        while True:
            streams = await self.full_scan()
            results = [await self.read_stream(log, streams) for log in (cold, self.warm) * 6]
            wrong = [each for some in results for each in some if each[1] != each[2]]
            # A compaction in the background is the only valid reason for a difference.
            if not wrong or streams == await self.full_scan():
                break
        for call, result, expected in wrong:
            assert result == expected, describe_difference(f"{call} {when}", result, expected)
        for log in (cold, self.warm):
            await self.compare_rows(log, streams[TABLE], when)
            for _ in range(3):
                await self.compare_condition(log, when)

    async def read_stream(self, log, streams):
        """Read a random stream or key. Return each call, its result and the expected result."""
        rng = self.rng
        stream = log.stream(rng.choice(("busy", *PLAIN_STREAMS, GUARDED)))
        key = rng.choice((None, self.any_key(), self.any_key(), rng.choice(KEYS), LARGE_KEY))
        records, what = streams[stream.name], f"{stream.name}, key {key!r:.20}"
        wanted = [each for each in records if key in (None, each.key)]
        self.counts["compared records"] += len(wanted)
        last = await stream.last(key=key)
        results = [
            (f"last of {what}", [] if last is None else [found(last)], wanted[-1:]),
            (f"scan of {what}", [found(each) async for each in stream.scan(key=key)], wanted),
        ]
        if records:
            start, end = sorted(each.position for each in rng.choices(records, k=2))
            later = [each for each in wanted if each.position >= start]
            part = [found(each) async for each in stream.scan(start, end, key=key)]
            followed = [found(e) async for e in stream.follow(start, key=key, idle_timeout=0.3)]
            results += [
                (f"scan of {what} in {start}-{end}", part, [e for e in later if e.position < end]),
                (f"follow of {what} from {start}", followed, later),
            ]
        return results

    async def compare_rows(self, log, records, when):
        table, scanned = log.table(TABLE), {each.key: each.data or None for each in records}
        for key in self.rng.sample(ROWS, 6):
            try:
                if self.rng.random() < 0.5:
                    value = await table.get(key)
                else:
                    value = await log.transact(lambda tx, key=key: tx.get(table, key))
            except corfu.TrimmedError:
                assert self.starts[TABLE], f"{key} {when}"
                continue
            assert value == self.rows.get(key), f"{key} {when}"
            assert value == scanned.get(key) or self.starts[TABLE], f"{key} {when}"
            self.counts["compared rows"] += 1

    async def compare_condition(self, log, when):
        """Check that `unchanged_since` fails exactly if the key has changed, at any age."""
        key = self.rng.choice(KEYS)
        last = self.last_events.get(key, -1)
        since = self.rng.choice((max(last, 0), last + 1, self.rng.randrange(await log.tail())))
        try:
            await self.append_event(log, key, since)
        except corfu.ChangedError:
            # Without a record of the key, nothing proves that no tombstone of it was dropped.
            start = self.starts[GUARDED]
            is_unknown = self.is_compacted and (key in self.deleted_events or last < start)
            assert since <= last or since < start or is_unknown, f"{key} since {since} {when}"
            self.counts["refused conditions"] += 1
        else:
            assert since > last, f"{key} since {since} was accepted {when}"
            self.counts["accepted conditions"] += 1
