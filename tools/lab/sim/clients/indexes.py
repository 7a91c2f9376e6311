"""Options and faults of the simulations that read by key, and so use the indexes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from msgspec import structs

from corfu.archiver.files.manifest import KEY_INDEX
from corfu.formats import record_keys
from corfu.storage_units.storage.posting_file import POSTINGS_PREFIX
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import RESTORE_KINDS, STORM_KINDS, Options
from corfu.tools.lab.sim.world import Host, World
from corfu.transactional import row_cache, transaction_reads

KEYED_SHARE = 0.75
"""Fraction of the seeds with streams, tables or an archive in which clients read by key."""

COLLISION_SHARE = 0.2
"""Fraction of those in which most key hashes collide."""

INDEX_FAULT = "index_files_damaged"


def with_some_keyed_reads(options: Options, seed: int) -> Options:
    """Add reads by key to some seeds, with settings that give even a short run index files."""
    rng = generator("keyed-reads", seed)
    has_keys = options.streams or options.has_tables or options.archivers
    if rng.random() >= KEYED_SHARE or not has_keys or options.kinds == STORM_KINDS:
        return options
    options = with_index_settings(options, rng)
    if options.kinds != RESTORE_KINDS and not options.has_chain_outages:
        faults = (INDEX_FAULT,) * (1 + len(options.kinds) // 8)
        options = replace(options, kinds=options.kinds + faults)
    # Index files cover only closed offsets, and are written during housekeeping.
    unit = structs.replace(options.unit, housekeeping_idle_s=0.1, housekeeping_rest_s=0.3)
    sequencer = structs.replace(options.sequencer, hole_sweep_s=0.1)
    return replace(options, unit=unit, sequencer=sequencer, seconds=max(options.seconds, 1.5))


def with_index_settings(options: Options, rng: random.Random) -> Options:
    """Return the options with reads by key, and mostly with tiny buffers and caches."""

    def size(default: int) -> int:
        return rng.choice((0, 500, 3000, default))

    unit, archiver, client = options.unit, options.archiver, options.client
    return replace(
        options,
        keyed_reads=True,
        key_hash_bits=2 if rng.random() < COLLISION_SHARE else 64,
        small_table_bytes=rng.choice((0, options.small_table_bytes)),
        unit_cache_bytes=size(options.unit_cache_bytes),
        unit=structs.replace(
            unit,
            index_flush_offsets=rng.choice((1, 1, 16)),
            # A slow rebuild leaves gaps between the files for readers to meet.
            index_bytes_s=rng.choice((1e6, unit.index_bytes_s)),
            index_buffer_bytes_max=size(unit.index_buffer_bytes_max),
            index_cache_bytes_max=size(unit.index_cache_bytes_max),
        ),
        archiver=structs.replace(archiver, key_index_bytes=size(archiver.key_index_bytes)),
        client=structs.replace(client, row_cache_bytes=size(1 << 30)),
        uncontended_commits_min=rng.choice((0, 1, options.uncontended_commits_min)),
    )


@contextmanager
def index_constants(options: Options) -> Iterator[None]:
    """Set the width of the key hashes and the row cache's thresholds, for all processes."""
    before = record_keys.HASH_MASK, row_cache._SMALL_TABLE_BYTES
    commits_before = transaction_reads.UNCONTENDED_COMMITS_MIN
    transaction_reads.UNCONTENDED_COMMITS_MIN = options.uncontended_commits_min
    record_keys.HASH_MASK = 2**options.key_hash_bits - 1
    row_cache._SMALL_TABLE_BYTES = options.small_table_bytes
    try:
        yield
    finally:
        record_keys.HASH_MASK, row_cache._SMALL_TABLE_BYTES = before
        transaction_reads.UNCONTENDED_COMMITS_MIN = commits_before


def is_index_file(name: str) -> bool:
    """Return True for the name of a complete index file of a unit or of the archive."""
    is_posting_file = name.startswith(POSTINGS_PREFIX) and not name.endswith(".tmp")
    return is_posting_file or name.endswith(f".{KEY_INDEX}")


def index_files(host: Host) -> list[str]:
    """Return the names of the index files of a unit or an archiver."""
    return [name for name in host.disk.names() if is_index_file(name)]


def damage_index_files(host: Host, rng: random.Random) -> int:
    """Delete or corrupt half of a machine's index files, and return their number."""
    disk, names = host.disk, index_files(host)
    names = rng.sample(names, (len(names) + 1) // 2)
    for name in names:
        if disk.size(name) and rng.random() < 0.6:
            for _ in range(rng.choice((1, 20))):
                disk.flip(name, rng.randrange(disk.size(name)), rng.randrange(8))
        else:
            disk.remove(name)
    return len(names)


async def inject_index_fault(world: World, rng: random.Random) -> None:
    """Damage index files on all machines, once there are any. No reader may notice."""
    hosts = [*world.units, *world.archiver_hosts]
    while not any(map(index_files, hosts)):  # noqa: ASYNC110 - virtual time
        await asyncio.sleep(0.1)
    for host in hosts:
        # A deletion must not trigger the crash that another fault has prepared for the process.
        if host.disk.before_operation is None and (count := damage_index_files(host, rng)):
            world.note(host.name, f"has {count} index files damaged or deleted")
