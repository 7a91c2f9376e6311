"""Draws the random options of a seed.

Each feature is drawn from its own generator, seeded with the feature's name and the seed. Adding a
feature therefore leaves the other options of every seed unchanged. Keep it that way, and do not
change the generators' names.
"""

from __future__ import annotations

import random
from dataclasses import replace

from msgspec import structs

from corfu.client.settings import ClientSettings
from corfu.config import HELD_MAX
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.workload.members import MemberOptions
from corfu.types import SyncMode

from .options import (
    ADDRESS_KINDS,
    BASE_KINDS,
    EXTRA_KINDS,
    GROUP_KINDS,
    KEY_STEPS,
    KEYS,
    LASTING_KINDS,
    MAINTENANCE_KINDS,
    OUTAGE_KINDS,
    PARTIAL_KINDS,
    RESTORE_KINDS,
    STORM_KINDS,
    Options,
)

ROT_SHARE = 0.35
"""Fraction of the seeds with bit rot."""
GOALS = ("drain", "replace", "add_chain", "abandon")
"""Operator goals that concern units and chains."""

REPLICA_GOALS = ("replace_replica", "transfer")
"""Operator goals that concern sequencer replicas."""

GOAL_SHARE = 0.12
"""Fraction of the seeds with operator goals."""

REPLICA_GOAL_SHARE = 0.08
"""Fraction of the seeds in which replicas are replaced."""

LONG_SHARE = 0.005
"""Fraction of the seeds with a long run."""

RESTORE_SHARE = 0.06
"""Fraction of the eligible seeds in which a unit is restored from backups."""

OUTAGE_SHARE = 0.04
"""Fraction of the eligible seeds with outages of whole chains."""

LIVENESS_SHARE = 0.05
"""Fraction of the seeds in which clients must make progress with a minority stopped."""


LOAD_SHARE, STORM_SHARE = 0.3, 0.02
"""Fractions of the seeds in which reads take CPU time, and in which readers come in storms."""

READ_BYTE_S = 100e-9
"""CPU time per byte that is read without the fast path: 20 us for an entry of 100 bytes."""

BLOCKING_SHARE = 0.2
"""Fraction of the seeds in which clients block their event loops."""

FAN_OUT_SHARE = 0.5
"""Fraction of the seeds in which clients use fan-out writes."""

SHARED_SHARE = 0.5
"""Fraction of the seeds in which replicas and units share hosts."""

PLACEMENT_SHARE = 0.1
"""Fraction of the eligible seeds in which units share machines."""

MAINTENANCE_SHARE = 0.15
"""Fraction of the eligible seeds with clean stops and maintenance."""

ADDRESS_SHARE = 0.2
"""Fraction of the eligible seeds with reused addresses and NAT."""

PARTIAL_SHARE = 0.15
"""Fraction of the eligible seeds with partial failures among their random faults."""

LASTING_SHARE = 0.25
"""Fraction of the eligible seeds that check availability, if their cluster tolerates any fault."""

HIGH_OFFSET_SHARE = 0.3
"""Fraction of the seeds whose log starts at a high offset."""

PARALLEL_SHARE = 0.7
"""Fraction of the seeds in which units forward before their own fsync."""

MIXED_SHARE, MIXED_BYTES = 0.2, 100
"""Fraction of the seeds in which that applies only to entries of at least this size."""

STREAM_SHARE, GROUP_SHARE = 0.5, 0.25
"""Fractions of the seeds with streams, and with both streams and consumer groups."""

STALLED_SHARE = 0.6
"""Fraction of the seeds with streams in which writers are paused and killed with tokens."""

LARGE_SHARE = 0.3
"""Fraction of the seeds with streams in which clients make large appends."""

UPGRADED_SHARE = 0.3
"""Fraction of the seeds without the defaults of a new cluster, as after an upgrade."""

IDLE_ARCHIVE_SHARE = 0.8
"""Fraction of the other seeds that start with an idle archive, as a default cluster does."""

REQUIRED_COPIES_SHARE = 0.5
"""Fraction of the seeds in which the archive needs as many copies as a chain has."""

KEYS_SHARES = (0.55, 0.1, 0.1, 0.25)
"""Fraction of the seeds for each value of `KEYS`."""


