"""Options of a simulated run: cluster shape, settings, workload and faults."""

from __future__ import annotations

import dataclasses
import json
import random
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from msgspec import structs

from corfu.client.settings import ClientSettings
from corfu.config import HELD_MAX
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.workload.members import MemberOptions
from corfu.tools.lab.workload.workload import WorkloadOptions
from corfu.types import SyncMode

from .disk import DiskLatency
from .network import NetworkSettings

FIRST_KINDS = (
    "kill",
    "crash_in_disk_operation",
    "power_cut",
    "power_cut_all",
    "kill_then_power_cut",
    "pause",
    "one_way",
    "partition",
    "isolate",
    "weather",
    "disk_full",
    "late",
    "leader_blink",
    "failed_sync",
    "long_absence",
    "wipe",
    "cut_between_units",
)
LATER_KINDS = (
    "crash_in_send",
    "slow_disk",
    "skewed_clock",
    "frozen_clock",
    "flapping",
    "swizzle",
    "least_majority",
    "stale_side",
)
"""Fault kinds that are drawn with a separate generator from `BASE_KINDS`."""

RESTORE_KINDS = ("restore", "late", "weather")
"""Fault kinds for runs that restore backups.

None of them takes down a second unit of the chain: entries that the restored unit has lost would
then legitimately be lost.
"""

OUTAGE_KINDS = ("chain_away", "kill", "weather")
"""Fault kinds for runs with chain outages. Kills add new leaders that cannot start an epoch."""

GROUP_KINDS = (
    "member_stops",
    "member_killed",
    "member_frozen",
    "member_sleeps",
    "member_cut_off",
    "member_with_stale_leader",
    "failover_in_hand_over",
    "reset",
    "other_streams",
)

GATEWAY_KINDS = (
    "gateway_stops",
    "gateway_killed",
    "gateway_frozen",
    "gateway_sleeps",
    "gateway_cut_off",
    "gateway_without_units",
    "all_gateways_killed",
    "connections_reset",
)

