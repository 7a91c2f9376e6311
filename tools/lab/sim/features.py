"""Adds Kafka, Pulsar, the archive, transactions and a queue to the options of a seed.

As in `draw.py`, each feature has its own generator.
"""

from __future__ import annotations

import importlib.util
import random
from collections.abc import Collection
from dataclasses import replace

from msgspec import structs

from corfu.archiver.stores.settings import ArchiverSettings
from corfu.formats.compression import Compression
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.operators.disasters import with_disasters

from .draw import draw
from .options import (
    ARCHIVE_STEPS,
    ARCHIVER_KINDS,
    FLEET_KINDS,
    FOLDER_KINDS,
    FORCED_TRIM_KINDS,
    GATEWAY_KINDS,
    LOSS_KINDS,
    MIRRORS,
    PULSAR_KINDS,
    RESTORE_KINDS,
    SMALL_ARCHIVER,
    STORE_KINDS,
    TRIM_KINDS,
    Options,
)

SMALL_SHARE = 0.5
"""Fraction of the eligible seeds with an archive or transactions whose cluster is small."""

HISTORY_SHARE = 0.15
"""Fraction of the seeds with an archive or transactions that keep the usual clients."""

MIRRORS_SHARES = (0.55, 0.35, 0.1)
"""Fraction of the seeds with transactions for each value of `MIRRORS`."""

FEATURES = ("kafka", "pulsar", "archive", "transactions", "queue")
"""What `corfu simulate` can add to a cluster. Each is also the name of a flag."""

BACKUP_SHARE = 0.5
"""Fraction of the mixed seeds that are also backed up and restored."""

CONDITIONS_SHARE = 0.35
"""Fraction of the mixed seeds with tables in which plain and conditional writers share a stream."""

LOW_COST_SHARE = 0.85
"""Probability of each of the reductions in `with_low_cost`."""

FEATURE_COUNT_SHARES = (0.05, 0.55, 0.25, 0.1, 0.05)
"""Fraction of the mixed seeds with one feature, with two, and so on."""


def draw_features(seed: int) -> frozenset[str]:
    """Return the random subset of `FEATURES` that a seed has with `--mixed`."""
    rng = generator("features", seed)
    (count,) = rng.choices(range(1, len(FEATURES) + 1), FEATURE_COUNT_SHARES)
    return frozenset(rng.sample(FEATURES, count))


def draw_with_features(seed: int, features: Collection[str]) -> Options:
    """Return a seed's options with any subset of `FEATURES`, "conditions" and "disasters"."""
    if "disasters" in features:
        return with_disasters(draw_with_features(seed, {*features} - {"disasters"}))
    options = draw_with_gateways(seed) if "kafka" in features else draw(seed)
    if "conditions" in features and "kafka" not in features:
        options = _draw_with_idle_gateways(seed)
    if "archive" in features:
        options = with_archive(options, seed)
    table_users = {"transactions", "queue", "pulsar", "conditions"}.intersection(features)
    if not table_users:
        return options
    options = _with_transactions(options, seed)
    if "transactions" not in features:
        options = replace(options, transactors=0, mirror="off")
    if "queue" in features:
        options = _with_queue(options, seed)
    if "pulsar" in features:
        options = _with_pulsar(options, seed)
    if "conditions" in features:
        options = _with_shared_stream(options, seed)
    return _with_shared_load(options, len(table_users) + ("kafka" in features))


def draws_backup(seed: int) -> bool:
    """Return True if a seed has a backup with `--mixed`."""
    return generator("has-backup", seed).random() < BACKUP_SHARE


def with_backup(options: Options, seed: int) -> Options:
    """Return the options with a backup, whose access key stays valid."""
    rng = generator("backup-options", seed)
    return replace(
        options,
        backup_gap_s=rng.choice((0.3, 1.0, 3.0)),
        wrong_clock_share=rng.choice((0.0, 0.3)),
        seconds=max(options.seconds, 2.0),
        keys="on" if options.keys == "on" else "off",
        key_steps=(),
        key_kinds=(),
    )


def with_low_cost(options: Options, seed: int) -> Options:
    """Return the options of a mixed seed without the extremes that take the most CPU time.

    The seeds of single features have those.
    """
    rng = generator("cost", seed)
    if rng.random() < LOW_COST_SHARE:
        options = _with_small_cluster(options)
    if rng.random() >= LOW_COST_SHARE:
        return options
    # With tiny blocks and few keys per pass, the final compaction and reads take minutes.
    archiver = structs.replace(
        options.archiver,
        keys_max=1000,
        block_bytes=max(5000, options.archiver.block_bytes),
        file_bytes=max(8000, options.archiver.file_bytes),
    )
    # Each new epoch leaves a window of holes, which these settings fill and read one by one.
    client = structs.replace(options.client, read_bytes=60_000, window_bytes=1 << 20)
    return replace(
        options,
        archiver=archiver,
        client=client,
        unit=structs.replace(options.unit, fill_offsets_max=16384),
        window_offsets_min=min(options.window_offsets_min, 32),
        seconds=min(options.seconds, 4.0),
        transactors=min(options.transactors, 2),
        queue_workers=min(options.queue_workers, 2),
        pulsar_gateways=min(options.pulsar_gateways, 2),
        gateways=min(options.gateways, 2),
    )


