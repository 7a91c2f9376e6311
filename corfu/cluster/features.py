"""The table of cluster features: groups of Paxos commands that older replicas cannot apply.

Versions are cumulative: a replica that reports a version in `DirectoryIs` supports every feature up
to it. Each release adds at most one; see "Adding a Paxos command" in CONTRIBUTING.md.
"""

from __future__ import annotations

import enum

_OWN = 0
_ARCHIVE = 12
"""The numbers of two kinds of directory row."""


class ClusterFeature(enum.Enum):
    """A group of commands that the leader may propose once it has enabled the feature.

    Attributes:
        version: The version that a replica needs.
        command: The kind of the Paxos command that enables the feature.
        row: The kind and name of the directory row that the command writes. The four oldest
            commands raise `Directory.version` instead.
        title: The feature's name in messages.
    """

    DIRECTORY = 1, 13, None, "streams, groups and retention"
    KEYS = 2, 24, None, "access keys"
    GATEWAYS = 3, 26, None, "Kafka gateways"
    REMOVAL = 4, 32, None, "removable streams"
    ARCHIVE = 5, 40, (_ARCHIVE, b"open"), "the archive"
    GUARDED = 6, 49, (_OWN, b"guarded"), "guarded streams and tables"
    TENANTS = 7, 56, (_OWN, b"tenants"), "tenants, quotas and gateway marks"
    TABLE_POLICIES = 8, 63, (_OWN, b"table-policies"), "a compaction lag for tables"
    DROPS = 9, 64, (_OWN, b"drops"), "tables that can be dropped"
    RELEASE_0_5 = 10, 66, (_OWN, b"chains"), "the features of release 0.5"
    RELEASE_0_6 = 11, 102, (_OWN, b"release-0.6"), "the features of release 0.6"
    RELEASE_0_7 = 12, 112, (_OWN, b"release-0.7"), "the features of release 0.7"

    def __init__(
        self, version: int, command: int, row: tuple[int, bytes] | None, title: str
    ) -> None:
        self.version = version
        self.command = command
        self.row = row
        self.title = title


NEWEST_VERSION = max(feature.version for feature in ClusterFeature)
"""The version that this release's replicas report."""

OLDEST_VERSION = ClusterFeature.RELEASE_0_6.version
"""The version of the previous release, which every replica needs and every leader enables."""
