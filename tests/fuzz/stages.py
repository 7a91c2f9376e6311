"""Counts how far mutants get through the receive path, and the minimums for a meaningful run."""

from __future__ import annotations

from dataclasses import dataclass, field, fields

from corfu.codec import shape_of
from corfu.link import Link
from corfu.link.core import Delivery
from corfu.messages import KINDS, Message
from corfu.types import Address

from .bounds import BrokenRuleError
from .mutate import FOREIGN

_CLUSTER = slice(20, 28)
_FRAME_FAULTS = ("short", "foreign", "malformed")
_FRAGMENT_FAULTS = ("fragment", "late", "evicted")


@dataclass(slots=True)
class Stages:
    """Counts by stage of the receive path. One datagram may hold several frames.

    Attributes:
        datagrams: Mutants handed to the receive path.
        digest: Dropped at the checksum.
        frame: Dropped at the frame: short, foreign, or with lengths that contradict.
        cluster: Dropped as another cluster's.
        kind: Frames of a kind or with flags that are not known.
        fragments: Fragments dropped: contradicting, late, or evicted.
        fixed: Bodies of fixed form that their decoder refused.
        schema: CBOR bodies (and link control) that are not one canonical value of their type.
        decoded: Messages that were decoded.
        dispatched: Messages delivered to a core or to a pending request.
        replies: Messages that the cores sent, each encoded by a link.
    """

    datagrams: int = 0
    digest: int = 0
    frame: int = 0
    cluster: int = 0
    kind: int = 0
    fragments: int = 0
    fixed: int = 0
    schema: int = 0
    decoded: int = 0
    dispatched: int = 0
    replies: int = 0
    kinds: dict[str, int] = field(default_factory=dict)
    """Number of decoded messages of each kind."""

    @property
    def bodies(self) -> int:
        """Number of complete bodies that reached a message decoder."""
        return self.fixed + self.schema + self.decoded

    def add(self, other: Stages) -> None:
        """Add the counts of another part of the run."""
        for each in fields(Stages):
            if each.name != "kinds":
                setattr(self, each.name, getattr(self, each.name) + getattr(other, each.name))
        for kind, count in other.kinds.items():
            self.kinds[kind] = self.kinds.get(kind, 0) + count

    def count(self, message: Message) -> None:
        """Count a decoded message."""
        name = type(message).__name__
        self.kinds[name] = self.kinds.get(name, 0) + 1

    def take_drops(self, link: Link) -> None:
        """Add a link's drop counts, except for bodies, which are counted individually."""
        drops = link.counters.drops
        self.digest += drops["digest"]
        self.frame += sum(drops[fault] for fault in _FRAME_FAULTS)
        self.cluster += drops["cluster"]
        self.kind += drops["kind"]
        self.fragments += sum(drops[fault] for fault in _FRAGMENT_FAULTS)

    def receive(
        self, link: Link, datagram: bytes, kind: int, sender: Address, now: float
    ) -> list[Delivery]:
        """Feed a datagram to a link, and count the outcome of its bodies.

        A refused body is attributed to the encoding of the datagram's kind before mutation.
        """
        drops = link.counters.drops
        before = drops["body"]
        deliveries = link.receive(datagram, sender, now)
        if deliveries and datagram[_CLUSTER] == FOREIGN:
            raise BrokenRuleError(f"taken from another cluster: {deliveries}")
        self.datagrams += 1
        if drops["body"] != before:
            self.refused(kind, drops["body"] - before)
        self.decoded += len(deliveries)
        return deliveries

    def refused(self, kind: int, bodies: int) -> None:
        """Count refused bodies under the encoding of this message kind."""
        if kind in KINDS and shape_of(KINDS[kind]).packed:
            self.fixed += bodies
        else:
            self.schema += bodies

    def shortfalls(self, *, dispatched: float) -> list[str]:
        """Return why the run was too shallow. `dispatched` is the minimum share for the cores."""
        floors = (
            ("past the checksum", self.datagrams - self.digest - self.frame, 0.75),
            ("decoders of messages reached", self.bodies, 0.4),
            ("refused by fixed decoders", self.fixed, 0.01),
            ("refused by the schema", self.schema, 0.05),
            ("decoded", self.decoded, 0.15),
            ("dispatched", self.dispatched, dispatched),
        )
        return [
            f"{what}: {count} of {self.datagrams}, wanted {share:.0%}"
            for what, count, share in floors
            if count < share * self.datagrams
        ]