KEY_KINDS = (
    "redirected",
    "rerouted",
    "from_nowhere",
    "tampered",
    "copied_after_restart",
    "copied_much_later",
    "client_set_back",
    "client_cloned",
    "beyond_role",
)
KEY_STEPS = ("reopen", "require", "revoke", "renew")
KEYS = ("off", "half-way", "open", "on")


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """Options of one simulated run. The field names are the names that `--set` accepts.

    Times are in virtual seconds. The `*_gap_s` fields of the workload and the faults are means of
    exponentially distributed intervals.
    """

    replicas: int = 3
    chains: int = 2
    units_per_chain: int = 3
    spares: int = 1
    shared_hosts: bool = False
    """Whether each replica shares its IP address with a unit."""

    clients: int = 3
    appenders: int = 2
    """Number of concurrent appending tasks per client."""

    alone_s: float = 2.0
    """Maximum time for which the servers run before the clients start."""

    native_share: float = 0.5
    """Fraction of the processes that use the fast path, if it was built."""

    spread_share: float = 0.0
    """Fraction of the clients that use fan-out writes for small entries."""

    older_share: float = 0.0
    """Fraction of the server processes without support for fan-out writes or relayed appends."""

    soon: bool = False
    """Whether clients start as soon as there is a layout, without waiting for `alone_s`."""

    seconds: float = 6.0
    """Duration of the workload with faults, before all faults are healed."""

    settle_s: float = 120.0
    """Time limit after healing to finish all operations, restore redundancy and read the log."""

    change_gap_s: float = 10.0
    boot_grace_s: float = 30.0

    append_gap_s: float = 0.02
    read_gap_s: float = 0.05
    append_timeout_s: float = 4.0
    record_bytes_max: int = 300
    large_share: float = 0.01
    large_bytes_max: int = 150_000
    ordered_share: float = 0.4
    trim_clients: float = 0.4
    """Fraction of the clients that trim."""

    trim_share: float = 0.2
    """Probability that such a client trims at each opportunity."""

    cancel_share: float = 0.0
    visits: bool = False
    client: ClientSettings = field(default_factory=ClientSettings)
    unit: UnitSettings = field(default_factory=UnitSettings)
    sequencer: SequencerSettings = field(default_factory=SequencerSettings)
    """Base settings. Fields below, such as `unit_journal_bytes`, override them."""

    parallel_persist: bool = UnitSettings().parallel_persist
    """Whether units forward before their own fsync."""

    minority_stops: bool = False
    """Whether to check liveness: after healing, stop a minority and require client progress."""

    fault_gap_s: float = 0.7
    kinds: tuple[str, ...] = (*FIRST_KINDS, "rot", *LATER_KINDS)
    only_faults: frozenset[int] | None = None
    """Sequence numbers of the faults to inject, or None for all."""

    may_lose: bool = True
    """Whether an offset may be lost if no client has seen its value.

    With bit rot, or when a chain can shrink to one unit, nothing proves that the offset was empty.
    """

    goals: tuple[str, ...] = ()
    """Goals that an operator sets during the run: drain, replace, add_chain, abandon."""

    goal_gap_s: float = 1.5
    goal_load_s: float = 4.0
    """Time for which clients keep working while the last goals complete."""

    streams: bool = False
    """Whether clients append to streams, and read with and without a filter."""

    streams_first: bool = True
    """Whether streams are created before the first fault. The first one needs every replica."""

    members: int = 0
    """Number of concurrent consumer group members, divided among one or two `groups`."""

    groups: int = 1
    member: MemberOptions = field(default_factory=MemberOptions)
    member_dead_s: float = 1.0
    group_kinds: tuple[str, ...] = GROUP_KINDS
    group_fault_share: float = 0.7
    """Fraction of the faults drawn from `group_kinds`, if there are members."""

    gateways: int = 0
    """Number of Kafka gateways. If nonzero, Kafka clients run too."""

    transactions: bool = False
    """Whether some of the Kafka clients use transactions."""

    produce_gap_s: float = 0.8
    gateway_kinds: tuple[str, ...] = GATEWAY_KINDS
    gateway_fault_share: float = 0.7
    """Fraction of the faults drawn from `gateway_kinds`, if there are gateways."""

    keys: str = "off"
    """Initial key setup, one of `KEYS`.

    With "half-way", some servers have a key and no client has. With "open", all have keys but keys
    are not required. With "on", keys are required.
    """

    key_steps: tuple[str, ...] = ()
    """Key management steps that an operator performs during the run, from `KEY_STEPS`."""

    key_kinds: tuple[str, ...] = KEY_KINDS
    key_fault_share: float = 0.4
    """Fraction of the faults drawn from `key_kinds`, if there are keys."""

    network: NetworkSettings = field(default_factory=NetworkSettings)
    latency: DiskLatency = field(default_factory=DiskLatency)
    sync: SyncMode = SyncMode.ALWAYS
    unit_journal_bytes: int = 512 << 10
    unit_cache_bytes: int = 64 << 20
    scrub_rest_s: float = 3600.0
    replica_journal_bytes: int = 64 << 10
    entry_bytes_target: int = 4096
    datagram_bytes_max: int = 1200
    window_offsets_min: int = 32
    snapshot_slots: int = 64

    def __post_init__(self) -> None:
        if self.keys not in KEYS:
            raise ValueError(f"keys is one of {', '.join(KEYS)}")
        if not set(self.key_steps) <= set(KEY_STEPS):
            raise ValueError(f"key_steps are of {', '.join(KEY_STEPS)}")

    @property
    def workload(self) -> WorkloadOptions:
        """Workload options of each client."""
        return WorkloadOptions(
            appenders=self.appenders,
            append_gap_s=self.append_gap_s,
            read_gap_s=self.read_gap_s,
            append_timeout_s=self.append_timeout_s,
            record_bytes_max=self.record_bytes_max,
            large_share=self.large_share,
            large_bytes_max=self.large_bytes_max,
            trim_clients=self.trim_clients,
            trim_share=self.trim_share,
            cancel_share=self.cancel_share,
            visits=self.visits,
            to_tail_share=0.2,
            streams=self.streams,
        )


CALM = NetworkSettings()

ROT_SHARE = 0.35
"""Fraction of the seeds with bit rot."""
GOALS = ("drain", "replace", "add_chain", "abandon")
"""Operator goals that concern units and chains."""

MEMBER_GOALS = ("replace_replica", "transfer")
"""Operator goals that concern sequencer replicas."""

GOAL_SHARE = 0.12
"""Fraction of the seeds with operator goals."""

MEMBER_SHARE = 0.08
"""Fraction of the seeds in which replicas are replaced."""

LONG_SHARE = 0.005
"""Fraction of the seeds with a long run."""

RESTORE_SHARE = 0.06
"""Fraction of the eligible seeds in which a unit is restored from backups."""

