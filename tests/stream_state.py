"""The kinds of state that belong to a stream, and how each procedure treats them.

A tool that copies or deletes records must handle all of these. tests/unit/test_stream_state.py
finds the places that store state, and fails unless each is listed here. It also compares
docs/operate/backups.md with this table.
"""

from __future__ import annotations

import enum
from typing import NamedTuple


class StateAction(enum.Enum):
    """What a procedure does with one kind of state."""

    COPIED = "Copied"
    TRANSLATED = "Translated"
    """The source's positions are converted to those of the copies."""
    KEPT = "Kept"
    OMITTED = "Not copied"
    DELETED = "Deleted"
    REFUSED = "Refused"


class Treatment(NamedTuple):
    """An action, and the rest of the sentence that states its conditions."""

    action: StateAction
    detail: str = ""


class StateKind(NamedTuple):
    """One kind of a stream's state.

    Attributes:
        name: The name in messages and in the manual.
        stored_in: The places that store it, separated by spaces: kinds of directory rows, label
            columns, internal streams and tables, and fields of stored structures.
        backup: Its treatment by `corfu backup`.
        restore: Its treatment by a restore.
        mirror: Its treatment by `corfu mirror start`.
        promotion: Its treatment by `corfu mirror promote`.
        deletion: Its treatment by `corfu stream drop` and `Stream.delete`.
    """

    name: str
    stored_in: str
    backup: Treatment
    restore: Treatment
    mirror: Treatment
    promotion: Treatment
    deletion: Treatment


_COPIED, _KEPT = Treatment(StateAction.COPIED), Treatment(StateAction.KEPT)
_DELETED, _TRANSLATED = Treatment(StateAction.DELETED), Treatment(StateAction.TRANSLATED)
_OMITTED = Treatment(StateAction.OMITTED)
_AS_OF_END = Treatment(StateAction.COPIED, "as of the end")
_AS_OF_POINT = Treatment(StateAction.COPIED, "as of the point")
_IF_LISTED = Treatment(StateAction.COPIED, "if listed in `--groups`")

