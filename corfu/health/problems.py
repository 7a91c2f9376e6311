"""The problems that a cluster's status reports, each with a code that alerts can use."""

from __future__ import annotations

import enum
from dataclasses import dataclass


class Severity(enum.IntEnum):
    """How a problem affects the cluster."""

    NOTE = 0
    """The cluster is healthy, but the operator should know."""
    DEGRADED = 1
    """A server or a copy is missing, or some work makes no progress."""
    OUTAGE = 2
    """Appends fail. The gateways' health endpoints report only these problems."""

    @property
    def label(self) -> str:
        """The severity in JSON and metrics."""
        return self.name.lower()


_NOTE, _DEGRADED, _OUTAGE = Severity

CLUSTER = "cluster"
"""The subject of a problem that no single server has."""


class ProblemCode(enum.Enum):
    """A kind of problem. Alerts use its label, so a released member is never renamed.

    `docs/reference/problems.md` lists all members.
    """

    NO_LEADER = _OUTAGE, "No replica grants tokens."
    NO_MAJORITY = _OUTAGE, "Most replicas do not vote."
    LEADER_UNREACHABLE = _OUTAGE, "The leader runs, but does not answer this machine."
    UNIT_UNREACHABLE = _OUTAGE, "A unit that takes appends runs, but does not answer this machine."
    NO_WRITABLE_CHAIN = _OUTAGE, "No chain takes appends."
    ALL_CHAINS_DOWN = _OUTAGE, "No unit of a chain answers, and no other chain takes the appends."
    CLUSTER_FULL = _OUTAGE, "Appends are refused, because the disks are full."

    REPLICA_DOWN = _DEGRADED, "A replica does not answer."
    REPLICA_NOT_VOTING = _DEGRADED, "A replica runs, but does not count towards a majority."
    REPLICA_DIVERGED = _DEGRADED, "A replica has applied other commands than the rest."
    REPLICA_LAGGING = _DEGRADED, "A replica stays behind the leader."
    REPLICA_VACANT = _DEGRADED, "A recovery has removed a replica, which is not replaced."
    EPOCH_PENDING = _DEGRADED, "A reconfiguration is in progress."
    EVEN_REPLICAS = _NOTE, "The number of replicas is even."
    CLOCK_SKEW = _NOTE, "A replica's clock differs from the others."

    UNIT_DOWN = _DEGRADED, "A storage unit does not answer the leader in time."
    UNIT_LEFT = _DEGRADED, "A storage unit has left the layout, and is neither back nor drained."
    UNIT_NOT_READY = _DEGRADED, "A storage unit waits for an epoch, a repair or its release."
    UNIT_IN_MAINTENANCE = _DEGRADED, "A storage unit has left its chains for maintenance."
    UNIT_REBUILDING = _DEGRADED, "A storage unit copies the entries of its chain."
    CHAIN_DOWN = _DEGRADED, "No unit of a chain answers."
    CHAIN_SHORT = _DEGRADED, "A chain has too few units, or a chain is missing."
    CHAIN_MISPLACED = _DEGRADED, "Copies share a machine or a zone, until the cluster moves one."
    OFFSETS_LOST = _DEGRADED, "Offsets have no copy. This lasts until they are trimmed."
    UNIT_ABANDONED = _NOTE, "An operator has abandoned a storage unit."
    PLACEMENT_MANUAL = _NOTE, "Copies may share a machine or a zone, and are not moved."

    DISK_FAILING = _DEGRADED, "A server's disk hangs or fails."
    DISK_FULL = _DEGRADED, "A server lacks disk space."
    JOURNAL_BLOCKED = _DEGRADED, "A server cannot create its next journal file."
    DISK_DEGRADED = _DEGRADED, "A storage unit's fsyncs stay much slower than those of its peers."
    DISK_FILLING = _NOTE, "A disk is filling up, or its chain is read-only."
    DISKS_UNEQUAL = _NOTE, "A chain's smallest disk leaves much of its space unusable."
    SERVER_SLOW = _NOTE, "A server or its disk is slow."
    SERVER_OVERLOADED = _NOTE, "A server answers late."

    LINK_BROKEN = _DEGRADED, "Two running servers cannot reach each other."
    PACKET_LOSS = _DEGRADED, "A server loses far more datagrams than the others."
    SERVER_UNREACHABLE = _DEGRADED, "A server does not answer this machine."
    NETWORK_SETTINGS = _NOTE, "Socket buffers are small, or a path drops large datagrams."
    CLUSTER_STRING_STALE = _NOTE, "The cluster string has an address that is no replica."

    ARCHIVER_DOWN = _DEGRADED, "An archiver is not running."
    ARCHIVER_FAILING = _DEGRADED, "An archiver reports an error."
    ARCHIVE_COPIES_MISSING = _DEGRADED, "Files of the archive lack copies."
    ARCHIVE_LAGGING = _DEGRADED, "The archive is far behind the log."
    ERASURE_UNFINISHED = _DEGRADED, "Erased records may still be in files."
    ARCHIVE_LIMITED = _NOTE, "The archive is paused or moving, or has or will have too few copies."
    DELETION_HELD = _NOTE, "A group, a mirror or a table holds back a deletion."
    TRIM_HELD = _NOTE, "Kafka gateways or topics hold back a trim or retention."

    SERVICE_DOWN = _DEGRADED, "An expected gateway, archiver, mirror or backup is not running."
    SERVICE_STALLED = _DEGRADED, "A task of a service has made no progress for 30 seconds."
    SERVICE_UNREACHABLE = (
        _DEGRADED,
        "A gateway's address is unreachable from here, or from its peers.",
    )
    ADDRESS_ELSEWHERE = _NOTE, "A gateway's address seems to be meant for another network."
    GATEWAY_CUT_OFF = _DEGRADED, "A gateway cannot reach the storage units or the archivers."
    LISTENER_MISSING = _DEGRADED, "A gateway lacks a listener that its clients need."
    TOPIC_COPIES = _DEGRADED, "A topic requires more copies than the cluster guarantees."
    GATEWAYS_INCOMPLETE = _NOTE, "No Kafka gateway runs, or only some have a new listener."
    MIRROR_FAILING = _DEGRADED, "A mirror lags, or cannot repeat an erasure."

    EXPOSED = _DEGRADED, "Other machines can reach a process without keys or TLS."
    VERSION_UNSUPPORTED = _DEGRADED, "A server is more than one release behind."
    UPGRADE_PENDING = _NOTE, "The features of this release are not enabled."
    CERTIFICATE_EXPIRED = _DEGRADED, "A gateway's certificate has expired."
    CERTIFICATE_EXPIRING = _NOTE, "A gateway's certificate expires within 14 days."
    LIMIT_NEAR = _NOTE, "The cluster has nearly reached a hard limit."
    STATUS_INCOMPLETE = _DEGRADED, "A replica has not answered, or a new leader awaits a service."
    KEY_REFUSED = _NOTE, "A replica does not accept the caller's key."

    def __init__(self, severity: Severity, meaning: str) -> None:
        self.severity = severity
        self.meaning = meaning

    @property
    def label(self) -> str:
        """The code in JSON and metrics."""
        return self.name.lower()


