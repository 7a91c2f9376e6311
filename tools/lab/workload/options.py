"""Rates and limits of one client's workload."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadOptions:
    """Workload of one client. `*_gap_s` are means of exponentially distributed intervals."""

    appenders: int = 2
    """Number of concurrent appending tasks."""

    append_gap_s: float = 0.02
    burst_gap_s: float = 0.0
    """Time between bursts of appends, which keep several entries in flight; 0 for none."""

    burst_record_bytes_max: int = 1000
    read_gap_s: float = 0.05
    append_timeout_s: float = 4.0
    record_bytes_max: int = 300
    large_share: float = 0.01
    large_bytes_max: int = 150_000
    trim_clients: float = 0.4
    """Fraction of the clients that trim."""

    trim_share: float = 0.2
    """Probability that such a client trims at each opportunity."""

    trimmed_share: float = 1.0
    """Maximum fraction of the known log that a client trims. The rest stays for the final check."""

    first: int = 0
    """Lowest offset to use. Lower offsets belong to other users of an existing log."""

    trimmed_below_first: bool = False
    """Whether those lower offsets are trimmed instead, so that the whole log may be scanned."""

    fill_own_only: bool = False
    """Fill only offsets with this client's records, so that no other append is forced to retry."""

    to_tail_share: float = 0.0
    """Fraction of the scans that have no explicit end."""

    cancel_share: float = 0.0
    """Fraction of the operations that are cancelled while in progress."""

    cancel_s_max: float = 0.02
    """Maximum delay before such a cancellation."""

    catch_up_s: float = 0.0
    """Time limit for the follower to reach the last append. 0 disables this check."""

    visits: bool = False
    """Whether a client also opens extra connections and closes them with appends in flight."""

    streams: bool = False
    """Whether most records belong to `STREAMS`, which are read with and without a filter."""

    keyed_reads: bool = False
    """Whether those streams are also read by key."""