def with_holds(options: Options) -> Options:
    """Add the holds to a mixed seed with an archive, unless other workloads must force trims."""
    kinds = options.gateway_kinds if options.gateways else ()
    is_forced = not set(kinds).isdisjoint(FORCED_TRIM_KINDS)
    # The history checker knows no compaction, and a disaster may lose the directory's holds.
    if is_forced or options.clients or options.disasters or not options.archivers:
        return options
    # The workloads with tables need all their records, so only the held streams are trimmed there.
    steps = options.archive_steps + (() if options.has_tables else ("trim_log",))
    return replace(options, holds=True, archive_steps=steps)


def with_wrong_wall_clocks(options: Options, seed: int) -> Options:
    """Return the options with wrong wall clocks on the clients, on one replica or on none."""
    whose = generator("wall-clock-options", seed).choice(("none", "clients", "clients", "replica"))
    if whose == "replica" and options.disasters:
        # The replica that survives a disaster is a majority.
        whose = "clients"
    return replace(options, wrong_wall_clocks=whose)


def with_cancellations_and_bursts(options: Options, seed: int) -> Options:
    """Let some seeds cancel calls of every kind, and check progress before their faults."""
    rng = generator("cancellations", seed)
    return replace(
        options,
        call_cancel_share=rng.choice((0.0, 0.1, 0.3)),
        transact_cancel_share=rng.choice((0.0, 0.2)),
        cancelled_writes=rng.random() < 0.5,
        burst_calls=rng.choice((0, 100)),
    )


def _with_shared_load(options: Options, workloads: int) -> Options:
    """Slow down each of several workloads, so that together they cost about as much as one."""
    if workloads == 1:
        return options
    return replace(
        options,
        produce_gap_s=workloads * options.produce_gap_s,
        pulsar_send_gap_s=workloads * options.pulsar_send_gap_s,
        transact_gap_s=workloads * options.transact_gap_s,
        job_gap_s=workloads * options.job_gap_s,
    )


def draw_with_gateways(seed: int) -> Options:
    """Return a seed's options with Kafka gateways, and a run long enough for their failover."""
    rng, options = generator("kafka", seed), draw(seed)
    some = tuple(rng.sample(GATEWAY_KINDS, rng.randint(1, 3)))
    return replace(
        options,
        gateways=rng.choice((1, 2, 2, 3)),
        gateway_kinds=rng.choice((GATEWAY_KINDS, some)),
        gateway_fault_share=rng.choice((0.3, 0.7, 1.0)),
        seconds=rng.uniform(3, 8),
        fault_gap_s=rng.choice((0.5, 1.0, 2.0)),
        # Some runs must keep every record, so that the final read can check all of them.
        trim_clients=rng.choice((0.0, 0.0, 1.0)),
        transactions=rng.random() < 0.5,
        clients=1,
        members=0,
        append_gap_s=0.3,
        read_gap_s=0.5,
    )


def _with_transactions(options: Options, seed: int) -> Options:
    """Return the options with transactions. Nothing is trimmed or abandoned, as tables need."""
    rng = generator("transactions", seed)
    sequencer = structs.replace(options.sequencer, written_hashes_max=rng.choice((2, 6, 65_536)))
    if rng.random() < SMALL_SHARE:
        options = _with_small_cluster(options)
    if options.gateways:
        kinds = tuple(kind for kind in options.gateway_kinds if kind not in TRIM_KINDS)
        options = replace(options, gateway_kinds=kinds or FLEET_KINDS)
    options = replace(
        options,
        transactors=rng.randint(2, 4),
        transact_gap_s=rng.choice((0.03, 0.1)),
        mirror=rng.choices(MIRRORS, MIRRORS_SHARES)[0],
        hash_bits=rng.choice((4, 64)),
        sequencer=sequencer,
        member_dead_s=min(options.member_dead_s, 1.0),
        seconds=min(max(options.seconds, 1.0), 6.0 if options.gateways else 4.0),
        fault_gap_s=max(options.fault_gap_s, 0.3),
        clients=min(options.clients, int(rng.random() < HISTORY_SHARE)),
        minority_stops=False,
        members=0,
        large_writers=0,
        trim_clients=0.0,
        goals=tuple(goal for goal in options.goals if goal != "abandon"),
        kinds=tuple(kind for kind in options.kinds if kind != "reader_storm"),
        keys="on" if options.keys == "on" else "off",
        key_steps=(),
        key_kinds=(),
    )
    if not options.archivers:
        return options
    # The log's own retention and trims would delete the records that the checks need.
    steps = [step for step in options.archive_steps if step not in ("limit_log", "trim_log")]
    # Tables have hundreds of keys. With fewer per pass, compaction cannot keep up with the writers.
    keys_max = max(200 if options.object_store else 50, options.archiver.keys_max)
    return replace(
        options,
        archive_steps=(*steps, *["request_run"] * max(1, len(steps))),
        archive_step_gap_s=0.5,
        row_expiry_s=generator("expiry", seed).choice((0, 1, 2)),
        # The usual clients read the whole log, and their checker knows no compaction.
        clients=0,
        archive_groups=False,
        archive_table=False,
        archive_append_gap_s=1.0,
        archive_read_gap_s=3.0,
        archivers=min(2, options.archivers),
        archiver=structs.replace(options.archiver, keys_max=keys_max),
        transact_gap_s=2 * options.transact_gap_s,
        # The checks scan the archive many times, and a scan may need a request for each record.
        settle_s=max(options.settle_s, 360.0),
    )