OUTAGE_SHARE = 0.04
"""Fraction of the eligible seeds with outages of whole chains."""

LIVENESS_SHARE = 0.05
"""Fraction of the seeds in which clients must make progress with a minority stopped."""


SPREAD_SHARE = 0.5
"""Fraction of the seeds in which clients use fan-out writes."""

SHARED_SHARE = 0.5
"""Fraction of the seeds in which replicas and units share hosts."""

PARALLEL_SHARE = 0.7
"""Fraction of the seeds in which units forward before their own fsync."""

STREAM_SHARE, GROUP_SHARE = 0.5, 0.25
"""Fractions of the seeds with streams, and with both streams and consumer groups."""

KEYS_SHARES = (0.55, 0.1, 0.1, 0.25)
"""Fraction of the seeds for each value of `KEYS`."""


def draw(seed: int) -> Options:
    """Return the random options of a seed, including its cluster shape and settings."""
    keys = random.Random(f"keys-{seed}").choices(KEYS, KEYS_SHARES)[0]  # noqa: S311
    options = draw_without_keys(seed)
    return options if keys == "off" else with_keys(options, seed, keys)


def draw_with_gateways(seed: int) -> Options:
    """Return a seed's options with Kafka gateways, and a run long enough for their failover."""
    rng, options = random.Random(f"kafka-{seed}"), draw(seed)  # noqa: S311
    some = tuple(rng.sample(GATEWAY_KINDS, rng.randint(1, 3)))
    return replace(
        options,
        gateways=rng.choice((1, 2, 2, 3)),
        gateway_kinds=rng.choice((GATEWAY_KINDS, some)),
        gateway_fault_share=rng.choice((0.3, 0.7, 1.0)),
        seconds=rng.uniform(3, 8),
        fault_gap_s=rng.choice((0.5, 1.0, 2.0)),
        # Trims make offsets jump, and few guarantees can be checked after a jump.
        trim_clients=rng.choice((0.0, 0.0, 1.0)),
        transactions=rng.random() < 0.5,
        clients=1,
        members=0,
        append_gap_s=0.3,
        read_gap_s=0.5,
    )


def with_keys(options: Options, seed: int, keys: str) -> Options:
    """Return the options with keys, key faults and key management steps added."""
    if options.kinds == RESTORE_KINDS:
        # No fault may take down another unit, and a restored folder has outdated access rules.
        return replace(options, keys=keys, key_kinds=("redirected", "from_nowhere", "tampered"))
    rng = random.Random(f"key-steps-{seed}")  # noqa: S311
    shares = {"reopen": 0.15, "require": 0.3 if keys == "on" else 0.8, "revoke": 0.4, "renew": 0.25}
    steps = [step for step in KEY_STEPS if rng.random() < shares[step]]
    rng.shuffle(steps)
    seconds = max(options.seconds, rng.uniform(0.3, 0.7) * (1 + len(steps)))
    return replace(options, keys=keys, key_steps=tuple(steps), seconds=seconds)


def draw_without_keys(seed: int) -> Options:
    """Return the options of a seed whose cluster has no keys."""
    options = draw_without_streams(seed)
    rng = random.Random(f"streams-{seed}")  # noqa: S311
    drawn = rng.random()
    if drawn >= STREAM_SHARE:
        return options
    options = replace(options, streams=True, streams_first=rng.random() < 0.85)
    if drawn >= GROUP_SHARE or options.kinds == RESTORE_KINDS:
        return options
    return with_groups(options, seed)


def with_groups(options: Options, seed: int) -> Options:
    """Return the options with group members, and a run long enough for leases to expire."""
    rng = random.Random(f"groups-{seed}")  # noqa: S311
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
        read_gap_s=0.15,
    )


def draw_without_streams(seed: int) -> Options:
    """Return the options of a seed without streams, groups or keys."""
    options = _with_restores(seed, _with_knobs(seed, _with_length(seed, draw_first(seed))))
    options = _with_outages(seed, options)
    rng = random.Random(f"parallel-{seed}")  # noqa: S311
    options = replace(options, parallel_persist=rng.random() < PARALLEL_SHARE)
    shared = random.Random(f"hosts-{seed}").random() < SHARED_SHARE  # noqa: S311
    return _with_spreads(seed, replace(options, shared_hosts=shared))