RECORDS = StateKind(
    "records",
    """directory.STREAM directory.PERMANENT column.RUNS column.NULLS column.BATCHES column.PARTS
    StreamState.stream GatewayState.topics GatewayState.names GatewayState.unnamed Topic.name
    Manifest.files Manifest.compactions""",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=Treatment(StateAction.COPIED, "to new positions"),
    promotion=_KEPT,
    deletion=_DELETED,
)
RECORD_METADATA = StateKind(
    "record metadata",
    "column.SLOTS column.SLOT_COUNTS column.KEYS column.HEADERS column.TIMES column.ORIGINS",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=_COPIED,
    promotion=_KEPT,
    deletion=_DELETED,
)
POLICY = StateKind(
    "policy",
    """directory.POLICY directory.COMPACTED StreamState.policy StreamState.version
    StreamState.revision StreamState.topic_revision Shape.compacted Topic.configs
    StreamRow.retention_hours""",
    backup=_COPIED,
    restore=Treatment(StateAction.COPIED, "as of the point, and paused"),
    mirror=Treatment(StateAction.COPIED, "unless `--no-policies` is given"),
    promotion=_KEPT,
    deletion=Treatment(StateAction.DELETED, "unless it is a Kafka topic's"),
)
OWNER = StateKind(
    "owner",
    """StreamState.owner Topic.is_removable TopicRow.is_managed StreamRow.is_managed
    directory.GATEWAY_STREAM directory.NEW_TOPIC""",
    backup=_COPIED,
    restore=_AS_OF_POINT,
    mirror=Treatment(StateAction.COPIED, "with the policy"),
    promotion=_KEPT,
    deletion=Treatment(StateAction.KEPT, "if it is a gateway or a topic"),
)
START = StateKind(
    "start",
    """StreamState.start StreamState.start_revision StreamState.is_hidden Partition.start
    GatewayState.deleted TopicRow.start TopicRow.is_deleted StreamRow.start StreamRow.is_deleted
    directory.HIDDEN_GUARDED directory.DELETED_TOPIC directory.HISTORY Manifest.partition_starts
    Manifest.partition_cutoffs""",
    backup=_COPIED,
    restore=_AS_OF_POINT,
    mirror=Treatment(StateAction.TRANSLATED, "with `--deletions`"),
    promotion=_KEPT,
    deletion=Treatment(StateAction.KEPT, "and raised to the tail"),
)
ERASURES = StateKind(
    "erasures",
    "directory.ERASURE Manifest.erasures Manifest.repeats_after",
    backup=_COPIED,
    restore=Treatment(StateAction.COPIED, "as of the newest point, and repeated"),
    mirror=Treatment(StateAction.TRANSLATED, "once the source has finished them"),
    promotion=Treatment(StateAction.TRANSLATED, "and finished first"),
    deletion=_KEPT,
)
SHAPE = StateKind(
    "shape",
    """directory.SHAPE Shape.partitions Shape.hash Shape.revision Topic.partitions Topic.hash
    Topic.earlier TopicRow.partition_counts StreamRow.shards""",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=_TRANSLATED,
    promotion=_KEPT,
    deletion=_KEPT,
)
SCHEMAS = StateKind(
    "schemas",
    "pulsar:schemas NamespaceRow.schema_strategy",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=_COPIED,
    promotion=_KEPT,
    deletion=_KEPT,
)
PROTOCOL_SETTINGS = StateKind(
    "protocol settings",
    """pulsar:topics kinesis:streams TopicRow.namespace TopicRow.deduplication StreamRow.mode
    NamespaceRow.deduplication StreamRow.created_ms StreamRow.record_kib_max StreamRow.tags
    TopicRow.local""",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=_COPIED,
    promotion=_KEPT,
    deletion=_KEPT,
)
TABLES = StateKind(
    "tables",
    """directory.GUARDED directory.PLAIN_WRITERS directory.DROPPED Topic.is_read_only
    directory.REMOVED_INTERNAL""",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=_COPIED,
    promotion=_KEPT,
    deletion=Treatment(StateAction.REFUSED),
)
KAFKA_OFFSETS = StateKind(
    "Kafka offsets and producers",
    """kafka:notes kafka:checkpoints kafka:pending GatewayState.transactions Topic.generation
    GatewayState.generations Topic.id Partition.end Partition.levels Partition.producers
    Partition.forgotten Partition.open Topic.skipped Manifest.partition_ends""",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=_OMITTED,
    promotion=_OMITTED,
    deletion=_KEPT,
)
GROUP_CURSORS = StateKind(
    "group cursors",
    """directory.GROUP directory.RANGES directory.ACCEPTED directory.MAPPING directory.INPUTS
    directory.GROUP_KEY done:""",
    backup=_COPIED,
    restore=_AS_OF_POINT,
    mirror=_IF_LISTED,
    promotion=_TRANSLATED,
    deletion=Treatment(StateAction.REFUSED),
)
QUEUE_JOBS = StateKind(
    "queue jobs",
    "queue: directory.LETTERS",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=_IF_LISTED,
    promotion=_TRANSLATED,
    deletion=Treatment(StateAction.REFUSED),
)
KAFKA_GROUPS = StateKind(
    "Kafka group offsets",
    "GatewayState.groups",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=Treatment(StateAction.COPIED, "unless `--no-kafka-groups` is given"),
    promotion=_TRANSLATED,
    deletion=_KEPT,
)
PULSAR_SUBSCRIPTIONS = StateKind(
    "Pulsar subscriptions",
    "pulsar:state.",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=_COPIED,
    promotion=_TRANSLATED,
    deletion=_KEPT,
)
KINESIS_CONSUMERS = StateKind(
    "Kinesis consumers",
    "StreamRow.consumers",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=Treatment(StateAction.COPIED, "without the clients' checkpoints"),
    promotion=_KEPT,
    deletion=_KEPT,
)
MIRROR_CURSORS = StateKind(
    "mirror cursors",
    "mirror: mirror:.targets mirror:.prefix. mirror:.letters. directory.COPY",
    backup=_COPIED,
    restore=_AS_OF_END,
    mirror=Treatment(StateAction.REFUSED, "while another mirror writes the stream"),
    promotion=Treatment(StateAction.KEPT, "for a failback"),
    deletion=_KEPT,
)
HOLDS = StateKind(
    "holds of mirrors and subscriptions",
    "directory.MIRROR_HOLD directory.SUBSCRIPTION_HOLD",
    backup=_COPIED,
    restore=Treatment(StateAction.DELETED, "and then derived from the subscriptions"),
    mirror=_OMITTED,
    promotion=Treatment(StateAction.TRANSLATED, "for subscriptions"),
    deletion=Treatment(StateAction.REFUSED, "unless it is forced"),
)
RIGHTS = StateKind(
    "rights and quotas",
    "directory.RULE directory.KEY_SETTINGS",
    backup=Treatment(StateAction.COPIED, "without the keys' secrets"),
    restore=_AS_OF_POINT,
    mirror=_OMITTED,
    promotion=_OMITTED,
    deletion=_KEPT,
)

STATE_KINDS = (
    *(RECORDS, RECORD_METADATA, POLICY, OWNER, START, ERASURES),
    *(SHAPE, SCHEMAS, PROTOCOL_SETTINGS, TABLES),
    *(KAFKA_OFFSETS, GROUP_CURSORS, QUEUE_JOBS, KAFKA_GROUPS, PULSAR_SUBSCRIPTIONS),
    *(KINESIS_CONSUMERS, MIRROR_CURSORS, HOLDS, RIGHTS),
)

CLUSTER_STATE = """
    directory.OWN directory.RETENTION directory.KEY directory.KEY_RULES directory.KEY_ORDER
    directory.CHANGE_OUTCOME directory.CHANGE_SUBJECT directory.SERVICE
    directory.CELL directory.ARCHIVE kafka:gateways pulsar:gateways GatewayState.cluster
    GatewayState.streams GatewayState.at GatewayState.era GatewayState.level
    GatewayState.level_offsets GatewayState.is_closed GatewayState.work GatewayState.highest
    GatewayState.first_offset GatewayState.dictionaries GatewayState.writers GatewayState.nodes
    GatewayState.fences GatewayState.leaders GatewayState.topics_revision
    GatewayState.broker_configs GatewayState.usage GatewayState.grown GatewayState.restored_floor
    Manifest.number Manifest.end
"""
"""The places whose state belongs to no stream. Mirrors and deletions leave them alone."""
