"""Settings of one sequencer replica."""

from __future__ import annotations

from msgspec import Struct, field

from corfu.config import LinkSettings
from corfu.journal.format import JournalSettings

TOKENS_PER_REQUEST_MAX = 4096
"""Most tokens in one grant; a client asks for entries that could leave at once."""

_IDLE_SHARE = 0.5
"""The part of the shortest election timeout between heartbeats that everybody answers."""

_WAIT_SHARE = 0.55
"""The part of what the longest one is longer by which followers of a quiet leader wait longer."""


STEADY_S = 2.0
"""A window holds what is granted in this time; see `window_offsets_steady`."""


class SequencerSettings(Struct, frozen=True, kw_only=True):
    """Times and sizes of a replica; checked once, when made. Times decide how soon, never what."""

    heartbeat_s: float = 0.05
    """How often the leader sends one; see `pause_s` and `extra_wait_s` for when nothing is new."""

    election_s_min: float = 0.3
    election_s_max: float = 0.6
    """An election starts after a random time in [min, max] without a leader."""

    accept_repeat_s: float = 0.1
    """An Accept that is not answered is sent again after this time."""

    snapshot_slots: int = 1000
    """A snapshot is written after so many applied slots."""

    catchup_bytes_max: int = 256 << 10
    """Most bytes of values in one answer to a replica that is behind."""

    probe_s: float = 0.3
    probe_budget_s: float = 0.4
    """Each unit is probed every `probe_s`, and seldom while nothing happens; a probe without an
    answer ends after the budget, or sooner where units answer quickly."""

    unit_dead_s: float = 1.0
    """A unit that a majority of replicas have not heard for so long is left out of the layout: it
    may be restarted meanwhile. Where living units answer late they wait longer, up to
    `second_dead_s`."""

    host_dead_s: float = 0.5
    """The same where no replica on the unit's host is heard either, nor was for so long. Where
    units answer slowly they wait longer, up to `unit_dead_s`."""

    second_dead_s: float = 5.0
    """A second unit of the same chain at once is left out only after so long."""

    boot_grace_s: float = 30.0
    """Instead of `unit_dead_s`: for a unit not heard since the replica's own start, and for one
    that could settle another's doubt. A cluster that starts after a power cut drops nobody who is
    merely slow."""

    change_gap_s: float = 10.0
    """Changes that are neither failovers nor removals (a unit joins, chains are merged) wait until
    the epoch is so old."""

    rebuild_bytes_s: float = 64e6
    """Most bytes a second that a rebuild copies."""

    rebuild_share: float = 0.5
    """Most of its time that a rebuild works; it rests for the other part."""

    unit_silent_s: float = 1.0
    """A unit not heard for so long counts as out of reach."""

    mend_s: float = 3.0
    """So long a head may copy what it found damaged from its own chain; then the leader settles it
    in a new epoch."""

    seal_s: float = 1.0
    """How long one attempt at a seal or an install may take."""

    backoff_s_min: float = 0.1
    backoff_s_max: float = 5.0
    """Between attempts at a new epoch; doubles."""

    stable_s: float = 10.0
    """An epoch served for so long sets the backoff back."""

    hole_sweep_s: float = 1.0
    """The leader looks so often for holes below a tail that is so old, and fills them. What it
    closes then is chosen, and asked of every unit: appends that come meanwhile wait."""

    sample_s: float = 60.0
    """So often the leader states the tail, if it has moved, and looks what retention deletes."""

    window_s: float = 0.1
    """A window holds what is granted in this time, at the rate of the last seconds."""

    window_offsets_min: int = 1024
    """No window is shorter. Each has to be chosen, which all replicas write down: appends that come
    meanwhile take several times as long. What is left of one in a new epoch becomes junk."""

    window_offsets_steady: int = 8192
    """So a window holds what is granted in `STEADY_S`, if that is no more than this: to fill what
    an epoch has left of one is work for each unit."""

    member_dead_s: float = 10.0
    """A member of a group that is silent for so long loses its slots; its lease is 0.7 of this.
    Must be the same at all replicas: a new leader waits out the leases of the one before."""

    carries: bool = True
    """Sends small entries on that clients ask a token for (docs/protocol.md)."""

    clients_max: int = 4096
    answers_max: int = 1024
    """Grants are remembered for so many clients, and for each so many requests."""

    waiting_max: int = 4096
    """Most requests waiting for a window or for a confirmed tail."""

    waiting_s: float = 1.0
    """A token request that waited so long for a window is told to come back."""

    journal: JournalSettings = field(default_factory=lambda: JournalSettings(file_bytes=4 << 20))
    link: LinkSettings = field(default_factory=LinkSettings)

    @property
    def pause_s(self) -> float:
        """The time between heartbeats that everybody answers, while nothing is new."""
        return _IDLE_SHARE * self.election_s_min

    @property
    def extra_wait_s(self) -> float:
        """How much longer a follower of a quiet leader waits at least, and that leader pauses.

        At most it waits half of that less than others do. So a leader that dies in a pause is
        missed as soon as one that pauses less, though the pause had to pass first, and as many
        heartbeats in a row may be lost.
        """
        return _WAIT_SHARE * (self.election_s_max - self.election_s_min)

    @property
    def long_pause_s(self) -> float:
        """The time between heartbeats while followers wait longer, too."""
        return 2 * self.pause_s

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_s < self.election_s_min < self.election_s_max:
            raise ValueError("0 < heartbeat_s < election_s_min < election_s_max must hold")
        if not 0 < self.backoff_s_min <= self.backoff_s_max:
            raise ValueError("backoff_s_min must be above 0 and at most backoff_s_max")
        if not 0 < self.rebuild_share <= 1 or self.rebuild_bytes_s <= 0:
            raise ValueError("rebuild_share must be in (0, 1], rebuild_bytes_s above 0")
        if self.snapshot_slots < 1 or self.window_offsets_min < 1:
            raise ValueError("snapshot_slots and window_offsets_min must be at least 1")
        if not 0.1 <= self.member_dead_s <= 3600:
            raise ValueError("member_dead_s must be in [0.1, 3600]")
        if not self.sample_s > 0:
            raise ValueError("sample_s must be above 0")
        if self.clients_max < 1 or self.answers_max < 1:
            raise ValueError("clients_max and answers_max must be at least 1")
