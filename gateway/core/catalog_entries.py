"""The fields of Kinesis's and Pulsar's catalogs that all gateways read. No I/O."""

from __future__ import annotations

import enum
from typing import NamedTuple

from corfu.messages import PULSAR_CATALOG
from corfu.transactional.table_reader import Rows

from .json_rows import decode_json_row
from .kinesis_rows import TABLE, StreamRow
from .pulsar_rows import TopicRow, topic_key


class Interface(enum.StrEnum):
    """A kind of client. The values appear in error messages."""

    NATIVE = "native"
    KAFKA = "Kafka"
    KINESIS = "Kinesis"
    PULSAR = "Pulsar"


CATALOGS = {Interface.KINESIS: TABLE, Interface.PULSAR: PULSAR_CATALOG}
"""The names of the tables."""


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


def catalog_entry(interface: Interface, rows: Rows, stream: str) -> CatalogEntry | None:
    """Return a stream's entry in the rows of a protocol's catalog; None if it has none."""
    is_pulsar = interface is Interface.PULSAR
    if (data := rows.get(topic_key(stream) if is_pulsar else stream.encode())) is None:
        return None
    row = decode_json_row(TopicRow, data) if is_pulsar else decode_json_row(StreamRow, data)
    if row is None:
        # A newer version may have written the row, so other protocols must not take the stream.
        return CatalogEntry(is_managed=True, is_deleted=False, partitions=0)
    return CatalogEntry(row.is_managed, row.is_deleted, 0 if row.is_deleted else row.partitions)
