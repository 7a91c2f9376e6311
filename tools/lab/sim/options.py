"""Options of a simulated run: cluster shape, settings, workload and faults."""

from __future__ import annotations

from dataclasses import dataclass, field

from corfu.archiver.stores.settings import ArchiverSettings
from corfu.client.settings import ClientSettings
from corfu.config import LinkSettings
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings
from corfu.tools.lab.workload.members import MemberOptions
from corfu.tools.lab.workload.options import WorkloadOptions
from corfu.transactional.transaction_reads import UNCONTENDED_COMMITS_MIN
from corfu.types import SyncMode

BASE_KINDS = (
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
EXTRA_KINDS = (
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

OUTAGE_KINDS = ("chain_away", "chain_cut_off", "kill", "weather")
"""Fault kinds for runs with chain outages. Kills add epochs that leave a chain unsealed."""

MAINTENANCE_KINDS = ("clean_stop", "maintenance")
"""Planned work, which some runs have in addition to their other faults."""

STORM_KINDS = ("reader_storm", "reader_storm", "kill", "pause")
"""Fault kinds for runs with storms of readers."""

ADDRESS_KINDS = ("addresses_reused", "addresses_reused", "nat_restarts")
"""Fault kinds that are added in runs with changing addresses."""

PARTIAL_KINDS = (
    "broken_link",
    "lossy_machine",
    "small_mtu",
    "unreachable_tail",
    "rolling_outages",
    "dead_chain_election",
)
"""Partial failures, which some runs have in addition to their other faults."""

LASTING_KINDS = (*PARTIAL_KINDS, "replaced_disk")
"""Faults during which a cluster must stay available. See `checks/availability.py`."""

FINAL_KINDS = (
    "blank_first_replica",
    "restart_beside_dead_chain",
    "unevicted_file_lost",
    "retired_archiver_returns",
    "old_archive_restored",
    "blank_majority",
)
"""Faults that follow all other checks. See `fault/final_faults.py`."""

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
    "mapping_changes",
)

FLEET_KINDS = (
    "gateway_stops",
    "gateway_killed",
    "gateway_frozen",
    "gateway_sleeps",
    "gateway_cut_off",
    "gateway_without_units",
    "all_gateways_killed",
    "connections_reset",
)
"""Fault kinds for the gateways of any protocol."""

TRIM_KINDS = ("trim_to_tail", "short_retention", "gateway_state_trimmed")
FORCED_TRIM_KINDS = ("trim_to_tail", "gateway_state_trimmed")
GATEWAY_KINDS = (*FLEET_KINDS, *TRIM_KINDS)
"""The `gateway_kinds` of runs with Kafka gateways."""

TOPIC_KINDS = ("topic_unloaded", "topic_closed", "second_owner")
PULSAR_KINDS = (*FLEET_KINDS, *TOPIC_KINDS)
"""The `gateway_kinds` of runs with Pulsar gateways. Their tables must not be trimmed."""

ARCHIVER_KINDS = (
    "archiver_killed",
    "archiver_paused",
    "archiver_cut_off",
    "all_archivers_lose_power",
    "archiver_wiped",
    "worker_changes",
    "file_missing",
)
LOSS_KINDS = ("file_abandoned", "file_abandoned", "manifest_lost")
"""Faults that destroy a file of the archive permanently."""

FOLDER_KINDS = ("archiver_loses_power", "archiver_disk_full", "file_damaged")
STORE_KINDS = ("store_errors", "store_errors", "store_outage")

ARCHIVE_STEPS = (
    "limit_time",
    "limit_size",
    "compact",
    "keep",
    "limit_log",
    "trim_stream",
    "delete_stream",
    "erase_key",
    "trim_log",
    "request_run",
    "change_hot",
)

SMALL_ARCHIVER = ArchiverSettings(
    file_bytes=8000,
    cut_s=0,
    block_bytes=500,
    merge_files=3,
    policy_s=0.5,
    heartbeat_s=0.3,
    reserve_bytes=8000,
    scrub_rest_s=2.0,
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
MIRRORS = ("off", "standby", "two-way")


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

    host_names: bool = False
    """Whether replicas and units are known by names, whose DNS records may lag."""

    nat_share: float = 0.0
    """Fraction of the clients behind a NAT that uses another port for each server."""

    machines: int = 0
    """Number of machines over which the units are distributed; 0 gives each its own."""

    zones: int = 0
    """Number of zones over which those machines are distributed; 0 for no zones."""

    first_offset: int = 0
    """Offset at which the log starts. All lower ones are trimmed."""

    clients: int = 3
    appenders: int = 2
    """Number of concurrent appending tasks per client."""

    alone_s: float = 2.0
    """Maximum time for which the servers run before the clients start."""

    native_share: float = 0.5
    """Fraction of the processes that use the fast path, if it was built."""

    read_byte_s: float = 0.0
    """CPU time of a unit without the fast path for each byte that it sends to a reader."""

    read_stall_s_max: float = 0.0
    """Longest time that reads may keep a unit from its socket, or 0 for no limit."""

    spread_share: float = 0.0
    """Fraction of the clients that use fan-out writes for small entries."""

    blocking_share: float = 0.0
    """Fraction of the clients whose event loop keeps blocking, so that they relay their appends."""

    older_share: float = 0.0
    """Fraction of the server processes without support for fan-out writes or relayed appends."""

    soon: bool = False
    """Whether clients start as soon as there is a layout, without waiting for `alone_s`."""

    seconds: float = 6.0
    """Duration of the workload with faults, before all faults are healed."""

    settle_s: float = 120.0
    """Time for which a step after healing may make no progress. See `checks/watchdog.py`."""

    change_gap_s: float = 10.0
    boot_grace_s: float = 30.0

    append_gap_s: float = 0.02
    burst_gap_s: float = 0.0
    """Time between a client's bursts of appends; 0 for none. Without `clients`, one is added."""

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
    """Fraction of the calls of `clients` that are cancelled."""

    call_cancel_share: float = 0.0
    """The same for transactors, their members, the queue's clients and large appends."""

    cancelled_writes: bool = False
    """Whether a run with tables has a client that cancels writes and then repeats their keys."""

    burst_calls: int = 0
    """Number of concurrent reads in the checks of progress, in a run with tables; 0 for none."""

    limits: tuple[str, ...] = ()
    """Lowered limits, each as `NAME=NUMBER`. See `limits.py`."""

    visits: bool = False
    link: LinkSettings = field(default_factory=LinkSettings)
    client: ClientSettings = field(default_factory=ClientSettings)
    unit: UnitSettings = field(default_factory=UnitSettings)
    sequencer: SequencerSettings = field(default_factory=SequencerSettings)
    """Base settings. Fields below, such as `unit_journal_bytes`, override them."""

    parallel_persist: bool = UnitSettings().parallel_persist
    """Whether units forward before their own fsync."""

    disasters: bool = False
    """Whether most replicas are lost, or a chain loses power, in the middle of the run."""

    minority_stops: bool = False
    """Whether to check liveness: after healing, stop a minority and require client progress."""

    lasting_kinds: tuple[str, ...] = ()
    """Some of `LASTING_KINDS`. One that the cluster must tolerate precedes the random faults."""

    partial_kinds: tuple[str, ...] = ()
    """Some of `PARTIAL_KINDS`, which replace the first random fault and some of the others."""

    final_kinds: tuple[str, ...] = ()
    """Some of `FINAL_KINDS`."""

    partial_s: float = 0.0
    """Minimum duration of the faults, so that the cluster has time to detect a partial failure."""

    fault_gap_s: float = 0.7
    kinds: tuple[str, ...] = (*BASE_KINDS, "rot", *EXTRA_KINDS)
    only_faults: frozenset[int] | None = None
    """Sequence numbers of the faults to inject, or None for all."""

    may_lose: bool = True
    """Whether an offset may be lost if no client has seen its value.

    With bit rot, or when a chain can shrink to one unit, nothing proves that the offset was empty.
    """

    audits_copies: bool = False
    """Whether to follow every copy of an entry. The seeds of `corfu simulate` do."""

    copies_changes: int = 0
    """Most changes of the number of copies and of `min_replicas` during the run."""
    goals: tuple[str, ...] = ()
    """Goals that an operator sets during the run: drain, replace, add_chain, abandon."""

    goal_gap_s: float = 1.5
    retirements: int = 0
    """Number of times that an operator retires chains, or undoes that."""

    goal_load_s: float = 4.0
    """Time for which clients keep working while the last goals complete."""

    replica_counts: tuple[int, ...] = ()
    """Numbers of replicas to which an operator changes. An unchanged number moves a replica."""

    full_chains: bool = False
    """Whether disks are nearly full, one at a time, so that their chains become read-only."""

    streams: bool = False
    """Whether clients append to streams, and read with and without a filter."""

    streams_first: bool = True
    """Whether streams are created before the first fault. The first one needs every replica."""

    keyed_reads: bool = False
    """Whether streams are also read by key, and some transactors read only single rows."""

    key_hash_bits: int = 64
    """The width of the key hashes in indexes and filters. With few bits, unrelated keys collide.

    The fast path always uses all bits, so a lower value turns it off.
    """

    small_table_bytes: int = 64 << 10
    """A client scans a table of up to this size once, after its first lookup of a row."""

    uncontended_commits_min: int = UNCONTENDED_COMMITS_MIN
    """After this many commits, only the commit validates a transaction's cached rows."""

    members: int = 0
    """Number of concurrent consumer group members, divided among one or two `groups`."""

    groups: int = 1
    member: MemberOptions = field(default_factory=MemberOptions)
    member_dead_s: float = 1.0
    group_kinds: tuple[str, ...] = GROUP_KINDS
    group_fault_share: float = 0.7
    """Fraction of the faults drawn from `group_kinds`, if there are members."""

    transactors: int = 0
    """Number of clients that run transactions. With any, two members also process exactly once."""

    transact_gap_s: float = 0.05

    transact_cancel_share: float = 0.0
    """Fraction of the transactions whose call is cancelled around the time of their commit."""

    hash_bits: int = 64
    """The width of the hashes in conditions. With few bits, unrelated keys collide."""

    table_tombstones_s: int = 1
    """Time for which the archive keeps the tombstones of tables."""

    row_expiry_s: int = 0
    """The time limit of a table whose rows a client writes around their expiry; 0 for none."""

    mirror: str = "off"
    """How the transactors' streams are mirrored to a second cluster, one of `MIRRORS`."""

    conditional_writers: int = 0
    """Number of conditional writers of one stream, which plain and Kafka writers then share."""

    shared_stream_gap_s: float = 0.15
    """Time between the rounds in which those writers make their calls."""

    shared_stream_guarded: bool = False
    """Whether that stream is a guarded one, as release 0.6 can create."""

    unnamed_tokens: bool = False
    """Whether it also has a writer whose tokens name no streams, as in earlier releases."""

    starvation_check: bool = False
    """Whether each kind of writer must succeed beside busy ones of the other, before the faults."""

    kafka_clients: bool = True
    """Whether Kafka gateways get the usual producers, consumers and admins."""

    queue_workers: int = 0
    """Number of workers of a work queue, which then also gets a producer."""

    job_gap_s: float = 0.1
    worker_fault_gap_s: float = 0.5
    job_burst: int = 0
    """The size of a backlog of instant jobs, which makes workers prefetch."""
    crashing_jobs: int = 0
    """The most jobs that kill every worker to which they are delivered."""

    queue_reset: bool = False
    """Whether the queue is reset to the beginning once."""
    stream_changes: bool = False
    """Whether a run with a queue also has a queue and a group whose streams keep changing."""
    queue_mirror: bool = False
    """Whether the queue is mirrored to a second cluster, and promoted there."""

    stalled_writers: int = 0
    """Number of clients that are paused and killed while they hold tokens."""

    large_writers: int = 0
    """Number of clients that make large appends, whose parts have `client.part_bytes`."""

    gateways: int = 0
    """Number of Kafka gateways. If nonzero, Kafka clients run too."""

    transactions: bool = False
    """Whether some of the Kafka clients use transactions."""

    produce_gap_s: float = 0.8
    gateway_kinds: tuple[str, ...] = GATEWAY_KINDS
    gateway_fault_share: float = 0.7
    """Fraction of the faults drawn from `gateway_kinds`, if there are gateways."""

    pulsar_gateways: int = 0
    """Number of Pulsar gateways. If nonzero, Pulsar clients run too."""

    pulsar_send_gap_s: float = 0.2

    archivers: int = 0
    """Number of archivers. If nonzero, the archive is turned on, and has clients of its own."""

    archiver_changes: int = 0
    """How often an archiver is added, lost or retired. If nonzero, the files are placed."""

    archiver: ArchiverSettings = SMALL_ARCHIVER
    object_store: bool = False
    """Whether the archive is in an object store, instead of the archivers' folders."""

    archive_moves: bool = False
    """Whether an archive in folders moves to an object store during the faults."""

    hot_s: int = 0
    idle_archive: bool = False
    """Replaces that setting of `sequencer`. The archive is then activated during the faults."""

    upgrades: bool = False
    """Whether the features of this release are enabled during the faults."""

    accept_few_archivers: bool = True
    """Replaces that setting of `sequencer`."""

    archive_late: bool = False
    """Whether the archive is turned on during the faults, instead of before them."""

    archive_table: bool = False
    """Whether the log is trimmed often, beside a table that must keep its rows."""

    holds: bool = False
    """Whether trims and retention try to delete streams that have a hold of each kind."""

    archive_groups: bool = False
    """Whether two consumer groups read the archive's workload."""

    archive_steps: tuple[str, ...] = ARCHIVE_STEPS
    """Commands that the archive's admin runs. With `clients`, they must delete nothing."""

    archive_step_gap_s: float = 0.4
    archive_append_gap_s: float = 0.15
    archive_read_gap_s: float = 0.4
    archive_kinds: tuple[str, ...] = (*ARCHIVER_KINDS, *FOLDER_KINDS)
    archive_fault_share: float = 0.6
    """Fraction of the faults drawn from `archive_kinds`, if there are archivers."""

    backup_gap_s: float = 0.0
    """Mean time between two restore points; 0 for no backup."""

    wrong_wall_clocks: str = "none"
    """Whose wall clocks are wrong by up to a month: "none", "clients" (and gateways), "replica"."""

    wrong_clock_share: float = 0.0
    """Fraction of the backup's runs whose clock is wrong by a day or a year."""

    keys: str = "off"
    """Initial key setup, one of `KEYS`.

    With "half-way", some servers have a key and no client has. With "open", all have keys but keys
    are not required. With "on", keys are required.
    """

    key_steps: tuple[str, ...] = ()
    """Key management steps that an operator performs during the run, from `KEY_STEPS`."""

    tenants: bool = False
    """Whether the operator keeps a tenant, and checks its rights after each of the `key_steps`."""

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
    route_bytes_max: int = 0
    """The size to which paths with bulk data are raised, if it exceeds `datagram_bytes_max`."""

    window_offsets_min: int = 32
    snapshot_slots: int = 64

    def __post_init__(self) -> None:
        if self.keys not in KEYS:
            raise ValueError(f"invalid keys {self.keys!r}: expected one of {', '.join(KEYS)}")
        if self.mirror not in MIRRORS:
            raise ValueError(f"invalid mirror {self.mirror!r}: expected {', '.join(MIRRORS)}")
        if not set(self.key_steps) <= set(KEY_STEPS):
            raise ValueError(f"invalid key_steps {self.key_steps}: expected {', '.join(KEY_STEPS)}")
        for kinds, known in (
            (self.lasting_kinds, LASTING_KINDS),
            (self.partial_kinds, PARTIAL_KINDS),
            (self.final_kinds, FINAL_KINDS),
        ):
            if not set(kinds) <= set(known):
                raise ValueError(f"invalid fault kinds {kinds}: expected {', '.join(known)}")
        if self.tenants and (self.keys != "on" or "reopen" in self.key_steps):
            raise ValueError("tenants need required keys: use keys='on', without the step reopen")
        if not set(self.archive_steps) <= set(ARCHIVE_STEPS):
            expected = ", ".join(ARCHIVE_STEPS)
            raise ValueError(f"invalid archive_steps {self.archive_steps}: expected {expected}")

    @property
    def has_chain_outages(self) -> bool:
        """Whether the random faults take whole chains down."""
        return "chain_away" in self.kinds

    @property
    def has_tables(self) -> bool:
        """Whether the run has transactions, a queue or Pulsar gateways, which all use tables."""
        transactors = self.transactors + self.conditional_writers
        return bool(transactors or self.queue_workers or self.pulsar_gateways)

    @property
    def has_features(self) -> bool:
        """Whether the run has tables, gateways, an archive or a backup."""
        return bool(self.has_tables or self.gateways or self.archivers or self.backup_gap_s)

    @property
    def workload(self) -> WorkloadOptions:
        """Workload options of each client."""
        return WorkloadOptions(
            appenders=self.appenders,
            append_gap_s=self.append_gap_s,
            burst_gap_s=self.burst_gap_s,
            burst_record_bytes_max=min(max(1000, self.entry_bytes_target), 4000),
            read_gap_s=self.read_gap_s,
            append_timeout_s=self.append_timeout_s,
            record_bytes_max=self.record_bytes_max,
            large_share=self.large_share,
            large_bytes_max=self.large_bytes_max,
            trim_clients=self.trim_clients,
            trim_share=self.trim_share,
            first=self.first_offset,
            trimmed_below_first=True,
            cancel_share=self.cancel_share,
            visits=self.visits,
            to_tail_share=0.2,
            streams=self.streams,
            keyed_reads=self.keyed_reads,
        )


RELIABLE_NETWORK = NetworkSettings()
