"""Settings of a storage unit: sizes, limits and intervals, validated on construction."""

from __future__ import annotations

from msgspec import Struct, field

from corfu.config import BURST_BYTES_MAX, HELD_MAX, LinkSettings
from corfu.core.scheduler import WorkLimits
from corfu.types import Address

from .storage.index import FILE_BYTES_MAX

JOURNAL_MB = (4, 8, 16, 32, 64, 128)
"""Journal file sizes that the command-line options accept, in MiB."""

JOURNAL_MB_DEFAULT = 32


class UnitSettings(Struct, frozen=True, kw_only=True):
    """Configuration of one storage unit. All limits are per process."""

    journal_file_bytes: int = JOURNAL_MB_DEFAULT << 20
    """Size of a journal file, at most 128 MiB. On a full disk, two files are the reserve."""

    spares_wanted: int = 2
    """Empty journal files kept ready. One is the reserve, so writes need at least 2."""

    cache_bytes_max: int = 64 << 20
    """Size of the cache of the newest entries, which serves tailing readers.

    Up to half as much again holds the decoded entries from which partial entries are built.
    """

    upstream_cache_bytes_max: int = 1 << 20
    """Limit on that cache in a unit that has a successor, and so serves no readers.

    Such a unit then receives entries into memory that is still in the CPU cache.
    """

    offset_index_bytes_max: int = 64 << 20
    """Limit on the offset index in memory, at 8 bytes per entry. The rest is paged out to disk."""

    index_cache_bytes_max: int = 32 << 20
    """Size of the cache of the stream index's pages."""

    index_buffer_bytes_max: int = 64 << 20
    """Limit on the stream index's postings in memory. Dropped ones are rebuilt from the journal."""

    index_flush_offsets: int = 8192
    """Number of closed offsets whose buffered postings are written to a file at the latest."""

    index_bytes_s: float = 128e6
    """Rate of rebuilding and merging the stream index while entries arrive, in bytes per second."""

    backlog_bytes_max: int = 64 << 20
    """Limit on admitted entries that are not yet durable. Further Writes and Forwards get BUSY."""

    names_loaded_max: int = 65536
    """Size of the cache of entry ids and digests that were read from disk for old offsets.

    Must be at least `HELD_MAX`, or an Inspect of that many offsets would reread them forever.
    """

    turn_us: int = WorkLimits().turn_us
    """Budget for bulk work in one turn of the event loop, in estimated microseconds."""

    queued_max: int = WorkLimits().queued_max
    """Maximum queued requests of one kind. Further requests must be retransmitted."""

    loads_max: int = WorkLimits().loads_max
    """Maximum requests of one kind that read from disk concurrently.

    Further reads are queued. Further writes, fills and rebuilds that need the disk get BUSY.
    """

    parked_max: int = 4096
    """Maximum Reads parked until a value arrives. Further Reads are answered immediately."""

    park_s_max: float = 60.0
    """Maximum time that a Read stays parked, whatever wait it requests."""

    copies_max: int = 64
    """Maximum fills and repairs waiting for entries from another unit. The oldest is evicted."""

    copy_s_max: float = 10.0
    """Timeout of such a wait. No reply is sent; the requester must retry."""

    offers: bool = True
    """Whether the unit accepts fan-out writes (docs/internals/rules-appends.md)."""

    parallel_persist: bool = True
    """Whether entries are forwarded before the local commit, so that a chain's commits overlap."""

    parallel_bytes_min: int = 0
    """Shorter entries are forwarded after the commit."""

    os_parallel_bytes_min: int = BURST_BYTES_MAX
    """Replaces `parallel_bytes_min` with `SyncMode.OS`, where a short write costs less than the
    notices that parallel persistence needs."""

    fill_offsets_max: int = 16384
    """Maximum offsets of the chain that one Fill settles. The requester continues from there."""

    read_offsets_max: int = 4096
    """Maximum offsets of the chain that one Read examines."""

    ping_interval_s: float = 0.35
    """Interval between pings to the successor in each chain.

    Like `housekeeping_idle_s`, it ends with the leader's next probe, which is due a little earlier
    (rule `control-work-shares-rounds`).
    """

    housekeeping_s: float = 0.05
    """Interval between housekeeping passes over finished journal files, while work is pending."""

    housekeeping_idle_s: float = 0.35
    """Housekeeping interval when no work is pending, but entries arrive or disk space is low."""

    housekeeping_rest_s: float = 1.0
    """Housekeeping interval when no entries arrive, so that an idle unit uses almost no CPU."""

    register_s: float = 1.0
    """Time to wait for one replica to acknowledge a registration before trying the next."""

    register_again_s: float = 30.0
    """Time after which an acknowledged registration is renewed."""

    unprobed_s: float = 2.0
    """Time without any probe after which the unit asks whether it was dropped from the layout."""

    undropped_s: float = 60.0
    """Time that a unit that must not serve waits to be dropped before it alerts the operator."""

    scrub_bytes_s: float = 4e6
    """Rate of the background scrub, which rereads and verifies all records, in bytes per second."""

    scrub_rest_s: float = 3600.0
    """Pause between background scrub passes."""

    scrub_asked_bytes_s: float = 64e6
    """Rate of a scrub requested with `corfu scrub`, in bytes per second."""

    sequencers: tuple[Address, ...] = ()
    """Replicas to register with until the first layout lists them."""

    advertise: Address | None = None
    """Address at which others reach the unit, if it differs from the listen address."""

    zone: str | None = None
    """Availability zone or rack of the unit. The leader spreads each chain over zones."""

    machine: str | None = None
    """Name of the unit's machine, if the host of its address does not identify it."""

    link: LinkSettings = field(default_factory=LinkSettings)

    def __post_init__(self) -> None:
        if self.spares_wanted < 2:
            raise ValueError(
                f"spares_wanted is {self.spares_wanted}: it must be at least 2, "
                "because one spare file is the reserve"
            )
        if self.journal_file_bytes > FILE_BYTES_MAX:
            raise ValueError(
                f"journal_file_bytes is {self.journal_file_bytes}: "
                f"it must be at most {FILE_BYTES_MAX}"
            )
        if min(self.turn_us, self.queued_max, self.loads_max) < 1:
            raise ValueError(
                f"turn_us is {self.turn_us}, queued_max {self.queued_max} and "
                f"loads_max {self.loads_max}: each must be at least 1"
            )
        if self.offset_index_bytes_max < 0:
            raise ValueError(
                f"offset_index_bytes_max is {self.offset_index_bytes_max}: it must not be negative"
            )
        if min(self.index_cache_bytes_max, self.index_buffer_bytes_max) < 0:
            raise ValueError(
                f"index_cache_bytes_max is {self.index_cache_bytes_max} and index_buffer_bytes_max "
                f"{self.index_buffer_bytes_max}: neither may be negative"
            )
        if not (self.index_flush_offsets > 0 and self.index_bytes_s > 0):
            raise ValueError(
                f"index_flush_offsets is {self.index_flush_offsets} and index_bytes_s "
                f"{self.index_bytes_s}: each must be positive"
            )
        if self.names_loaded_max < HELD_MAX:
            raise ValueError(
                f"names_loaded_max is {self.names_loaded_max}: it must be at least {HELD_MAX}"
            )
        if not 0 < self.scrub_bytes_s <= self.scrub_asked_bytes_s or self.scrub_rest_s <= 0:
            raise ValueError(
                f"scrub_bytes_s is {self.scrub_bytes_s}, scrub_asked_bytes_s "
                f"{self.scrub_asked_bytes_s} and scrub_rest_s {self.scrub_rest_s}: "
                "each must be positive, and scrub_bytes_s must not exceed scrub_asked_bytes_s"
            )
        if not 1 <= self.fill_offsets_max <= 65536 or self.read_offsets_max < 1:
            raise ValueError(
                f"fill_offsets_max is {self.fill_offsets_max} and read_offsets_max "
                f"{self.read_offsets_max}: the first must be in [1, 65536], the second at least 1"
            )
