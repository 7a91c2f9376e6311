"""The kinds of writer and reader, and their names on the command line. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from corfu.formats.large import LARGE_BYTES_MAX


class Timing(NamedTuple):
    """The interval between a writer's appends, and its stall during each."""

    period_s: float
    stall_s: float = 0.0


FAULTS = {
    "blocked": Timing(0.125, 0.1),
    "gil": Timing(0.25, 0.1),
    # This stall exceeds the minimum hole timeout, so readers may fill the offset.
    "frozen": Timing(0.5, 0.4),
    "killed": Timing(0.5),
    "distant": Timing(0.125),
    "large": Timing(1.0),
    "none": Timing(0.125),
}
ROUND_TRIP_S = 0.05
"""The round-trip time between a distant writer and every server."""

SIZES = {"100kb": 100_000, "1mib": (1 << 20) - 1024, "16mib": LARGE_BYTES_MAX}
"""Record sizes. `1mib` leaves room for the headers of its entry."""
SMALL_BYTES = 200
_PERIOD_S_MIN = {SIZES["1mib"]: 0.25, SIZES["16mib"]: 1.0}

GATEWAYS = ("kafka", "pulsar", "kinesis")
TARGETS = ("conditional", "table", *GATEWAYS)
READERS = ("follower", "group", "queue", "table", *GATEWAYS)
OWN_READERS = ("own-stream", "whole-log")

ADAPTATION_S = 1.0
"""The time for which a writer that keeps stalling may delay `OWN_READERS`. It is not measured."""

DEFAULT_WRITERS = (
    *("blocked", "gil", "frozen", "killed", "distant-100kb", "large"),
    *("blocked-1mib", "blocked-conditional", "frozen-table"),
    *("blocked-100kb-kafka", "blocked-100kb-pulsar", "blocked-100kb-kinesis"),
    *("blocked-own", "gil-own", "frozen-own"),
)


@dataclass(frozen=True, slots=True)
class WriterKind:
    """A slow writer, named `FAULT[-SIZE][-TARGET][-own]`.

    Attributes:
        name: That name.
        fault: A key of `FAULTS`.
        size: The bytes of each record.
        target: One of `TARGETS`, or `plain` for an ordinary stream.
        has_own_readers: Whether `OWN_READERS` are measured, instead of clients of other streams.
    """

    name: str
    fault: str
    size: int
    target: str
    has_own_readers: bool

    @classmethod
    def parse(cls, name: str) -> WriterKind:
        """Parse a name. Raises ValueError if it is invalid."""
        fault, *rest = name.split("-")
        if fault == "large":
            size = LARGE_BYTES_MAX
        else:
            size = SIZES[rest.pop(0)] if rest and rest[0] in SIZES else SMALL_BYTES
        target = rest.pop(0) if rest and rest[0] in TARGETS else "plain"
        if fault not in FAULTS or rest not in ([], ["own"]):
            raise ValueError(f"unknown writer {name!r}: expected FAULT[-SIZE][-TARGET][-own]")
        if target != "plain" and (rest or size == LARGE_BYTES_MAX):
            raise ValueError(f"invalid writer {name!r}: `own` and 16 MiB take no TARGET")
        return cls(name, fault, size, target, bool(rest))

    @property
    def stream(self) -> str:
        """The stream or table that it writes."""
        return f"neighbour.{'own' if self.has_own_readers else self.target}"

    @property
    def period_s(self) -> float:
        """The interval between its appends."""
        return max(FAULTS[self.fault].period_s, _PERIOD_S_MIN.get(self.size, 0))
