"""The fields of Kinesis's and Pulsar's catalogs that all gateways read. No I/O.

`kinesis/rows.py` and `pulsar/topics/catalog.py` define the whole rows.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

import msgspec
from msgspec import Raw, Struct

from corfu.messages import PULSAR_CATALOG
from corfu.messages.transactions import KINESIS_PREFIX
from corfu.table_reader import Rows


class Interface(enum.StrEnum):
    """A kind of client. The values appear in error messages."""

    NATIVE = "native"
    KAFKA = "Kafka"
    KINESIS = "Kinesis"
    PULSAR = "Pulsar"


CATALOGS = {Interface.KINESIS: f"{KINESIS_PREFIX}streams", Interface.PULSAR: PULSAR_CATALOG}
"""The names of the tables."""

PULSAR_TOPIC_PREFIX = b"topic/"


class CatalogEntry(NamedTuple):
    """A protocol's row for a stream.

    Attributes:
        is_managed: Whether that protocol has created the log's stream.
        is_deleted: Whether it has deleted its topic or stream.
        partitions: The partitions or open shards that its clients have asked for, or 0.
    """

    is_managed: bool
    is_deleted: bool
    partitions: int


class _Shard(Struct, array_like=True):
    number: int
    first_hash: Raw
    end_hash: Raw
    parents: Raw
    start: int
    start_ms: int
    end: int | None = None


class _KinesisRow(Struct):
    is_managed: bool
    is_deleted: bool
    created_ms: int
    shards: list[_Shard]

    @property
    def partitions(self) -> int:
        # Tags and consumers also store the default shards of a stream that was created elsewhere.
        is_default = not self.created_ms and not any(each.start for each in self.shards)
        return 0 if is_default else sum(each.end is None for each in self.shards)


class _PulsarRow(Struct):
    is_managed: bool
    is_deleted: bool
    partition_counts: list[tuple[int, int]]

    @property
    def partitions(self) -> int:
        return self.partition_counts[-1][1] if self.partition_counts else 0


def catalog_entry(interface: Interface, rows: Rows, stream: str) -> CatalogEntry | None:
    """Return a stream's entry in the rows of a protocol's catalog; None if it has none."""
    is_pulsar = interface is Interface.PULSAR
    if (data := rows.get((PULSAR_TOPIC_PREFIX if is_pulsar else b"") + stream.encode())) is None:
        return None
    class_: type[_KinesisRow | _PulsarRow] = _PulsarRow if is_pulsar else _KinesisRow
    try:
        row: _KinesisRow | _PulsarRow = msgspec.json.decode(data, type=class_)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        # A newer version may have written the row, so other protocols must not take the stream.
        return CatalogEntry(is_managed=True, is_deleted=False, partitions=0)
    return CatalogEntry(row.is_managed, row.is_deleted, 0 if row.is_deleted else row.partitions)
