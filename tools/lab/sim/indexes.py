"""Options and faults of the simulations that read by key, and so use the indexes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from msgspec import structs

from corfu.formats import record_keys

from .options import OUTAGE_KINDS, RESTORE_KINDS, STORM_KINDS, Options
from .randomness import generator
from .world import Host, World

KEYED_SHARE = 0.75
"""Fraction of the seeds with streams, tables or an archive in which clients read by key."""

INDEX_FAULT = "index_files_damaged"

_SPARE_BYTES = 192 << 10


def with_some_keyed_reads(options: Options, seed: int) -> Options:
    """Add reads by key to some seeds, with journal files so small that they get index files."""
    rng = generator("keyed-reads", seed)
    has_keys = options.streams or options.has_tables or options.archivers
    if rng.random() >= KEYED_SHARE or not has_keys or options.kinds == STORM_KINDS:
        return options
    options = with_index_settings(options, rng)
    if options.kinds not in (RESTORE_KINDS, OUTAGE_KINDS):
        faults = (INDEX_FAULT,) * (1 + len(options.kinds) // 8)
        options = replace(options, kinds=options.kinds + faults)
    if options.gateways or options.pulsar_gateways or options.queue_workers:
        # Their entries may not fit in a smaller file.
        return options
    return replace(
        with_journal_files(options, rng.choice((16 << 10, 32 << 10))),
        large_bytes_max=2000,
        entry_bytes_target=min(options.entry_bytes_target, 4096),
        seconds=max(options.seconds, 1.0),
    )


def with_journal_files(options: Options, file_bytes: int) -> Options:
    """Return the options with small journal files, and enough spare ones for a rebuild's batch."""
    unit = structs.replace(options.unit, spares_wanted=_SPARE_BYTES // file_bytes)
    return replace(options, unit=unit, unit_journal_bytes=file_bytes)


def with_index_settings(options: Options, rng: random.Random) -> Options:
    """Return the options with reads by key, and mostly with tiny caches or colliding hashes."""
    return replace(
        options,
        keyed_reads=True,
        key_hash_bits=rng.choice((2, 64, 64)),
        unit_cache_bytes=rng.choice((0, 4000, options.unit_cache_bytes)),
    )


@contextmanager
def key_hash_width(options: Options) -> Iterator[None]:
    """Set the width of the key hashes for all processes of a run."""
    before = record_keys.HASH_MASK
    record_keys.HASH_MASK = 2**options.key_hash_bits - 1
    try:
        yield
    finally:
        record_keys.HASH_MASK = before


def index_files(host: Host) -> list[str]:
    """Return the names of the index files of a unit or an archiver."""
    return [name for name in host.disk.names() if name.startswith("keys-")]


def damage_index_files(host: Host, rng: random.Random) -> int:
    """Delete or corrupt about half of a machine's index files, and return their number."""
    disk, names = host.disk, [name for name in index_files(host) if rng.random() < 0.5]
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
