"""Link statistics for operators and tests. They never affect behaviour."""

from __future__ import annotations

from collections import Counter

from msgspec import Struct, field


class LinkCounters(Struct):
    """Totals since the link was created.

    Attributes:
        retransmits: Retransmitted frames, of requests and of fragments.
        probes: Probes that asked for the state of a transfer.
        deferred: Retransmissions postponed because the retry budget was exhausted.
        expired: Requests that timed out without a reply.
        refused: Requests refused because too many were pending.
        abandoned: One-way transfers that timed out, or did not fit in the transfer quota.
        drops: Discarded input, by reason: short, foreign, malformed, digest, cluster, kind, body,
            fragment, evicted, late.
    """

    datagrams_in: int = 0
    datagrams_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    frames_in: int = 0
    frames_out: int = 0
    messages_in: int = 0
    retransmits: int = 0
    probes: int = 0
    deferred: int = 0
    expired: int = 0
    refused: int = 0
    abandoned: int = 0
    drops: Counter[str] = field(default_factory=Counter)
