"""Limits that seeds lower, so that small runs reach them, as with FoundationDB's randomized knobs.

A lowercase name is a field of the settings in `Options`. An uppercase name is a constant of a
module below `corfu`, without its leading underscore. Such a constant must be read at run time, and
not in a default argument or another constant. `tests/sim/seeds/test_limits.py` checks this.

Only limits that make a process wait, evict, split or fall back belong here. A limit that refuses a
user's request would need a workload that expects the error.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from importlib import import_module
from types import ModuleType

from msgspec import structs

from corfu.tools.lab.sim.machine.randomness import generator

from .options import Options

LIMITS: dict[str, tuple[int, ...]] = {
    # Links.
    "link.retry_budget_burst": (4, 16),
    "link.outbox.RESEND_BUFFER_BYTES_MAX": (0, 10_000),
    "link_meter.PEERS_MAX": (6, 8),
    "link.path_mtu.STARTS_MAX": (2, 4),
    "link.path_mtu.LOSSES_MAX": (1, 2),
    "link.receive_buffers.SMALL_BUFFER_BURST_BYTES_MAX": (1000,),
    "tools.lab.sim.machine.network.GRANTED_BYTES_MAX": (65_536, 212_992),
    # Clients: appends and reads.
    "client.bytes_in_flight_max": (2000, 20_000),
    "client.queue_bytes_max": (2000, 20_000),
    "client.cache_bytes": (2000, 20_000),
    "client.appends.commit_window.COMMITS_IN_FLIGHT_MAX": (8, 16),
    "client.appends.deadlines.KEPT_MIN": (1, 4),
    "client.appends.large_writer.PARTS_IN_FLIGHT_MAX": (1, 2),
    "client.reads.archive_reader.LIST_BYTES": (1, 2000),
    "client.reads.chain_reader.CONCURRENT_FILLS_MAX": (2, 4),
    "client.reads.chain_reader.CONCURRENT_RANGES_MAX": (1, 2),
    "client.reads.chain_reader.OFFSETS_MAX": (32, 128),
    "client.reads.chain_reader.UNCOMPRESSED_BYTES_MAX": (5000, 50_000),
    "client.reads.filtered.CHAINS_AHEAD_MAX": (1, 3),
    "client.reads.filtered.BUSY_BYTES": (500, 2000),
    "client.reads.follow.AHEAD_OFFSETS": (8, 64),
    "client.reads.read_ahead.WINDOWS_MAX": (2, 3),
    "client.reads.shared_follows.OWN_SCANS_MAX": (0, 1),
    "client.reads.shared_follows.BUFFER_BYTES_MAX": (1000, 10_000),
    "client.reads.subscription.EARLY_MAX": (1, 2),
    "scans.large_reader.READS_MAX": (1, 2),
    "scans.part_reader.MEASURED_PARTS_MIN": (1, 2),
    "scans.scanned_parts.HELD_BYTES_MAX": (1, 50_000),
    "scans.scanner.CHUNK_BATCHES_MAX": (1, 2),
    "stream_records.EXPANDED_BYTES_PER_BATCH": (1, 1000),
    "stream_records.LAZY_RECORDS_MIN": (1, 3),
    # Clients: tables, groups and queues.
    "messages.transactions.CONDITION_HASHES_MAX": (16, 32),
    "messages.transactions.MARK_KEYS_MAX": (2, 16),
    "transactional.transactions.READS_PER_PAUSE": (1, 4),
    "transactional.contention.LEASES_MAX": (1, 2),
    "transactional.contention.TURN_COMMITS": (1, 2),
    "transactional.table_cache.OWN_WRITES_MAX": (1, 4),
    "transactional.row_cache.FIRST_PREFETCH_ROWS": (1, 8),
    "transactional.table_loader.CHECKPOINT_BYTES": (1000, 4000),
    "formats.table_checkpoint.PART_BYTES": (200, 1000),
    "transactional.processing.PROCESS_BATCH_SIZE": (2, 8),
    "groups.assignment.KEPT_BYTES": (0, 1000),
    "groups.reader_state.QUEUED_BYTES_MAX": (2000, 10_000),
    "queues.lookahead.RUN_RECORDS": (1, 2),
    "queues.prefetch.SHORT_JOBS_MIN": (1, 4),
    "queues.prefetch.JOBS_MAX": (16, 64),
    "queues.reading.SCANS_MAX": (1, 2),
    "queues.requests.RECORDS_BYTES_MAX": (0, 200),
    "queues.write_batch.REQUESTS_MAX": (1, 2),
    "messages.queues.CALL_BYTES_MAX": (0, 150, 300),
    "messages.queues.CALLS_PER_MESSAGE": (1, 2),
    "queues.state.ROUND_RECORDS_MAX": (1, 4),
    # Units.
    "unit.turn_us": (1, 100),
    "unit.loads_max": (1, 2),
    "unit.upstream_cache_bytes_max": (0, 2000),
    "unit.offset_index_bytes_max": (0, 1024),
    "journal.planner.FULL_STATE_FILES_MAX": (0, 2),
    "journal.planner.NEW_RUNS_MAX": (1, 2),
    "storage_units.unit.INDEX_WAITERS_MAX": (4, 16),
    "storage_units.storage.index.INDEX_BLOCK_OFFSETS": (16, 64),
    "storage_units.storage.index_pages.FILE_BLOCKS": (1, 4),
    "storage_units.storage.index_pages.WRITE_BLOCKS_MAX": (1,),
    "storage_units.storage.index_pages.REPLY_BLOCKS_MAX": (1, 2),
    "unit.read_offsets_max": (32, 128),
    "scheduler.CLIENT_REQUESTS_MAX": (4, 8),
    "formats.sparse.WHOLE_BYTES_MAX": (0, 200),
    "formats.sparse.RECORDS_MAX": (1, 4),
    "runtime.committer.DEFERRED_READ_BYTES_MAX": (0, 2000),
    "storage_units.handlers.control.LISTED_BLOCKS_MAX": (1, 2),
    "storage_units.handlers.last_match.LOOKUPS_MAX": (1, 2),
    "storage_units.handlers.reads.PYTHON_SEARCH_MAX": (32, 128),
    "storage_units.handlers.reads.UNREPORTED_MAX": (1, 3),
    "storage_units.handlers.selection.REDUCING_US_MAX": (1, 100),
    "storage_units.handlers.selection.BLOCK_OFFSETS_MIN": (1, 2),
    "formats.reducer.MIXED_BYTES_MIN": (0, 200),
    "storage_units.handlers.reads.OPEN_MAX": (1, 2),
    "storage_units.handlers.selection.LISTED_MAX": (8, 32),
    "storage_units.handlers.token_queries.OFFSETS_MAX": (2, 8),
    "storage_units.handlers.copies.WAITERS_MAX": (1, 2),
    "storage_units.handlers.retained.OFFSETS_MAX": (32, 128),
    "storage_units.handlers.retained.PYTHON_OFFSETS_MAX": (32, 128),
    "storage_units.handlers.retained.INCARNATIONS_MAX": (2, 3),
    "storage_units.handlers.loads.LOAD_BYTES_MAX": (5000, 50_000),
    "storage_units.repair.damage_repair.IN_FLIGHT_MAX": (1, 2),
    "storage_units.repair.damage_repair.IN_FLIGHT_BYTES_MAX": (1000, 10_000),
    "storage_units.storage.stream_index.FINAL_RANGES_MAX": (1, 2),
    "storage_units.storage.confirmations.EARLY_NOTICES_MAX": (1, 4),
    "storage_units.storage.index_search.FILES_MAX": (1, 2),
    "storage_units.storage.index_search.HOLES_MAX": (1, 4),
    "storage_units.storage.index_search.PYTHON_BUFFERED_OFFSETS_MAX": (32, 128),
    "storage_units.storage.index_writer.FILE_POSTINGS_MAX": (100, 1000),
    "storage_units.storage.index_writer.STEP_POSTINGS": (16, 128),
    "storage_units.storage.index_writer.READ_PAGES_MAX": (1, 2),
    "storage_units.storage.index_file.PIECE_BYTES": (64, 512),
    "storage_units.storage.journal_files.STEP_NAMES": (2, 8),
    "storage_units.storage.journal_files.STEP_RUNS": (1, 2),
    "storage_units.storage.recent_streams.TOKENS_MAX": (1, 4),
    "storage_units.storage.store.CLOSED_EVERY": (1, 16),
    "storage_units.storage.store.STREAM_KEYS_MAX": (16, 128),
    # Sequencers.
    "capacity.SEGMENTS_MAX": (6, 16),
    "sequencer.rebuild_bytes_s": (0, 1_000_000),  # 0 is no limit.
    "messages.directory.NAMES_PER_MESSAGE_MAX": (4, 8),
    "sequencer.handlers.open_tokens.WEIGHT_MAX": (2, 16),
    "sequencer.handlers.relay.UNANSWERED_MAX": (1, 2),
    "sequencer.handlers.requests.PROPOSALS_MAX": (1, 2),
    "sequencer.handlers.row_locks.ENDED_MAX": (1, 4),
    "sequencer.handlers.tokens.RANGES_MAX": (1, 2),
    "sequencer.state.changes.OUTCOMES_MAX": (32,),
    "sequencer.leader.group_scanner.GROUPS_PER_SCAN_MAX": (1,),
    "sequencer.leader.chain_listing.BATCH_ITEMS_MAX": (32, 128),
    "sequencer.leader.chain_listing.BATCH_BYTES_MAX": (5000, 50_000),
    "sequencer.leader.rebuild.RECORD_BYTES": (10_000, 100_000),
    "sequencer.leader.rebuild.WINDOW_MAX": (1, 2),
    "sequencer.leader.retained.RANGES_MAX": (1, 2),
    "sequencer.leader.return_grace.UNDELAYED_BYTES": (2000, 20_000),
    "sequencer.leader.repair.ITEMS_MAX": (2, 16),
    "sequencer.leader.repair.ITEM_BYTES_MAX": (1, 5000),
    "sequencer.replica.UNGRANTED_MAX": (1, 2),
    "sequencer.paxos.replication.UNANSWERED_MAX": (8,),
    "sequencer.state.model.HISTORY_MAX": (2, 4),
    # The archive.
    "messages.archive.STATES_PER_MESSAGE_MAX": (2, 4),
    "archiver.catalog.REQUESTS_IN_FLIGHT_MAX": (2, 4),
    "archiver.catalog.UNKNOWN_FILES_MAX": (1, 2),
    "archiver.file_selection.TAIL_BYTES": (200, 1000),
    "archiver.file_tree.NODE_ITEMS_MAX": (3, 5),
    "archiver.indexed_reads.ROWS_MAX": (1, 8),
    "archiver.indexed_reads.FIRST_BATCH_FILES": (1,),
    "archiver.kafka_offsets.PARTITIONS_PER_TURN": (1,),
    "archiver.key_index_file.POSTINGS_MAX": (4, 40),
    "archiver.pacer.STEP_BYTES": (5000, 50_000),
    "archiver.partition_reads.BATCHES_MAX": (1, 4),
    "archiver.queries.READS_MAX": (1, 2),
    "archiver.queries.RESULTS_MAX": (4, 16),
    # All gateways.
    "gateway.core.turn_budget.ADMITTED_US_MAX": (100, 300),
    # Kafka gateways.
    "gateway.kafka.broker.archived_partitions.READS_IN_FLIGHT_MAX": (1,),
    "gateway.kafka.broker.writer.COMMANDS_PER_ENTRY_MAX": (1, 2),
    "gateway.kafka.broker.broker.SHAPE_REQUESTS_MAX": (1,),
    "gateway.kafka.broker.commit_copier.READS_MAX": (1, 2),
    "gateway.kafka.broker.loading.LOADS_MAX": (1,),
    "gateway.kafka.broker.read_cache.CACHE_BYTES": (10_000, 50_000),
    "gateway.kafka.broker.read_cache.LOAD_BYTES_MAX": (500, 5000),
    "gateway.kafka.broker.read_cache.READS_IN_FLIGHT_MAX": (1, 2),
    "gateway.kafka.broker.read_cache.RUN_BYTES_MAX": (300, 3000),
    "gateway.kafka.broker.replay.YIELD_EVERY_DEFERRED": (1,),
    "gateway.kafka.broker.replay.YIELD_EVERY_ENTRIES": (1, 4),
    "gateway.kafka.broker.replay.BUSY_READS": (1, 2),
    "gateway.kafka.broker.checkpoints.SLICE_US": (10, 100),
    "gateway.kafka.connection.PLAIN_REQUESTS_MAX": (1, 2),
    "gateway.kafka.handlers.fetch.RESPONSE_BYTES_MAX": (500, 5000),
    "gateway.kafka.handlers.fetch_sessions.SESSIONS_BYTES_MAX": (4000, 12_000),
    "gateway.kafka.broker.scheduler.TURN_US": (120, 400),
    "gateway.kafka.handlers.produce.ENTRIES_IN_FLIGHT_MAX": (1, 2),
    "gateway.kafka.handlers.produce.SHARED_BYTES": (100, 1000),
    "gateway.kafka.state.deferred.OPEN_OFFSETS_MAX": (1, 4),
    "gateway.kafka.state.deferred.DEFERRED_BYTES_MAX": (500, 5000),
    # Pulsar gateways.
    "gateway.core.chunks.CHUNK_BYTES": (1000, 5000),  # An empty chunk counts as 500.
    "gateway.pulsar.connection.CONNECTION_HELD_BYTES_MAX": (5000, 20_000),
    "gateway.pulsar.connection.FLUSH_BYTES": (100, 2000),
    "gateway.pulsar.connection.TURN_COST_MAX": (100, 5000),
    "gateway.pulsar.delivery.dispatchers.STEPS_MAX": (2, 8),
    "gateway.pulsar.delivery.dispatchers.LOOKAHEAD_MAX": (2, 8),
    "gateway.pulsar.delivery.reloader.SCANS_MAX": (1, 2),
    "gateway.pulsar.delivery.stored_queue.CURSOR_LAG_MAX": (20, 100),
    "gateway.pulsar.topics.batch_cache.IDLE_SCANS_MAX": (1, 2),
}
"""The values that a seed may draw for each limit."""

_MOVED = {
    "archiver.catalog": "archiver.files.catalog",
    "archiver.file_selection": "archiver.files.file_selection",
    "archiver.file_tree": "archiver.files.file_tree",
    "archiver.indexed_reads": "archiver.reads.indexed_reads",
    "archiver.kafka_offsets": "archiver.worker.kafka_offsets",
    "archiver.key_index_file": "archiver.files.key_index_file",
    "archiver.pacer": "archiver.stores.pacer",
    "archiver.partition_reads": "archiver.reads.partition_cursors",
    "capacity": "cluster.capacity",
    "client.reads.shared_follows.BUFFER_BYTES_MAX": "client.reads.shared_scan",
    "client.reads.shared_follows.OWN_SCANS_MAX": "client.reads.followers",
    "link_meter": "core.link_meter",
    "scheduler": "core.scheduler",
}
"""The modules of moved constants. A limit keeps its name, from which seeds draw its value."""

LOWERED_SHARES = (0.0, 0.2, 0.5, 0.5, 0.9, 0.9)
"""Choices for the fraction of the limits that a seed lowers. One low limit can hide another."""


def draw_limits(options: Options, seed: int) -> tuple[str, ...]:
    """Return a seed's `Options.limits`. A new row in `LIMITS` changes no other row's draw."""
    share = generator("limits", seed).choice(LOWERED_SHARES)
    servers = {
        "archiver.": options.archivers,
        "gateway.kafka.": options.gateways,
        "gateway.core.": options.gateways + options.pulsar_gateways,
        "gateway.core.chunks.": options.pulsar_gateways,
        "gateway.pulsar.": options.pulsar_gateways,
    }
    absent = tuple(prefix for prefix, count in servers.items() if not count)
    drawn = []
    for name, values in LIMITS.items():
        # Pinned seeds have drawn the limits of this package by their short names.
        rng = generator(name.removeprefix("transactional."), seed)
        if rng.random() < share and not name.startswith(absent):
            drawn.append(f"{name}={rng.choice(values)}")
    return tuple(drawn)


def _parse_limits(texts: Iterable[str]) -> dict[str, int]:
    limits = {}
    for text in texts:
        name, _, value = text.partition("=")
        if name not in LIMITS or not value.isdecimal():
            raise ValueError(
                f"invalid limit {text!r}: expected NAME=NUMBER, with a name from {__name__}"
            )
        limits[name] = int(value)
    return limits


@contextmanager
def lowered_limits(options: Options) -> Iterator[Options]:
    """Lower the constants of `options.limits`, and yield the options with the lowered settings.

    Raises:
        ValueError: A limit has an unknown name or an invalid value.
    """
    with ExitStack() as stack:
        for name, value in _parse_limits(options.limits).items():
            if name.islower():
                group, field = name.split(".")
                settings = getattr(options, group)
                lowered = structs.replace(settings, **{field: min(value, getattr(settings, field))})
                options = replace(options, **{group: lowered})
            else:
                module, constant = find_constant(name)
                stack.callback(_set_constant, module, constant, getattr(module, constant))
                _set_constant(module, constant, value)
        yield options


def check_limits(options: Options) -> None:
    """Raise ValueError if the limits of a run cannot be applied."""
    with lowered_limits(options):
        pass


def find_constant(name: str) -> tuple[ModuleType, str]:
    """Return the module that defines a limit, and the constant's name there."""
    path, _, constant = name.rpartition(".")
    module = import_module(f"corfu.{_MOVED.get(name) or _MOVED.get(path, path)}")
    return module, constant if hasattr(module, constant) else f"_{constant}"


def _set_constant(owner: ModuleType, constant: str, value: int) -> None:
    """Set a constant, also in the modules that have imported it by name so far."""
    old = getattr(owner, constant)
    for path, module in list(sys.modules.items()):
        has_it = path.startswith("corfu.") and vars(module).get(constant) is old
        if has_it and (module is owner or not _defines(module, constant)):
            setattr(module, constant, value)


@functools.cache
def _defines(module: ModuleType, constant: str) -> bool:
    """Return True if a module assigns a constant itself, instead of importing it."""
    lines = inspect.getsource(module).splitlines()
    targets = (line.partition(" = ")[0].partition(":")[0] for line in lines if " = " in line)
    return any(constant in each.split(", ") for each in targets)
