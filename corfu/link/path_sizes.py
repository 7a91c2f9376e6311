"""The datagram size of each path, which the outbox applies and `corfu.link.path_mtu` sets."""

from __future__ import annotations

from corfu.codec import HEADER_BYTES
from corfu.config import SMALL_DATAGRAM_BYTES_MAX
from corfu.link.transfer import fragments_of
from corfu.types import Address

FALLBACK_SIZES = (1200, SMALL_DATAGRAM_BYTES_MAX)
"""The UDP payload sizes for paths that drop larger datagrams. Every path must carry the last."""

PATHS_MAX = 16_384
"""The limit on the peers in each table of paths."""

LargeSent = dict[Address, tuple[int, bytes]]
"""For each peer, the size of the largest datagram, and its first header and payload byte."""


def usable_sizes(configured: int, overhead_bytes: int) -> tuple[int, ...]:
    """Return the datagram sizes that a link may use, ascending and without the cipher's overhead.

    Rule `sizes-differ-by-half`: a body then has another number of fragments at each size, by which
    receivers of every version tell the fragments apart.
    """
    sizes = [configured]
    for size in FALLBACK_SIZES:
        if 2 * (size - overhead_bytes - HEADER_BYTES) <= sizes[-1] - HEADER_BYTES:
            sizes.append(size - overhead_bytes)
    return tuple(reversed(sizes))


class PathSizes:
    """The size limit for each peer, and the peers that were recently sent large datagrams.

    Attributes:
        configured: The limit for a peer that is in neither `reduced` nor `raised`.
        overhead_bytes: What encryption adds to each of these sizes.
        usable: The possible limits up to the configured one, ascending.
        base: The lowest limit.
        small: A datagram above this size is large.
        reduced: The limits that are below the configured one.
        raised: The limits that are above it.
        large_sent: The large datagrams that the prober has not taken yet.
    """

    __slots__ = (
        "base",
        "configured",
        "large_sent",
        "overhead_bytes",
        "raised",
        "reduced",
        "small",
        "usable",
    )

    def __init__(self, configured: int, overhead_bytes: int) -> None:
        self.configured = configured
        self.overhead_bytes = overhead_bytes
        self.usable = usable_sizes(configured, overhead_bytes)
        self.base = self.usable[0]
        self.small = SMALL_DATAGRAM_BYTES_MAX - overhead_bytes
        self.reduced: dict[Address, int] = {}
        self.raised: dict[Address, int] = {}
        self.large_sent: LargeSent = {}

    def limit(self, to: Address) -> int:
        """Return the size limit of datagrams to a peer."""
        return self.raised.get(to) or self.reduced.get(to, self.configured)

    def burst_layout(self, size: int, limit: int) -> tuple[int, int]:
        """Return the number and the length of the fragments of a burst with `size` bytes.

        Rule `count-determines-length`: limits that give the same number give the same length.
        """
        count, _ = fragments_of(size, limit)
        unraised = fragments_of(size, min(limit, self.configured))
        return unraised if count == unraised[0] else (count, -(-size // count))

    def record(self, to: Address, size: int, datagram: bytes) -> None:
        """Record a large datagram. Its first header and payload byte suffice."""
        known = self.large_sent.get(to)
        if len(self.large_sent) < PATHS_MAX if known is None else known[0] < size:
            self.large_sent[to] = size, datagram[: HEADER_BYTES + 1]
