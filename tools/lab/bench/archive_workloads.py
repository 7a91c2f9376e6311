"""The workloads of `corfu bench archive`, whose help describes them."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import cycle, islice

import corfu
from corfu.formats.labels import NewRecord
from corfu.histogram import Histogram

from .archive_goals import latency_figures, retention_figures
from .archive_target import ArchiveTarget, archive_target, open_log
from .benchmark import count_records, run_jobs
from .goals import MB, Figures, require_count
from .jobs.base import JobKind, JobSpec
from .target import ClusterSpec, StatusCallback, Target, target

RECORD_BYTES = 1000
RECORDS_PER_ENTRY = 50

LOAD_CALLS_PER_S = 500
LOAD_MB_PER_S = 10

UPDATE_BYTES = 100
UPDATES_PER_ENTRY = 400

_RANDOM_RECORDS = 1000
"""The number of distinct records of a stream, which are generated in advance."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizes:
    """The sizes of the workloads. The command's options of the same names describe them."""

    rounds: int
    seconds: float
    megabytes: int
    entries: int
    history_megabytes: int
    rare: int
    updates: int
    keys: int
    backup_seconds: float


async def _new_stream(log: corfu.Log, name: str) -> corfu.Stream:
    stream = log.stream(f"bench.{name}")
    await stream.create()
    return stream


def _random_records(stream: corfu.Stream, size: int = RECORD_BYTES) -> Iterator[NewRecord]:
    return cycle([stream.record(os.urandom(size)) for _ in range(_RANDOM_RECORDS)])


def _entry_count(megabytes: int, entry_bytes: int = RECORDS_PER_ENTRY * RECORD_BYTES) -> int:
    return int(megabytes * MB) // entry_bytes


def load_job(running: Target) -> JobSpec:
    """Return the job that appends `LOAD_MB_PER_S` to a stream."""
    return JobSpec(
        kind=JobKind.APPEND,
        row="load",
        cluster=running.cluster,
        stream="bench.load",
        size=RECORD_BYTES,
        batch=int(LOAD_MB_PER_S * MB) // (LOAD_CALLS_PER_S * RECORD_BYTES),
        rate=LOAD_CALLS_PER_S,
        inflight=LOAD_CALLS_PER_S,
    )


async def measure_latency(spec: ClusterSpec, sizes: Sizes, show_status: StatusCallback) -> Figures:
    """Measure serial appends beside a steady load, on new clusters without and with an archive."""

    async def turn(running: Target) -> Histogram:
        serial = JobSpec(kind=JobKind.APPEND, cluster=running.cluster, size=RECORD_BYTES)
        return (await run_jobs(running, [serial, load_job(running)], sizes.seconds))[0].latency

    rounds = []
    for _ in range(sizes.rounds):
        async with target(replace(spec, archivers=0), show_status) as running:
            off = await turn(running)
        async with archive_target(spec, show_status) as found:
            rounds.append((off, await turn(found.target)))
    return latency_figures(rounds)


async def measure_worker(found: ArchiveTarget, sizes: Sizes) -> Figures:
    """Measure the archivers' CPU time for entries of one record, while they follow the tail."""

    async def archive(size: int, count: int) -> tuple[int, float]:
        """Return the number of new entries, and the CPU seconds that they cost."""
        # The smallest target keeps the client from packing several records into one entry.
        async with open_log(found.target, entry_bytes_target=1024) as log:
            records = _random_records(await _new_stream(log, "worker"), size)
            first, before = await log.tail(), await found.usage(found.archivers)
            await found.append(([each] for each in islice(records, count)), count, log)
            await found.evict_all()
            return await log.tail() - first, (await found.usage(found.archivers)).since(
                before
            ).cpu_s

    large_bytes = 32 * RECORD_BYTES
    large_count = _entry_count(sizes.megabytes, large_bytes)
    _, large_s = await archive(large_bytes, large_count)
    entries, small_s = await archive(RECORD_BYTES, sizes.entries)
    return {
        "32kb_mb_per_cpu_s": large_count * large_bytes / MB / large_s,
        "1kb_entries_per_cpu_s": entries / small_s,
        "peak_memory_mb": found.peak_memory_bytes() / MB,
    }