def draw_first(seed: int) -> Options:
    """Return a seed's base options, before run length and process settings are drawn."""
    rng = random.Random(f"options-{seed}")  # noqa: S311 - a repeatable run is the point
    stormy = rng.random() < 0.8
    network = NetworkSettings(
        loss=rng.choice((0.0, 0.001, 0.02, 0.1)) if stormy else 0.0,
        duplicate=rng.choice((0.0, 0.01, 0.1)) if stormy else 0.0,
        delay_s_max=rng.choice((200e-6, 1e-3, 20e-3)),
        long_delay=rng.choice((0.0, 0.001, 0.01)) if stormy else 0.0,
        long_delay_s_max=rng.choice((3.0, 20.0)),
        corrupt=rng.choice((0.0, 0.005)),
        truncate=rng.choice((0.0, 0.005)),
    )
    trims_much = random.Random(f"trims-{seed}").random() < 0.2  # noqa: S311 - repeatable, too
    every = FIRST_KINDS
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
        window_offsets_min=rng.choice((4, 32, 256)),
        snapshot_slots=rng.choice((8, 64, 1000)),
        change_gap_s=rng.choice((0.5, 3.0, 10.0)),
        boot_grace_s=rng.choice((3.0, 30.0)),
        sync=rng.choice((SyncMode.ALWAYS,) * 5 + (SyncMode.OS,)),
        # With frequent trims, nearly every rebuild and failover overlaps with one.
        trim_clients=1.0 if trims_much else 0.4,
        trim_share=0.9 if trims_much else 0.2,
    )
    return _with_members(seed, _with_goals(seed, _with_rot(seed, options)))


def _with_spreads(seed: int, options: Options) -> Options:
    """Enable fan-out writes for some seeds."""
    rng = random.Random(f"spreads-{seed}")  # noqa: S311
    if rng.random() >= SPREAD_SHARE:
        return options
    return replace(
        options, spread_share=rng.choice((0.5, 1.0)), older_share=rng.choice((0.0, 0.0, 0.2))
    )


def _with_length(seed: int, options: Options) -> Options:
    """Shorten most runs and raise their fault rate, to cover more clusters in the same time."""
    rng = random.Random(f"length-{seed}")  # noqa: S311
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


def _with_knobs(seed: int, options: Options) -> Options:
    """Draw the extra fault kinds and the settings of clients, units and replicas."""
    rng = random.Random(f"knobs-{seed}")  # noqa: S311
    later: tuple[str, ...] = LATER_KINDS if set(FIRST_KINDS) <= set(options.kinds) else ()
    if not later and rng.random() < 0.5:
        later = tuple(rng.sample(LATER_KINDS, rng.randint(1, 3)))
    return replace(
        options,
        kinds=(*options.kinds, *later),
        cancel_share=rng.choice((0.0, 0.05, 0.3)),
        visits=rng.random() < 0.3,
        minority_stops=rng.random() < LIVENESS_SHARE,
        client=_client_knobs(rng) if rng.random() < 0.5 else ClientSettings(),
        unit=_unit_knobs(rng) if rng.random() < 0.5 else UnitSettings(),
        sequencer=_sequencer_knobs(rng) if rng.random() < 0.5 else SequencerSettings(),
    )


def _with_restores(seed: int, options: Options) -> Options:
    """Let some seeds restore a unit's folder from backups."""
    rng = random.Random(f"restores-{seed}")  # noqa: S311
    forbidden = options.goals or options.minority_stops or options.units_per_chain == 1
    if forbidden or rng.random() >= RESTORE_SHARE:
        return options
    # Avoid false failure detection: a few lost probes must not remove the only other copy.
    sequencer = structs.replace(options.sequencer, unit_dead_s=3.0)
    return replace(options, kinds=RESTORE_KINDS, sequencer=sequencer)


def _with_outages(seed: int, options: Options) -> Options:
    """Let some seeds take whole chains down while clients continue on the others."""
    rng = random.Random(f"outages-{seed}")  # noqa: S311
    if options.goals or options.kinds == RESTORE_KINDS or rng.random() >= OUTAGE_SHARE:
        return options
    sequencer = structs.replace(options.sequencer, unit_dead_s=0.5)
    return replace(
        options, kinds=OUTAGE_KINDS, sequencer=sequencer, chains=rng.choice((2, 2, 3)),
        seconds=3.0, fault_gap_s=1.0,
    )  # fmt: skip


def _client_knobs(rng: random.Random) -> ClientSettings:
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