def draw(seed: int) -> Options:
    """Return the random options of a seed, including its cluster shape and settings."""
    keys = generator("keys", seed).choices(KEYS, KEYS_SHARES)[0]
    options = _with_mixed_forwarding(seed, _with_machines(seed, draw_without_keys(seed)))
    if generator("first use", seed).random() < UPGRADED_SHARE:
        sequencer = structs.replace(options.sequencer, enable_all_features=False)
        upgrades = generator("upgrade", seed).random() < 0.5
        options = replace(options, sequencer=sequencer, upgrades=upgrades)
    elif generator("idle archive", seed).random() < IDLE_ARCHIVE_SHARE:
        options = replace(options, idle_archive=True)
    if generator("few archivers", seed).random() < REQUIRED_COPIES_SHARE:
        options = replace(options, accept_few_archivers=False)
    if generator("planned", seed).random() < MAINTENANCE_SHARE:
        options = with_maintenance(options, seed)
    return _with_large(seed, options if keys == "off" else with_keys(options, seed, keys))


def with_maintenance(options: Options, seed: int) -> Options:
    """Return the options with planned work as at least half of the faults, if they allow it."""
    if options.kinds in (RESTORE_KINDS, STORM_KINDS):
        return options
    rng = generator("maintenance", seed)
    # Bit rot suspends all other faults, so most of these runs do without it.
    has_rot = rng.random() < ROT_SHARE
    kinds = tuple(kind for kind in options.kinds if has_rot or kind != "rot")
    return replace(
        options,
        kinds=kinds + MAINTENANCE_KINDS * (1 + len(kinds) // 2),
        group_fault_share=min(options.group_fault_share, 0.3),
        key_fault_share=min(options.key_fault_share, 0.3),
        sequencer=structs.replace(options.sequencer, stop_grace_s=rng.choice((0.0, 2.0, 10.0))),
        seconds=max(options.seconds, rng.uniform(2, 5)),
        fault_gap_s=rng.choice((0.3, 0.6)),
    )


def _with_mixed_forwarding(seed: int, options: Options) -> Options:
    """Let the units of some seeds forward only the longer entries before their commit."""
    if generator("mixed", seed).random() >= MIXED_SHARE:
        return options
    unit = structs.replace(
        options.unit, parallel_bytes_min=MIXED_BYTES, os_parallel_bytes_min=MIXED_BYTES
    )
    return replace(options, unit=unit)


def _with_machines(seed: int, options: Options) -> Options:
    """Let the units of some seeds share machines, so that the leader has to move copies."""
    rng = generator("machines", seed)
    ineligible = options.units_per_chain == 1 or options.kinds in (RESTORE_KINDS, STORM_KINDS)
    if ineligible or rng.random() >= PLACEMENT_SHARE:
        return options
    return with_machines(options, seed)


def with_machines(options: Options, seed: int) -> Options:
    """Return the options with shared machines, and moves that start while faults still occur."""
    rng = generator("placement", seed)
    return replace(
        options,
        machines=rng.randint(2, 4),
        zones=rng.choice((0, 0, 2, 3)),
        sequencer=structs.replace(options.sequencer, placement_delay_s=rng.choice((0.05, 0.5))),
        seconds=max(options.seconds, rng.uniform(0, 2)),
    )


def with_some_address_faults(options: Options, seed: int) -> Options:
    """Add reused addresses, host names and NAT to some of the seeds without other features."""
    rng = generator("addresses", seed)
    is_special = options.kinds in (RESTORE_KINDS, STORM_KINDS) or options.has_chain_outages
    if rng.random() >= ADDRESS_SHARE or is_special or options.goals:
        return options
    return replace(
        options,
        kinds=(*options.kinds, *ADDRESS_KINDS * (1 + len(options.kinds) // 5)),
        host_names=rng.random() < 0.75,
        nat_share=rng.choice((0.0, 0.5, 1.0)),
        seconds=max(options.seconds, rng.uniform(1, 3)),
        # The key faults and the checks of key management identify a server by its address.
        keys="on" if options.keys == "on" else "off",
        key_steps=(),
        key_kinds=(),
    )


def with_some_partial_failures(options: Options, seed: int) -> Options:
    """Add partial failures to some seeds: among the random faults, or alone before them."""
    if options.kinds in (RESTORE_KINDS, STORM_KINDS):
        return options
    rng = generator("partial failures", seed)
    # Few seeds with features have several replicas, and the check adds little to their cost.
    is_always = options.has_features and options.replicas > 1
    if rng.random() < LASTING_SHARE or is_always:
        options = replace(options, lasting_kinds=LASTING_KINDS)
    if rng.random() < PARTIAL_SHARE:
        options = replace(options, partial_kinds=PARTIAL_KINDS, partial_s=rng.uniform(1.5, 4))
    return options


def with_some_high_offsets(options: Options, seed: int) -> Options:
    """Let the log of some seeds start above 2^40, half of them just below a multiple of 2^32."""
    rng = generator("first offset", seed)
    if rng.random() >= HIGH_OFFSET_SHARE:
        return options
    multiple = rng.randrange(257, 1024) << 32
    return replace(options, first_offset=multiple - rng.randrange(rng.choice((100, 1 << 32))))


def with_some_stalled_writers(options: Options, seed: int) -> Options:
    """Add writers that stall with tokens to some of the seeds with streams."""
    rng = generator("stalled", seed)
    # The checks of archives, backups and disasters know all streams and their records.
    is_special = options.archivers or options.backup_gap_s or options.disasters
    if (
        rng.random() >= STALLED_SHARE
        or is_special
        or options.kinds == STORM_KINDS
        or not options.streams
    ):
        return options
    return replace(options, stalled_writers=rng.randint(1, 3), streams_first=True)


def with_append_bursts(options: Options, seed: int) -> Options:
    """Add bursts of appends, which fill several entries unless those are large."""
    if options.kinds == STORM_KINDS:
        # Their check of the units' delays allows only for small entries.
        return options
    rng = generator("append bursts", seed)
    gap_s = max(options.seconds, options.partial_s, 0.5) / rng.choice((3, 8))
    return replace(options, burst_gap_s=gap_s)


def _with_large(seed: int, options: Options) -> Options:
    """Add writers of large appends to some seeds."""
    rng = generator("large", seed)
    if rng.random() >= LARGE_SHARE or options.kinds == STORM_KINDS or not options.streams:
        return options
    client = structs.replace(options.client, part_bytes=rng.choice((1024, 4096)))
    return replace(options, large_writers=rng.randint(1, 2), client=client, streams_first=True)


def with_keys(options: Options, seed: int, keys: str) -> Options:
    """Return the options with keys, key faults and key management steps added."""
    if options.kinds == RESTORE_KINDS:
        # No fault may take down another unit, and a restored folder has outdated access rules.
        return replace(options, keys=keys, key_kinds=("redirected", "from_nowhere", "tampered"))
    rng = generator("key-steps", seed)
    shares = {"reopen": 0.15, "require": 0.3 if keys == "on" else 0.8, "revoke": 0.4, "renew": 0.25}
    steps = [step for step in KEY_STEPS if rng.random() < shares[step]]
    rng.shuffle(steps)
    seconds = max(options.seconds, rng.uniform(0.3, 0.7) * (1 + len(steps)))
    return replace(options, keys=keys, key_steps=tuple(steps), seconds=seconds)


def draw_without_keys(seed: int) -> Options:
    """Return the options of a seed whose cluster has no keys."""
    options = draw_without_streams(seed)
    rng = generator("streams", seed)
    drawn = rng.random()
    if drawn >= STREAM_SHARE:
        return options
    options = replace(options, streams=True, streams_first=rng.random() < 0.85)
    if drawn >= GROUP_SHARE or options.kinds == RESTORE_KINDS:
        return options
    return with_groups(options, seed)


def with_groups(options: Options, seed: int) -> Options:
    """Return the options with group members, and a run long enough for leases to expire."""
    rng = generator("groups", seed)
    dead_s = rng.choice((0.5, 1.0, 1.0, 2.0))
    some = tuple(rng.sample(GROUP_KINDS, rng.randint(1, 3)))
    return replace(
        options,
        streams=True,
        members=rng.randint(2, 4),
        groups=rng.choice((1, 1, 1, 2)),
        member=MemberOptions(
            handle_s=rng.choice((0.001, 0.01, 0.05)), slow_share=rng.choice((0.0, 0.005, 0.03))
        ),
        member_dead_s=dead_s,
        group_kinds=rng.choice((GROUP_KINDS, (*some, "failover_in_hand_over"), some)),
        seconds=max(options.seconds, dead_s + rng.uniform(0.5, 2.5)),
        fault_gap_s=rng.choice((0.15, 0.3, 0.6)),
        # The fault `mapping_changes` needs a run without trims.
        trim_clients=0.0 if seed % 5 < 2 else options.trim_clients,
        read_gap_s=0.15,
    )


def draw_without_streams(seed: int) -> Options:
    """Return the options of a seed without streams, groups or keys."""
    options = _with_restores(seed, _with_settings(seed, _with_length(seed, draw_base(seed))))
    options = _with_load(seed, _with_outages(seed, options))
    rng = generator("parallel", seed)
    options = replace(options, parallel_persist=rng.random() < PARALLEL_SHARE)
    shared = generator("hosts", seed).random() < SHARED_SHARE
    return _with_fan_out(seed, replace(options, shared_hosts=shared))


def draw_base(seed: int) -> Options:
    """Return a seed's base options, before run length and process settings are drawn."""
    rng = generator("options", seed)
    unreliable = rng.random() < 0.8
    network = NetworkSettings(
        loss=rng.choice((0.0, 0.001, 0.02, 0.1)) if unreliable else 0.0,
        duplicate=rng.choice((0.0, 0.01, 0.1)) if unreliable else 0.0,
        delay_s_max=rng.choice((200e-6, 1e-3, 20e-3)),
        long_delay=rng.choice((0.0, 0.001, 0.01)) if unreliable else 0.0,
        long_delay_s_max=rng.choice((3.0, 20.0)),
        corrupt=rng.choice((0.0, 0.005)),
        truncate=rng.choice((0.0, 0.005)),
    )
    trims_often = generator("trims", seed).random() < 0.2
    every = BASE_KINDS
    kinds = every if rng.random() < 0.5 else tuple(rng.sample(every, rng.randint(1, 4)))
    options = Options(
        replicas=rng.choice((1, 3, 3, 3, 5)),
        chains=rng.choice((1, 2, 2, 3)),
        units_per_chain=rng.choice((1, 2, 3, 3)),
        spares=rng.choice((0, 0, 1, 2)),
        clients=rng.randint(1, 3),
        appenders=rng.randint(1, 3),
        append_gap_s=rng.choice((0.01, 0.03, 0.1)),
        fault_gap_s=rng.choice((0.3, 0.7, 2.0)),
        kinds=kinds,
        network=network,
        latency=DiskLatency(stall_probability=rng.choice((0.0, 0.001, 0.02))),
        unit_journal_bytes=rng.choice((256 << 10, 512 << 10, 2 << 20)),
        replica_journal_bytes=rng.choice((64 << 10, 256 << 10)),
        entry_bytes_target=rng.choice((1, 400, 4096, 60_000)),
        datagram_bytes_max=rng.choice((1200, 1200, 32 << 10)),
        route_bytes_max=generator("routes", seed).choice((0, 0, 1472, 8972)),
        window_offsets_min=rng.choice((4, 32, 256)),
        snapshot_slots=rng.choice((8, 64, 1000)),
        change_gap_s=rng.choice((0.5, 3.0, 10.0)),
        boot_grace_s=rng.choice((3.0, 30.0)),
        sync=rng.choice((SyncMode.ALWAYS,) * 5 + (SyncMode.OS,)),
        # With frequent trims, nearly every rebuild and failover overlaps with one.
        trim_clients=1.0 if trims_often else 0.4,
        trim_share=0.9 if trims_often else 0.2,
    )
    return _with_replica_goals(seed, _with_goals(seed, _with_rot(seed, options)))


def _with_load(seed: int, options: Options) -> Options:
    """Charge CPU time for reads in some seeds, with budgets so small that requests are queued."""
    rng = generator("load", seed)
    drawn = rng.random()
    if drawn >= LOAD_SHARE:
        return options
    special = options.goals or options.kinds == RESTORE_KINDS or options.has_chain_outages
    if drawn < STORM_SHARE and not special:
        return with_storms(options)
    unit = structs.replace(
        options.unit, turn_us=rng.choice((1, 100, 2000)), queued_max=rng.choice((2, 8192))
    )
    return replace(options, unit=unit, read_byte_s=READ_BYTE_S / rng.choice((1, 10)))


def with_storms(options: Options) -> Options:
    """Return the options with storms of readers, which must not stall a unit for 50 ms."""
    return replace(
        options,
        kinds=STORM_KINDS,
        read_byte_s=READ_BYTE_S,
        read_stall_s_max=0.05,
        # Many small entries. The cost per byte is realistic only for those.
        clients=1,
        appenders=2,
        append_gap_s=0.005,
        record_bytes_max=100,
        large_share=0.0,
        trim_clients=0.0,
        seconds=1.0,
        fault_gap_s=0.5,
    )


def _with_fan_out(seed: int, options: Options) -> Options:
    """Enable fan-out writes, and the relays of stalling clients, for some seeds."""
    if generator("blocking-share", seed).random() < BLOCKING_SHARE:
        options = replace(options, blocking_share=0.7)
    rng = generator("spreads", seed)
    if rng.random() >= FAN_OUT_SHARE:
        return options
    return replace(
        options, spread_share=rng.choice((0.5, 1.0)), older_share=rng.choice((0.0, 0.0, 0.2))
    )


def _with_length(seed: int, options: Options) -> Options:
    """Shorten most runs and raise their fault rate, to cover more clusters in the same time."""
    rng = generator("length", seed)
    if rng.random() < LONG_SHARE:
        return options
    # An entry with two large records must still fit in one journal file.
    large_bytes_max = min(options.large_bytes_max, options.unit_journal_bytes // 8)
    return replace(
        options,
        soon=True,
        seconds=rng.uniform(0.2, 0.45),
        fault_gap_s=options.fault_gap_s / 6,
        clients=min(2, options.clients),
        appenders=min(2, options.appenders),
        append_gap_s=max(0.03, options.append_gap_s),
        large_bytes_max=rng.choice((10_000, 10_000, 10_000, large_bytes_max)),
        goal_load_s=0.4,
        # Smaller files roll over and are recycled more often, and make restarts faster.
        unit_journal_bytes=options.unit_journal_bytes // 2,
        # Most of the run time goes into restoring redundancy after the faults, so shorten that.
        replicas=min(3, options.replicas),
        chains=min(2, options.chains),
        change_gap_s=rng.choice((0.2, 0.5, 1.0)),
        boot_grace_s=rng.choice((1.0, 3.0)),
    )


def _with_settings(seed: int, options: Options) -> Options:
    """Draw the extra fault kinds and the settings of clients, units and replicas."""
    rng = generator("knobs", seed)
    extra: tuple[str, ...] = EXTRA_KINDS if set(BASE_KINDS) <= set(options.kinds) else ()
    if not extra and rng.random() < 0.5:
        extra = tuple(rng.sample(EXTRA_KINDS, rng.randint(1, 3)))
    return replace(
        options,
        kinds=(*options.kinds, *extra),
        cancel_share=rng.choice((0.0, 0.05, 0.3)),
        visits=rng.random() < 0.3,
        minority_stops=rng.random() < LIVENESS_SHARE,
        client=_client_settings(rng) if rng.random() < 0.5 else ClientSettings(),
        unit=_unit_settings(rng) if rng.random() < 0.5 else UnitSettings(),
        sequencer=_sequencer_settings(rng) if rng.random() < 0.5 else SequencerSettings(),
    )


def _with_restores(seed: int, options: Options) -> Options:
    """Let some seeds restore a unit's folder from backups."""
    rng = generator("restores", seed)
    ineligible = options.goals or options.minority_stops or options.units_per_chain == 1
    if ineligible or rng.random() >= RESTORE_SHARE:
        return options
    # Avoid false failure detection: a few lost probes must not remove the only other copy.
    sequencer = structs.replace(options.sequencer, unit_dead_s=3.0)
    return replace(options, kinds=RESTORE_KINDS, sequencer=sequencer)


def _with_outages(seed: int, options: Options) -> Options:
    """Let some seeds take whole chains down while clients continue on the others."""
    rng = generator("outages", seed)
    if options.kinds == RESTORE_KINDS or rng.random() >= OUTAGE_SHARE:
        return options
    sequencer = structs.replace(options.sequencer, unit_dead_s=0.5)
    return replace(
        options, kinds=OUTAGE_KINDS, sequencer=sequencer, chains=rng.choice((2, 2, 3)),
        seconds=3.0, fault_gap_s=1.0,
    )  # fmt: skip


def _client_settings(rng: random.Random) -> ClientSettings:
    return ClientSettings(
        linger_s=rng.choice((0.0, 0.01)),
        gather_s=rng.choice((0.0, 0.005, 0.05)),
        entries_in_flight_max=rng.choice((1, 2, 64)),
        bytes_in_flight_max=rng.choice((1 << 20, 8 << 20)),
        tokens_per_request_max=rng.choice((1, 2, 64)),
        write_budget_s=rng.choice((0.2, 1.0, 3.0)),
        write_look_s=rng.choice((0.05, 0.25, 1.0)),
        unit_budget_s=rng.choice((0.1, 0.5, 2.0)),
        replica_budget_s=rng.choice((0.1, 0.4, 1.0)),
        hole_timeout_s=rng.choice((0.01, 0.25, 1.0)),
        gap_grace_s=rng.choice((0.0, 0.01, 0.2)),
        read_bytes=rng.choice((1, 5_000, 60_000)),
        window_bytes=rng.choice((2_000, 1 << 20)),
        ahead_bytes=rng.choice((2_000, 2 << 20)),
        follow_wait_s=rng.choice((0.05, 1.0)),
        follow_bytes=rng.choice((10_000, 8 << 20)),
        cache_bytes=rng.choice((0, 4 << 20)),
    )


def _unit_settings(rng: random.Random) -> UnitSettings:
    return UnitSettings(
        loads_max=rng.choice((1, 64)),
        names_loaded_max=rng.choice((HELD_MAX, 65536)),
        parked_max=rng.choice((1, 4096)),
        copies_max=rng.choice((1, 64)),
        copy_s_max=rng.choice((0.5, 10.0)),
        fill_offsets_max=rng.choice((3, 16384)),
        read_offsets_max=rng.choice((1024, 4096)),
        ping_interval_s=rng.choice((0.1, 0.35, 1.0)),
        unprobed_s=rng.choice((0.5, 2.0)),
    )


def _sequencer_settings(rng: random.Random) -> SequencerSettings:
    return SequencerSettings(
        probe_s=rng.choice((0.2, 0.25)),
        unit_dead_s=rng.choice((0.5, 1.0, 3.0)),
        second_dead_s=rng.choice((1.0, 5.0)),
        mend_s=rng.choice((0.5, 3.0)),
        seal_s=rng.choice((0.3, 1.0)),
        hole_sweep_s=rng.choice((0.1, 1.0)),
        window_s=rng.choice((0.01, 0.1)),
        clients_max=rng.choice((1, 4096)),
        answers_max=rng.choice((1, 1024)),
        waiting_max=rng.choice((2, 4096)),
        catchup_bytes_max=rng.choice((2_000, 256 << 10)),
        rebuild_bytes_s=rng.choice((1e6, 64e6)),
    )


def _with_rot(seed: int, options: Options) -> Options:
    """Enable bit rot for some seeds."""
    rng = generator("rot", seed)
    if rng.random() >= ROT_SHARE:
        return options
    return replace(
        options,
        # Give it extra weight: it waits for all other faults to end, and often never gets to run.
        kinds=(*options.kinds, *["rot"] * max(1, len(options.kinds) // 4)),
        unit_cache_bytes=rng.choice((0, 64 << 10, 64 << 20)),
        scrub_rest_s=rng.choice((1.0, 3600.0)),
    )


def _with_goals(seed: int, options: Options) -> Options:
    rng = generator("goals", seed)
    if rng.random() < 1 - GOAL_SHARE:
        return options
    return with_goals(options, seed, tuple(rng.sample(GOALS, rng.randint(1, len(GOALS)))))


def _with_replica_goals(seed: int, options: Options) -> Options:
    """Enable replica replacement for some seeds."""
    rng = generator("members", seed)
    return options if rng.random() >= REPLICA_GOAL_SHARE else with_replica_goals(options)


def with_replica_goals(options: Options) -> Options:
    """Return the options with an operator who replaces replicas and transfers leadership."""
    if options.replicas == 1:
        return options
    return replace(options, goals=(*options.goals, *REPLICA_GOALS), settle_s=2 * options.settle_s)


def with_goals(options: Options, seed: int, goals: tuple[str, ...]) -> Options:
    """Return the options with an operator who sets `goals`, and enough spares for them."""
    rng = generator("spares", seed)
    spares = options.spares + rng.randint(1, options.units_per_chain + 1)
    return replace(
        options,
        goals=goals,
        spares=spares,
        goal_gap_s=rng.choice((0.5, 1.5, 3.0)),
        settle_s=3 * options.settle_s,
    )