TOLERATED_BY_RESTARTS = tuple(
    each.label
    for each in (
        ProblemCode.OFFSETS_LOST,
        ProblemCode.EXPOSED,
        ProblemCode.DISK_DEGRADED,
        ProblemCode.CERTIFICATE_EXPIRED,
        ProblemCode.UNIT_LEFT,
    )
)
"""The problems that waiting does not end, and during which no copy is missing.

Lost offsets do not come back. Adding keys or TLS, or replacing a slow disk, itself needs a restart,
and so may a new certificate.
If no spare has replaced a unit that left, its chain has a problem of its own.
"""


@dataclass(frozen=True, slots=True)
class Problem:
    """One finding of a cluster's status.

    Attributes:
        subject: What has the problem: "cluster", or a role and a name, such as "unit 3". It is a
            label of a metric, so it contains no offset, size or time.
        text: What is wrong, as a clause that names the subject.
        remedy: What the operator can do; empty if the problem ends by itself.
    """

    code: ProblemCode
    subject: str
    text: str
    remedy: str = ""

    def __str__(self) -> str:
        """Return the text and the remedy."""
        if self.remedy and ": " in self.text:
            return f"{self.text}. {self.remedy[0].upper()}{self.remedy[1:]}"
        return f"{self.text}: {self.remedy}" if self.remedy else self.text

    def as_json(self) -> dict[str, str]:
        """Return the problem as JSON values."""
        return {
            "code": self.code.label,
            "severity": self.code.severity.label,
            "subject": self.subject,
            "text": self.text,
            "remedy": self.remedy,
        }
