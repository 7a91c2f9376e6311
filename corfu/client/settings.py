"""Client settings. They are frozen, validated on creation, and named with their units."""

from __future__ import annotations

from msgspec import Struct, field

from corfu.config import ENTRY_BYTES_MAX
from corfu.formats.compression import Compression

_PART_BYTES_MAX = 1_000_000


class ClientSettings(Struct, frozen=True, kw_only=True):
    """Batching, in-flight limits and timeouts of a client."""

    ordered: bool = False
    """Keep the order across streams too, and let a failed append fail the unfinished later ones."""

    part_bytes: int = 60_000
    """Size of the parts of a large append, before compression. It has at most 1,024 parts."""

    timeout_s: float = 30.0
    """Default timeout of a call."""

    linger_s: float = 0.0
    """Time that a record waits for others to batch with when nothing is in flight."""

    gather_s: float = 0.005
    """Longest time that queued records wait to be batched while an entry is in flight.

    It is long enough for an ordinary round trip with its syncs, and short enough that one stuck
    entry does not delay the others.
    """

    entry_bytes_target: int = 60_000
    """Size at which an entry is closed, before compression.

    The default fits in one burst of datagrams (`BURST_BYTES_MAX`). If an entry's first call
    exceeds a burst, the calls that are queued behind it may fill 512 KiB.
    """

    compression: Compression = field(default_factory=Compression)
    """Compression of appended entries, and the dictionaries for reading."""

    entries_in_flight_max: int = 256
    """Most entries in flight. The default lets 32 KB entries fill `bytes_in_flight_max`."""

    bytes_in_flight_max: int = 8 << 20
    queue_bytes_max: int = 16 << 20
    """Bytes of queued and in-flight records at which `drain` starts to wait."""

    tokens_per_request_max: int = 64

    write_budget_s: float = 1.0
    """Minimum time for which a Write is retried before a fill settles its offset.

    The client waits longer when writes are usually slow.
    """

    write_look_s: float = 0.25
    """Minimum wait for a Write's reply before checking for a new layout; adapts likewise."""

    unit_budget_s: float = 0.5
    """Time for which any other request to a unit is retried before refreshing the layout."""

    replica_budget_s: float = 0.4
    """Time to wait for one replica before trying another."""

    backoff_s_min: float = 0.01
    backoff_s_max: float = 1.0

    spread_path_s: float = 0.001
    """Round-trip time above which a unit counts as distant; with infinity, none does.

    A small entry is then sent to all units of its chain at once, by the leader or else by the
    client. This saves up to one and a half round trips, and is done only if nothing else is in
    flight.
    """

    relay_when_stalling: bool = True
    """Have the leader write small entries while this client's event loop keeps stalling.

    Otherwise the readers of its streams wait for the end of each stall.
    """

    hole_timeout_s: float = 0.25
    """Minimum time that an offset below the tail stays empty before a reader fills it."""

    gap_grace_s: float = 0.01
    """Time that a follower waits for an out-of-order entry before asking the head for it."""

    read_bytes: int = 1 << 20
    """Bytes that a scan requests from one chain in one Read.

    The reply arrives in parts, each of which fits in one burst (`PART_BYTES_MAX`).
    """

    stream_reads_max: int = 1
    """Reads in flight per chain when streams are scanned up to an end, within 2 `ahead_bytes`.

    One Read per round trip limits such a scan of a distant cluster, so a mirror uses more.
    """

    part_gap_s: float = 0.1
    """Time to wait for the next part of such a reply before requesting the rest again."""

    window_bytes: int = 2 << 20
    """Most bytes that a scan requests from all chains for one window, and yields at once."""

    ahead_bytes: int = 6 << 20
    """Bytes that a scan reads ahead of what it has yielded.

    They arrive as fast as units can send, so the socket's receive buffer must hold them. `connect`
    lowers this value if the buffer is small.
    """

    follow_wait_s: float = 1.0
    """Time for which a follower's Read stays parked at a tail unit (a long poll)."""

    follow_bytes: int = 8 << 20
    """Bytes that a follower buffers beyond the first offset that it is missing."""

    cache_bytes: int = 16 << 20
    """Size of the in-memory cache of large appends' parts; 0 disables it."""

    row_cache_bytes: int | None = None
    """Size of the cache of the rows that were read by key. By default it has 128 MiB."""

    waits_for_erasures: bool = True
    """Wait in `connect` until a restored or recovered cluster has repeated its erasures.

    Archivers and the commands that repair an archive turn this off.
    """

    def __post_init__(self) -> None:
        if not 1024 <= self.entry_bytes_target <= ENTRY_BYTES_MAX:
            raise ValueError(
                f"entry_bytes_target must be in [1024, {ENTRY_BYTES_MAX}], "
                f"not {self.entry_bytes_target}"
            )
        if not 1024 <= self.part_bytes <= _PART_BYTES_MAX:
            raise ValueError(
                f"part_bytes must be in [1024, {_PART_BYTES_MAX}], not {self.part_bytes}"
            )
        if not 1 <= self.read_bytes <= ENTRY_BYTES_MAX:
            raise ValueError(f"read_bytes must be in [1, {ENTRY_BYTES_MAX}], not {self.read_bytes}")
        if not 0 < self.backoff_s_min <= self.backoff_s_max:
            raise ValueError("backoff_s_min must be above 0 and at most backoff_s_max")
        if self.timeout_s <= 0 or self.entries_in_flight_max < 1 or self.ahead_bytes < 1:
            raise ValueError("timeout_s, entries_in_flight_max and ahead_bytes must be above 0")
        if self.stream_reads_max < 1:
            raise ValueError(f"stream_reads_max must be 1 or more, not {self.stream_reads_max}")
        if (self.row_cache_bytes or 0) < 0:
            raise ValueError(f"row_cache_bytes must be 0 or more, not {self.row_cache_bytes}")
        if self.cache_bytes < 0:
            raise ValueError(f"cache_bytes must be 0 or more, not {self.cache_bytes}")
