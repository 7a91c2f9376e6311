"""Collects what the log shows of the directory: stream ids, and the Kafka gateways' state."""

from __future__ import annotations

import zlib
from collections import Counter
from typing import NamedTuple

from msgspec import DecodeError

from corfu.errors import WireError
from corfu.formats.compression import Compression, EntryCodec, MissingCodec
from corfu.formats.generations import stream_of
from corfu.formats.labels import (
    NO_STREAM,
    Columns,
    Label,
    batch_labels,
    counted_headers,
    decode_columns,
    encode_headers,
    only_stream_of,
    summary_of,
)
from corfu.formats.large import head_of_main, is_main, is_part
from corfu.formats.value import Value, head_value
from corfu.gateway.kafka.broker.checkpoints import decompress_part
from corfu.gateway.kafka.state.commands import apply_entry
from corfu.gateway.kafka.state.model import GatewayState
from corfu.types import Offset, StreamId

_SAMPLE_BYTES = 40
_PARTS_MAX = 256
"""The most parts of unfinished checkpoints that are remembered."""
_COMMANDS_MAX = 100_000

_COMMAND_MAGIC = b"\xc0\xfa"
_CHECKPOINT_MAGIC_AT, _CHECKPOINT_MAGIC = 8, b"\x78\x01"
"""A checkpoint's record has an offset and then zlib data, which starts with these bytes."""


class Checkpoint(NamedTuple):
    """A complete checkpoint of the gateways, and the offset of its last part."""

    state: GatewayState
    last_part: Offset


class LogContents:
    """What the entries have shown so far. They must be added in log order.

    Attributes:
        entries: The number of entries of each stream; 0 for one that is only in the archive.
        samples: The start of a record of each stream, by which an operator can recognize it.
        unreadable: The number of entries whose streams are unknown.
        bad_files: What is wrong with each archive file whose streams are unknown.
        checkpoint: The newest checkpoint.
    """

    def __init__(self, checkpoints_stream: StreamId | None) -> None:
        """`checkpoints_stream` is the id of the gateways' checkpoints, if that is known."""
        self.entries: Counter[StreamId] = Counter()
        self.samples: dict[StreamId, str] = {}
        self.unreadable = 0
        self.bad_files: list[str] = []
        self.checkpoint: Checkpoint | None = None
        self._checkpoints_stream = checkpoints_stream
        self._codec = EntryCodec(Compression())
        self._parts: dict[int, bytes] = {}
        self._commands: list[Value] = []

    def add(self, offset: Offset, entry: bytes) -> None:
        """Examine an entry."""
        value = head_value(offset, entry, self._codec)
        if not value.headers or is_part(value.headers):
            return
        try:
            self._count(head_of_main(value) if is_main(value.headers) else value)
        except WireError:
            self.unreadable += 1
            return
        stream = only_stream_of(value.headers)
        if stream == NO_STREAM or not value.records:
            return
        if value.records[0].startswith(_COMMAND_MAGIC):
            is_wanted = self.checkpoint is None or stream == self.checkpoint.state.streams.notes
            if is_wanted and len(self._commands) < _COMMANDS_MAX:
                self._commands.append(value)
        elif self._checkpoints_stream in (None, stream) and _has_gateway_format(value, stream):
            self._add_part(value, stream)

    def _count(self, value: Value) -> None:
        runs = summary_of(value.headers).runs
        if runs is not None and all(stream in self.samples for stream, _ in runs):
            self.entries.update({stream for stream, _ in runs})
            return
        if labels := batch_labels(value.headers):
            streams = {stream_of(label.generation) for label in labels}
            self.entries.update(streams)
            self.samples |= dict.fromkeys(streams, "Kafka batches")
            return
        if (columns := self._columns(value)) is not None:
            runs = columns.runs
        self.unreadable += runs is None
        self.entries.update({stream for stream, _ in runs or ()})
        index = 0
        for stream, count in runs or ():
            if columns is not None and index < len(value.records):
                key, data = columns.keys[index], bytes(value.records[index][:_SAMPLE_BYTES])
                self.samples.setdefault(stream, f"key {key and key[:_SAMPLE_BYTES]!r}, {data!r}")
            index += count

    def _columns(self, value: Value) -> Columns | None:
        packed = self._codec.columns(value.headers)
        if isinstance(packed, MissingCodec):
            return None
        return decode_columns(summary_of(value.headers), packed, value.record_count)

    def _add_part(self, value: Value, stream: StreamId) -> None:
        record = value.records[0]
        previous = int.from_bytes(record[:8], signed=True)
        if previous >= 0 and previous not in self._parts:
            return
        try:
            packed = self._parts.pop(previous, b"") + decompress_part(record[8:])
        except zlib.error:
            # An application's record only resembles a checkpoint.
            return
        try:
            state = GatewayState.unpack(packed)
        except DecodeError:
            # Further parts follow.
            self._parts[value.offset] = packed
            if len(self._parts) > _PARTS_MAX:
                del self._parts[next(iter(self._parts))]
            return
        known = GatewayState() if self.checkpoint is None else self.checkpoint.state
        if state.streams.checkpoints == stream and (state.era, state.at) > (known.era, known.at):
            self.checkpoint = Checkpoint(state, value.offset)
            self._checkpoints_stream = stream
            self._commands = [each for each in self._commands if each.offset >= state.at]

    def newest_topics(self) -> GatewayState | None:
        """Return the checkpoint's state after the later commands. Its Kafka offsets are stale."""
        if self.checkpoint is None:
            return None
        state = GatewayState.unpack(self.checkpoint.state.pack())
        for value in self._commands:
            if only_stream_of(value.headers) == state.streams.notes:
                apply_entry(state, state.parse_entry(value, self._codec))
        return state


def _has_gateway_format(value: Value, stream: StreamId) -> bool:
    """Return True if an entry of one stream is formatted like commands or a checkpoint."""
    records = value.records
    if not records:
        return False
    is_checkpoint = len(records) == 1 and records[0].startswith(
        _CHECKPOINT_MAGIC, _CHECKPOINT_MAGIC_AT
    )
    if not (is_checkpoint or all(record.startswith(_COMMAND_MAGIC) for record in records)):
        return False
    try:
        # Gateways write both in hash slot 0, and without timestamps.
        return counted_headers(value.headers) == encode_headers([Label(stream)] * len(records))
    except WireError:
        return False