def _unit_knobs(rng: random.Random) -> UnitSettings:
    return UnitSettings(
        loads_max=rng.choice((1, 64)),
        names_loaded_max=rng.choice((HELD_MAX, 65536)),
        parked_max=rng.choice((1, 4096)),
        copies_max=rng.choice((1, 64)),
        copy_s_max=rng.choice((0.5, 10.0)),
        fill_offsets_max=rng.choice((3, 16384)),
        read_offsets_max=rng.choice((1024, 4096)),
        ping_interval_s=rng.choice((0.1, 0.25, 1.0)),
        unprobed_s=rng.choice((0.5, 2.0)),
    )


def _sequencer_knobs(rng: random.Random) -> SequencerSettings:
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
    rng = random.Random(f"rot-{seed}")  # noqa: S311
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
    rng = random.Random(f"goals-{seed}")  # noqa: S311
    if rng.random() < 1 - GOAL_SHARE:
        return options
    return with_goals(options, seed, tuple(rng.sample(GOALS, rng.randint(1, len(GOALS)))))


def _with_members(seed: int, options: Options) -> Options:
    """Enable replica replacement for some seeds."""
    rng = random.Random(f"members-{seed}")  # noqa: S311
    return options if rng.random() >= MEMBER_SHARE else with_members(options)


def with_members(options: Options) -> Options:
    """Return the options with an operator who replaces replicas and transfers leadership."""
    if options.replicas == 1:
        return options
    return replace(options, goals=(*options.goals, *MEMBER_GOALS), settle_s=2 * options.settle_s)


def with_goals(options: Options, seed: int, goals: tuple[str, ...]) -> Options:
    """Return the options with an operator who sets `goals`, and enough spares for them."""
    rng = random.Random(f"spares-{seed}")  # noqa: S311
    spares = options.spares + rng.randint(1, options.units_per_chain + 1)
    return replace(
        options,
        goals=goals,
        spares=spares,
        goal_gap_s=rng.choice((0.5, 1.5, 3.0)),
        settle_s=3 * options.settle_s,
    )


# Parses and formats overrides of a seed's options, such as `--set chains=1`.

DEFAULT = "default"
"""Override value that selects the default from `Options()`."""


class OverrideError(ValueError):
    """An override names an unknown option or has an invalid value."""


def parse_overrides(texts: Iterable[str]) -> dict[str, object]:
    """Parse `name=value` overrides. Each value is JSON or the word `default`."""
    found: dict[str, object] = {}
    for text in texts:
        name, sign, value = text.partition("=")
        if not sign or name not in _DEFAULTS:
            raise OverrideError(f"{text}: not of the form NAME=VALUE with the name of an option")
        found[name] = _value(name, value)
    return found


def override_texts(options: Options, drawn: Options) -> list[str]:
    """Return the overrides that turn `drawn` into `options`, for `parse_overrides`."""
    found = []
    for name, default in _DEFAULTS.items():
        value = getattr(options, name)
        if value == getattr(drawn, name):
            continue
        if value == default:
            found.append(f"{name}={DEFAULT}")
        elif isinstance(value, tuple | frozenset):
            values = sorted(value) if isinstance(value, frozenset) else list(value)
            found.append(f"{name}={json.dumps(values, separators=(',', ':'))}")
        else:
            found.append(f"{name}={json.dumps(value)}")
    return found


def apply_overrides(options: Options, overrides: Mapping[str, object]) -> Options:
    """Return a copy of `options` with the overrides applied."""
    return dataclasses.replace(options, **overrides)  # type: ignore[arg-type]


_DEFAULTS: dict[str, object] = {
    field.name: getattr(Options(), field.name) for field in dataclasses.fields(Options)
}


def _value(name: str, text: str) -> object:
    default = _DEFAULTS[name]
    if text == DEFAULT:
        return default
    if name == "keys" and text in KEYS:
        return text
    try:
        value = json.loads(text)
    except json.JSONDecodeError as error:
        raise OverrideError(f"{name}={text}: the value is not JSON ({error})") from None
    if name == "only_faults" and isinstance(value, list):
        return frozenset(int(number) for number in value)
    if isinstance(default, tuple) and isinstance(value, list):
        return tuple(str(each) for each in value)
    if isinstance(default, bool) == isinstance(value, bool) and isinstance(
        value, int | float if isinstance(default, float) else type(default)
    ):
        return value
    raise OverrideError(f"{name}={text}: not a value of that option; some are only `default`")