async def measure_retention(found: ArchiveTarget, sizes: Sizes) -> Figures:
    """Measure the archive's size and writes if a tenth of every entry is kept forever."""
    log, entries = found.log, _entry_count(sizes.megabytes)
    appended, kept_count = entries * RECORDS_PER_ENTRY * RECORD_BYTES, RECORDS_PER_ENTRY // 10
    short, kept = await _new_stream(log, "short"), await _new_stream(log, "kept")
    await kept.retain(forever=True)
    shorts, kepts = _random_records(short), _random_records(kept)
    calls = (
        [*islice(shorts, RECORDS_PER_ENTRY - kept_count), *islice(kepts, kept_count)]
        for _ in range(entries)
    )
    await found.append(calls, entries)
    await found.evict_all()
    # A limit by size, set after the appends, makes the result independent of the machine's speed.
    # An earlier limit would cause a further rewrite whenever the worker applies it meanwhile.
    await short.retain(size=appended // 20)
    await found.wait_for_retention(short)
    await found.wait_until_idle()
    require_count(await count_records(kept), entries * kept_count, "records that are kept forever")
    return retention_figures(
        appended=appended,
        live=(entries * kept_count + await count_records(short)) * RECORD_BYTES,
        stored=await found.stored_bytes(),
        written=(await found.usage(found.archivers)).bytes_written,
    )


class History:
    """An archive of one large stream and two rare ones, which `lookup` and `scan` share.

    The records of the rare stream "separate" have their own entries. Those of "mixed" share theirs
    with the large stream.
    """

    def __init__(self, found: ArchiveTarget, sizes: Sizes) -> None:
        self._found = found
        self._entries = _entry_count(sizes.history_megabytes)
        self._rare = min(sizes.rare, self._entries)

    async def fill(self) -> None:
        """Append the records, and wait until only the archive has them."""
        found, entries = self._found, self._entries
        large, mixed, separate = [
            _random_records(await _new_stream(found.log, name))
            for name in ("large", "mixed", "separate")
        ]
        rare_at = {entries * number // self._rare for number in range(self._rare)}

        def calls() -> Iterator[list[NewRecord]]:
            for number in range(entries):
                records = list(islice(large, RECORDS_PER_ENTRY))
                if number in rare_at:
                    records[0] = next(mixed)
                    yield [next(separate)]
                yield records

        # The smallest target keeps the client from packing several calls into one entry.
        async with open_log(found.target, entry_bytes_target=1024) as log:
            await found.append(calls(), entries + self._rare, log)
        await found.evict_all()
        await found.wait_until_idle()

    async def measure_lookup(self) -> Figures:
        """Measure the first scan of each rare stream, by a new client."""
        found, figures = self._found, {}
        stored = await found.stored_bytes()
        for name in ("separate", "mixed"):
            async with open_log(found.target) as log:
                before, began = await found.usage(found.archivers), time.monotonic()
                count = await count_records(log.stream(f"bench.{name}"))
                figures[f"{name}_s"] = time.monotonic() - began
            require_count(count, self._rare, "rare records")
            used = (await found.usage(found.archivers)).since(before)
            figures[f"{name}_percent_read"] = 100 * used.bytes_read / stored
        return figures

    async def measure_scan(self) -> Figures:
        """Measure a scan of the whole log."""
        found = self._found
        found.show_status("scanning")
        before = await found.usage(found.archivers)
        began, cpu_began = time.monotonic(), time.process_time()
        count = await count_records(found.log)
        seconds, client_s = time.monotonic() - began, time.process_time() - cpu_began
        require_count(count, self._entries * RECORDS_PER_ENTRY + self._rare, "records")
        used, megabytes = (
            (await found.usage(found.archivers)).since(before),
            count * RECORD_BYTES / MB,
        )
        return {
            "mb_per_s": megabytes / seconds,
            "mb_per_archiver_cpu_s": megabytes / used.cpu_s,
            "mb_per_client_cpu_s": megabytes / client_s,
            "peak_memory_mb": found.peak_memory_bytes() / MB,
        }


async def measure_compaction(found: ArchiveTarget, sizes: Sizes) -> Figures:
    """Measure what remains of updates of random keys, once the worker is idle."""
    stream = await _new_stream(found.log, "table")
    await stream.retain(compact=True)
    records = [stream.record(os.urandom(UPDATE_BYTES), key=b"%08d" % n) for n in range(sizes.keys)]
    rng, written = random.Random(0), set[bytes | None]()  # noqa: S311 - only picks keys
    starts = range(0, sizes.updates, UPDATES_PER_ENTRY)

    def calls() -> Iterator[list[NewRecord]]:
        for start in starts:
            chosen = rng.choices(records, k=min(UPDATES_PER_ENTRY, sizes.updates - start))
            if len(written) < sizes.keys:
                written.update(each.key for each in chosen)
            yield chosen

    await found.append(calls(), len(starts))
    await found.evict_all()
    await found.wait_until_idle()
    used = await found.usage(found.archivers)
    keys = [record.key async for batch in stream.scan_batches() for record in batch]
    require_count(len(set(keys)), len(written), "keys")
    return {
        "records": len(keys),
        "records_per_key": len(keys) / len(written),
        "updates_per_cpu_s": sizes.updates / used.cpu_s,
        "peak_memory_mb": found.peak_memory_bytes() / MB,
    }
