"""Settings of one sequencer replica."""

from __future__ import annotations

from msgspec import Struct, field

from corfu.config import LinkSettings
from corfu.journal.format import JournalSettings

_IDLE_SHARE = 0.5
"""The idle heartbeat interval, as a fraction of the minimum election timeout."""

_WAIT_SHARE = 0.55
"""The extra wait of an idle leader's followers, as a fraction of the election timeout's range."""


STEADY_S = 2.0
"""Under steady load, a window covers this many seconds; see `window_offsets_steady`."""


class SequencerSettings(Struct, frozen=True, kw_only=True):
    """Timeouts and sizes of a replica, validated on creation. Timeouts never affect safety."""

    heartbeat_s: float = 0.05
    """The leader's heartbeat interval. See `pause_s` and `extra_wait_s` for an idle cluster."""

    election_s_min: float = 0.3
    election_s_max: float = 0.6
    """An election starts after a random time in [min, max] without a leader."""

    accept_repeat_s: float = 0.1
    """An unacknowledged Accept is retransmitted after this time."""

    snapshot_slots: int = 1000
    """A snapshot is written after this many applied slots."""

    catchup_bytes_max: int = 256 << 10
    """Maximum bytes of values in one catch-up reply."""

    probe_s: float = 0.3
    probe_budget_s: float = 0.4
    """Each unit is probed every `probe_s`, or less often while the cluster is idle.

    An unanswered probe expires after `probe_budget_s`, or sooner if units reply quickly.
    """

    unit_dead_s: float = 1.0
    """A unit is dropped once a majority of replicas have not heard from it for this long.

    This leaves time to restart it. If live units reply late, the timeout grows up to
    `second_dead_s`.
    """

    host_dead_s: float = 0.5
    """Replaces `unit_dead_s` if the replicas on the unit's host have been silent for as long.

    If units reply slowly, the timeout grows up to `unit_dead_s`.
    """

    second_dead_s: float = 5.0
    """How long a unit must be silent to be dropped together with another unit of its chain."""

    last_chain_dead_s: float = 15.0
    """Failure timeout of a unit without which no chain could take appends, unless its port is
    closed. It also bounds the timeout after a unit was dropped by mistake."""

    boot_grace_s: float = 30.0
    """Replaces `unit_dead_s` for a unit not heard since this replica started, or needed for repair.

    A unit is needed for repair if it could resolve another's doubt. A cluster that restarts after a
    power cut then drops no unit that is merely slow.
    """

    stop_grace_s: float = 600.0
    """How long a unit that stopped cleanly keeps its place before a spare copies its entries."""

    archiver_grace_s: float = 600.0
    """How long an archiver that is down keeps its place before the others copy its files."""

    return_grace_s: float = 20.0
    """How long a large rebuild waits for the failed unit to return, while two copies remain."""

    change_gap_s: float = 10.0
    """Minimum age of an epoch before a non-urgent change, such as a join or a merge."""

    repair_placement: bool = True
    """Whether copies are moved to other machines and zones. All replicas must enable it."""

    placement_delay_s: float = 30.0
    """How long the cluster must be healthy and unchanged before a copy is moved."""

    slow_disk_s: float = 30.0
    """How long a unit's fsyncs must stay far slower than its peers' before it is degraded."""

    replace_slow_units: bool = True
    """Whether the leader replaces units with slow disks, and avoids servers that lose packets."""

    rebuild_bytes_s: float = 64e6
    """Maximum bytes per second that a rebuild copies. 0 lifts this limit and `rebuild_share`."""

    rebuild_share: float = 0.5
    """Maximum fraction of the time that a rebuild works; it pauses for the rest."""

    unit_silent_s: float = 1.0
    """A unit that has been silent for this long counts as unreachable."""

    mend_s: float = 3.0
    """How long a head may repair damage from its chain before the leader does, in a new epoch."""

    seal_s: float = 1.0
    """Timeout of one attempt to seal a unit or install a layout."""

    backoff_s_min: float = 0.1
    backoff_s_max: float = 5.0
    """Bounds of the exponential backoff between attempts to create an epoch."""

    stable_s: float = 10.0
    """The backoff is reset once an epoch has been served for this long."""

    hole_sweep_s: float = 1.0
    """The interval at which the leader fills holes, and their minimum age.

    The age is higher while clients report slow writes. Each sweep sends a request to every unit and
    needs a Paxos round, which delays concurrent appends.
    """

    written_hashes_max: int = 65_536
    """The size of each of the two generations of hashes that conditional appends have written."""

    sample_s: float = 60.0
    """The interval at which the leader samples the tail, if it moved, and applies retention."""

    window_s: float = 0.1
    """A window covers at least this many seconds of grants, at the recent rate."""

    window_offsets_min: int = 1024
    """The minimum window size.

    Each window needs a Paxos round with a disk write at all replicas, during which appends take
    several times as long. The unused rest of a window becomes junk in the next epoch.
    """

    window_offsets_steady: int = 8192
    """A window covers `STEADY_S` seconds of grants, up to this many offsets.

    The limit bounds the work of filling the unused rest of a window, which every unit must do.
    """

    member_dead_s: float = 10.0
    """Session timeout of a consumer group member, whose lease lasts 0.7 times as long.

    It must be equal at all replicas, because a new leader waits out its predecessor's leases.
    """

    carries: bool = True
    """Whether the leader relays small entries for clients (docs/internals/rules-appends.md)."""

    enable_all_features: bool = True
    """Whether a new cluster enables the features that the previous release lacks.

    Otherwise it waits for `corfu sequencer upgrade`, as an existing cluster does.
    """

    idle_archive: bool = True
    """Whether a new cluster turns its archive on when that is first needed and an archiver runs.

    Otherwise it waits for `corfu archive on`, as an existing cluster does. This applies only at the
    cluster's first start, and needs `enable_all_features`.
    """

    accept_few_archivers: bool = False
    """Whether the archive may have fewer copies than the chains, as on a development machine."""

    clients_max: int = 4096
    answers_max: int = 1024
    """Grants are cached for `clients_max` clients, and for `answers_max` requests of each."""

    waiting_max: int = 4096
    """Maximum number of requests that wait for a window, or for a confirmed tail."""

    waiting_s: float = 1.0
    """A token request that has waited this long for a window is told to retry."""

    journal: JournalSettings = field(default_factory=lambda: JournalSettings(file_bytes=4 << 20))
    link: LinkSettings = field(default_factory=LinkSettings)

    @property
    def pause_s(self) -> float:
        """The heartbeat interval while the cluster is idle and all followers acknowledge."""
        return _IDLE_SHARE * self.election_s_min

    @property
    def extra_wait_s(self) -> float:
        """The increase of the minimum election timeout for followers of an idle leader.

        Their maximum timeout shrinks by half as much. A leader that dies during a long pause is
        then detected as fast as with a short one, although the pause must pass first, and as many
        consecutive heartbeats may be lost.
        """
        return _WAIT_SHARE * (self.election_s_max - self.election_s_min)

    @property
    def long_pause_s(self) -> float:
        """The idle heartbeat interval once all followers use the longer timeout."""
        return 2 * self.pause_s

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_s < self.election_s_min < self.election_s_max:
            raise ValueError("0 < heartbeat_s < election_s_min < election_s_max must hold")
        if not 0 < self.backoff_s_min <= self.backoff_s_max:
            raise ValueError("backoff_s_min must be above 0 and at most backoff_s_max")
        if not 0 < self.rebuild_share <= 1 or self.rebuild_bytes_s < 0:
            raise ValueError("rebuild_share must be in (0, 1], rebuild_bytes_s at least 0")
        if self.snapshot_slots < 1 or self.window_offsets_min < 1:
            raise ValueError("snapshot_slots and window_offsets_min must be at least 1")
        if not 0.1 <= self.member_dead_s <= 3600:
            raise ValueError("member_dead_s must be in [0.1, 3600]")
        if not self.placement_delay_s > 0:
            raise ValueError("placement_delay_s must be above 0")
        if not self.return_grace_s >= 0:
            raise ValueError("return_grace_s must be at least 0")
        if not self.archiver_grace_s >= 0:
            raise ValueError("archiver_grace_s must be at least 0")
        if not self.stop_grace_s >= 0:
            raise ValueError("stop_grace_s must be at least 0")
        if not (self.sample_s > 0 and self.slow_disk_s > 0):
            raise ValueError("slow_disk_s and sample_s must be above 0")
        if self.clients_max < 1 or self.answers_max < 1:
            raise ValueError("clients_max and answers_max must be at least 1")
