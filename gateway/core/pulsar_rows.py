"""The tables of Pulsar gateways, with their keys and rows. Tools use them without any extra.

The catalog `pulsar:topics` has JSON rows. Each topic also has a state table, whose values are
described in docs/internals/formats.md.
"""

from __future__ import annotations

from enum import Enum, StrEnum
from typing import Literal

from msgspec import Struct

from corfu.messages import pulsar_state_table
from corfu.messages.transactions import PULSAR_PREFIX
from corfu.queues.rows import CURSOR_PREFIX, PARKED_PREFIX
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Transaction
from corfu.types import Offset, StreamId

SCHEMAS_TABLE = f"{PULSAR_PREFIX}schemas"

# The catalog.

TOPIC_PREFIX = b"topic/"
NAMESPACE_PREFIX = b"namespace/"
TENANT_PREFIX = b"tenant/"


class Strategy(StrEnum):
    """A namespace's rule for new versions of a schema.

    With BACKWARD, the new version must read the messages of the latest one, with FORWARD the
    reverse, and with FULL both. The transitive strategies compare it with all earlier versions.
    UNDEFINED means FULL.
    """

    UNDEFINED = "UNDEFINED"
    ALWAYS_COMPATIBLE = "ALWAYS_COMPATIBLE"
    ALWAYS_INCOMPATIBLE = "ALWAYS_INCOMPATIBLE"
    BACKWARD = "BACKWARD"
    BACKWARD_TRANSITIVE = "BACKWARD_TRANSITIVE"
    FORWARD = "FORWARD"
    FORWARD_TRANSITIVE = "FORWARD_TRANSITIVE"
    FULL = "FULL"
    FULL_TRANSITIVE = "FULL_TRANSITIVE"


class TopicRow(Struct, frozen=True, kw_only=True):
    """A topic's partitions and policies.

    Attributes:
        format: The version of this format.
        namespace: The namespace in which the topic is listed.
        local: The name within the namespace if the stream's name is escaped, and otherwise None.
        start: The topic has no record below this offset. Any there belong to a deleted topic.
        partition_counts: (first offset, partition count) pairs, ascending; empty if the topic is
            not partitioned.
        is_deleted: Whether the topic was deleted.
        is_managed: Whether a Pulsar gateway created the stream. Such a topic has only one name.
        deduplication: The topic's own policy, or None if that of the namespace applies.
    """

    format: Literal[1] = 1
    namespace: str
    local: str | None = None
    start: Offset = Offset(0)
    partition_counts: tuple[tuple[Offset, int], ...] = ()
    is_deleted: bool = False
    is_managed: bool = False
    deduplication: bool | None = None

    @property
    def partitions(self) -> int:
        """The number of partitions; 0 if the topic is not partitioned."""
        return self.partition_counts[-1][1] if self.partition_counts else 0

    def partitions_at(self, offset: int) -> int:
        """Return the count by which the records of other protocols at an offset are partitioned."""
        return next((n for first, n in reversed(self.partition_counts) if first <= offset), 1)


class NamespaceRow(Struct, frozen=True, kw_only=True):
    """A namespace's policies. None stands for the gateway's default."""

    format: Literal[1] = 1
    deduplication: bool | None = None
    schema_strategy: Strategy = Strategy.UNDEFINED


class StateRange(Struct, frozen=True):
    """The offsets `[start, end)` that hold all of a topic's state rows. None is the tail."""

    start: Offset
    end: Offset | None


def topic_key(stream: str) -> bytes:
    """Return the key of a `TopicRow`."""
    return TOPIC_PREFIX + stream.encode()


def namespace_key(namespace: str) -> bytes:
    """Return the key of the `NamespaceRow` of `TENANT/NAMESPACE`."""
    return NAMESPACE_PREFIX + namespace.encode()


def tenant_key(tenant: str) -> bytes:
    """Return the key of a tenant's row, which is an empty object."""
    return TENANT_PREFIX + tenant.encode()


def fence_key(stream: str) -> bytes:
    """Return the key of a topic's fence, which every append of its owner reads."""
    return b"fence/" + stream.encode()


def state_key(stream: str) -> bytes:
    """Return the key of a topic's `StateRange`."""
    return b"state/" + stream.encode()


async def increment_fence(tx: Transaction, catalog: Table, stream: str) -> int:
    """Make the appends of a topic's current owner fail, and return the new fence's number."""
    number = int(await tx.get(catalog, fence_key(stream), b"0")) + 1
    tx.put(catalog, fence_key(stream), str(number))
    return number


# The state tables.


class StateRowKind(bytes, Enum):
    """The kinds of rows in a state table. Each value is the prefix of their keys."""

    PARKED = PARKED_PREFIX
    CURSOR = CURSOR_PREFIX
    OWNER = b"O"
    GROUP_KEY = b"K"
    SEQUENCE = b"p/"
    EPOCH = b"e/"
    HORIZON = b"H"


_KINDS: dict[bytes, StateRowKind] = {kind.value[:1]: kind for kind in StateRowKind}
assert len(_KINDS) == len(StateRowKind), "the first byte identifies a kind"


def state_row_kind(key: bytes) -> StateRowKind | None:
    """Return the kind of a state row; None if this version does not know it."""
    kind = _KINDS.get(key[:1])
    return kind if kind is not None and key.startswith(kind) else None


def state_table(stream: StreamId) -> str:
    """Return the name of a topic's state table."""
    return pulsar_state_table(stream)


def queue_name(partition: int, subscription: str) -> bytes:
    """Return the name under which a subscription's rows are stored."""
    return partition.to_bytes(2) + subscription.encode()


def parse_queue_name(name: bytes) -> tuple[int, str]:
    """Reverse `queue_name`."""
    return int.from_bytes(name[:2]), name[2:].decode(errors="replace")


def owner_key(queue: bytes) -> bytes:
    """Return the key of the owner of the subscription with this `queue_name`."""
    return StateRowKind.OWNER + queue


def group_key_row(queue: bytes) -> bytes:
    """Return the key of the row that names the access key to which a subscription belongs."""
    return StateRowKind.GROUP_KEY + queue


def sequence_key(partition: int, producer: str) -> bytes:
    """Return the key of a producer's sequence ids."""
    return StateRowKind.SEQUENCE + b"%d/%s" % (partition, producer.encode())


def epoch_key(partition: int) -> bytes:
    """Return the key of a partition's topic epoch."""
    return StateRowKind.EPOCH + b"%d" % partition


def horizon_key(partition: int) -> bytes:
    """Return the key of the offset up to which a partition has a compacted view."""
    return StateRowKind.HORIZON + partition.to_bytes(2)