def _draw_with_idle_gateways(seed: int) -> Options:
    """Return the options of a short run whose Kafka gateways have no clients of their own."""
    rng, options = generator("idle-gateways", seed), draw_with_gateways(seed)
    return replace(
        options,
        kafka_clients=False,
        transactions=False,
        gateways=rng.choice((1, 1, 2)),
        gateway_fault_share=0.25,
        clients=0,
        streams=False,
        seconds=rng.uniform(1, 3),
        fault_gap_s=rng.choice((0.3, 0.6)),
        client=structs.replace(options.client, part_bytes=16_384),
        window_offsets_min=min(options.window_offsets_min, 32),
    )


def with_some_shared_streams(options: Options, seed: int) -> Options:
    """Add the writers of a shared stream to some of the mixed seeds that have tables."""
    is_drawn = generator("has-conditions", seed).random() < CONDITIONS_SHARE
    return _with_shared_stream(options, seed) if is_drawn and options.has_tables else options


def _with_shared_stream(options: Options, seed: int) -> Options:
    """Add plain and conditional writers of one stream to options that allow tables."""
    rng = generator("shared-stream-options", seed)
    return replace(
        options,
        conditional_writers=rng.choice((1, 2, 2, 3)),
        shared_stream_gap_s=options.seconds / rng.choice((10, 20)),
        shared_stream_guarded=rng.random() < 0.25,
        unnamed_tokens=rng.random() < 0.5,
        starvation_check=rng.random() < 0.3,
    )


def _with_queue(options: Options, seed: int) -> Options:
    """Add a work queue to options that allow tables."""
    rng = generator("queue-options", seed)
    return replace(
        options,
        queue_workers=rng.choice((1, 2, 3, 4)),
        job_gap_s=rng.choice((0.05, 0.2)),
        worker_fault_gap_s=rng.choice((0.2, 1.0, 1000.0)),
        crashing_jobs=rng.choice((0, 0, 1)),
        queue_reset=rng.random() < 0.25,
        job_burst=rng.choice((0, 0, 300)),
        stream_changes=generator("stream-changes-option", seed).random() < 0.3,
        queue_mirror=generator("queue-mirror-option", seed).random() < 0.4,
    )


def _with_pulsar(options: Options, seed: int) -> Options:
    """Add Pulsar gateways to options that allow tables."""
    rng = generator("pulsar-options", seed)
    some = tuple(rng.sample(PULSAR_KINDS, rng.randint(1, 3)))
    kafka_kinds = options.gateway_kinds if options.gateways else ()
    return replace(
        options,
        clients=0,
        pulsar_gateways=rng.choice((1, 2, 2, 3)),
        pulsar_send_gap_s=rng.choice((0.1, 0.3)),
        gateway_kinds=(*kafka_kinds, *rng.choice((PULSAR_KINDS, some))),
        gateway_fault_share=rng.choice((0.3, 0.7, 1.0)),
        seconds=rng.uniform(3, 8),
        fault_gap_s=rng.choice((0.5, 1.0, 2.0)),
    )


def _with_small_cluster(options: Options) -> Options:
    """Return the options with one replica and one chain, unless the run's faults need more."""
    if options.goals or options.machines or options.kinds == RESTORE_KINDS:
        return options
    if options.disasters or options.has_chain_outages:
        return options
    width = min(2, options.units_per_chain)
    return replace(options, replicas=1, chains=1, units_per_chain=width, spares=0, keys="off")


