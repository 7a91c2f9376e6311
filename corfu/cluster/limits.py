"""The hard limits on a cluster's state, and their usage. No I/O.

The leader reports the usage among its counters. `tests/test_limits_table.py` checks that the table
is complete.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import NamedTuple

WARNING_PERCENT = 80

PARTITIONS_CELL = "partition-usage"
"""The cell in which Kafka gateways store their number of partitions and its limit, as two u32."""


class ClusterLimit(enum.Enum):
    """A limit at which the cluster refuses requests.

    Attributes:
        title: What is counted.
        remedy: What an operator can do.
    """

    STREAMS = "streams", "delete some (corfu stream drop), and tell records apart by their keys"
    DELETED_STREAMS = (
        "names of deleted streams",
        "delete streams more slowly, and check the log of the archiver or gateway that frees them",
    )
    TABLES = "tables and guarded streams", "drop some (corfu table drop, corfu queue drop)"
    GROUPS = "native groups and queues", "remove some (corfu group drop, corfu queue drop)"
    SLOT_RANGES = "slot ranges of groups", "run fewer members, or remove groups (corfu group drop)"
    IDS = "ids of streams and groups", "mirror the streams to a new cluster"
    KAFKA_PARTITIONS = "Kafka partitions", "delete some topics"
    KEYS = "access keys, including revoked ones", "change the cluster key, and revoke the old one"
    RULES = "access rules", "remove some, or use prefixes"
    CELLS = "directory cells", "find the program that stores them, because Corfu needs only a few"
    SPARES = "spare units", "start no further ones"
    GOALS = "active goals", "wait for some to end, or undo them"
    LOST_RANGES = "ranges of lost offsets", "trim the log past them, or abandon their chain"
    ARCHIVERS = "archivers", "start no further ones"
    ABANDONED_FILES = "archive files waiting to be abandoned", "start an archiver"
    ERASURES = "unfinished erasures", "run corfu archive run --purge, which names any obstacle"
    MIRROR_HOLDS = "holds of mirrors", "end those of retired mirrors (corfu retention release)"
    SERVICES = "expected services", "remove those that are gone (corfu service remove)"

    def __init__(self, title: str, remedy: str) -> None:
        self.title = title
        self.remedy = remedy

    @property
    def label(self) -> str:
        """The limit's name in counters, JSON and metrics."""
        return self.name.lower()


class Usage(NamedTuple):
    """The used part of a limit."""

    used: int
    maximum: int

    @property
    def is_high(self) -> bool:
        """Whether operators are warned."""
        return 100 * self.used >= WARNING_PERCENT * self.maximum


def usage_counters(usage: Mapping[ClusterLimit, Usage]) -> dict[str, int]:
    """Return the counters that report a usage."""
    counters = {}
    for limit, (used, maximum) in usage.items():
        counters[f"used_{limit.label}"] = max(0, used)
        counters[f"max_{limit.label}"] = maximum
    return counters


def usage_in(counters: Mapping[str, int]) -> dict[ClusterLimit, Usage]:
    """Return the usage in a leader's counters."""
    return {
        limit: Usage(counters.get(f"used_{limit.label}", 0), maximum)
        for limit in ClusterLimit
        if (maximum := counters.get(f"max_{limit.label}"))
    }