def with_archive(options: Options, seed: int) -> Options:
    """Return the options with archivers, and a run long enough for policies to take effect."""
    rng = generator("archive", seed)
    object_store = rng.random() < 0.4
    kinds = (*ARCHIVER_KINDS, *(STORE_KINDS if object_store else FOLDER_KINDS))
    options = replace(
        options,
        archivers=rng.choice((1, 2, 2, 3)),
        archiver=_archiver_settings(rng),
        object_store=object_store,
        hot_s=rng.choice((0, 0, 0, 1, 2)),
        archive_late=rng.random() < 0.25,
        archive_groups=rng.random() < 0.4,
        archive_steps=_archive_steps(rng),
        archive_step_gap_s=rng.choice((0.15, 0.5)),
        archive_kinds=rng.choice((kinds, tuple(rng.sample(kinds, rng.randint(1, 3))))),
        archive_fault_share=rng.choice((0.3, 0.7, 1.0)),
        seconds=rng.uniform(3, 7),
        # With four keys per pass and a slow store, the last compaction takes minutes.
        settle_s=max(options.settle_s, 360.0),
        fault_gap_s=rng.choice((0.5, 1.0, 2.0)),
        client=structs.replace(options.client, part_bytes=1024, compression=_compression(rng)),
        # The archive ends at `closed_until`, and ages come from the samples.
        sequencer=structs.replace(
            options.sequencer, hole_sweep_s=rng.choice((0.1, 0.3)), sample_s=0.5
        ),
        # Only the initial keys are tested with an archive. The other features need more CPU time.
        keys="on" if options.keys == "on" else "off",
        key_steps=(),
        key_kinds=(),
        kinds=tuple(kind for kind in options.kinds if kind != "reader_storm"),
        read_stall_s_max=0.0,
        minority_stops=False,
        large_writers=0,
    )
    options = _with_lost_files(options, generator("lost-files", seed))
    if generator("small", seed).random() < SMALL_SHARE:
        options = _with_small_cluster(options)
    if options.gateways:
        options = _with_fewer_clients(options, rng)
    elif rng.random() < HISTORY_SHARE:
        # The history checker knows no deletion other than a trim.
        steps = "request_run", "change_hot"
        return replace(options, archive_steps=steps, clients=1, append_gap_s=0.2, read_gap_s=0.3)
    else:
        options = replace(options, archive_table=generator("table", seed).random() < 0.3)
    return replace(options, clients=0, members=0, streams=False)


def _with_lost_files(options: Options, rng: random.Random) -> Options:
    """Draw what archivers know of a file without reading it, and whether files are destroyed."""
    archiver = structs.replace(
        options.archiver,
        summary_bytes=rng.choice((5000, 64 << 20, 64 << 20)),
        inline_summary_bytes=rng.choice((0, 400)),
    )
    losses = LOSS_KINDS if rng.random() < 0.5 else ()
    return replace(options, archiver=archiver, archive_kinds=(*options.archive_kinds, *losses))


def _with_fewer_clients(options: Options, rng: random.Random) -> Options:
    """Leave more of a run with gateways and an archive to the Kafka clients."""
    kinds = options.gateway_kinds
    if rng.random() < 0.5:
        # These faults delete most records, and turn off some checks.
        kinds = tuple(k for k in kinds if "trim" not in k and "retention" not in k) or kinds
    return replace(
        options,
        gateway_kinds=(*kinds, "gateways_absent", *["gateways_released"] * (rng.random() < 0.2)),
        archive_fault_share=min(0.5, options.archive_fault_share),
        archive_groups=False,
        archive_append_gap_s=0.6,
        archive_read_gap_s=1.5,
        archive_step_gap_s=1.0,
        produce_gap_s=2.0,
        gateways=min(2, options.gateways),
    )


def _archiver_settings(rng: random.Random) -> ArchiverSettings:
    return structs.replace(
        SMALL_ARCHIVER,
        file_bytes=rng.choice((2500, 8000, 100_000)),
        cut_s=rng.choice((0, 0, 1)),
        block_bytes=rng.choice((1, 500, 5000)),
        merge_files=rng.choice((2, 3, 8)),
        cache_bytes=rng.choice((1000, 64 << 20)),
        keys_max=rng.choice((4, 12, 1000)),
    )


def _archive_steps(rng: random.Random) -> tuple[str, ...]:
    """Draw the admin's commands. Trims are rare, because they leave little for policies to do."""
    some = tuple(rng.sample(ARCHIVE_STEPS, rng.randint(2, 5)))
    policies = "limit_time", "limit_size", "compact", "compact", "keep"
    return rng.choice(((*ARCHIVE_STEPS, *policies), (*some, "compact"), some, policies))


def _compression(rng: random.Random) -> Compression:
    """Draw the writers' compression. Without the `compression` extra, there is none."""
    compression = Compression(rng.choice((None, "zstd", "lz4")))
    is_installed = all(map(importlib.util.find_spec, ("zstandard", "lz4")))
    return compression if is_installed else Compression()
