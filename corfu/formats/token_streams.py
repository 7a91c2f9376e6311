"""The streams that a token names: found in its entries, and encoded for readers."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence

from corfu.errors import WireError
from corfu.formats.compression import EntryCodec
from corfu.formats.entry import CODEC_NONE, has_valid_head, headers_of
from corfu.formats.labels import NO_STREAM, columns_of, summary_of, unlisted_runs
from corfu.messages import TOKEN_STREAMS_MAX
from corfu.types import StreamId

TokenStreams = tuple[StreamId, ...] | None
"""Stream ids in ascending order. None stands for any stream, and () for none."""


def streams_of_entry(entry: bytes, codec: EntryCodec | None = None) -> TokenStreams:
    """Return the streams of an entry's records. Accepts malformed entries."""
    return streams_of_headers(headers_of(entry), codec) if has_valid_head(entry) else None


def streams_of_headers(headers: bytes, codec: EntryCodec | None = None) -> TokenStreams:
    """Return the streams in an entry's headers. Only `codec` finds those in compressed columns."""
    if not headers:
        return ()
    try:
        runs = summary_of(headers).runs
        if runs is None:
            packed = columns_of(headers)
            is_plain = packed.codec == CODEC_NONE
            columns = bytes(packed.data) if is_plain else codec and codec.columns(headers)
            runs = unlisted_runs(columns) if isinstance(columns, bytes) else None
    except WireError:
        return None
    return union_of([tuple([stream for stream, _ in runs])]) if runs else None


def union_of(parts: Iterable[TokenStreams]) -> TokenStreams:
    """Return the streams that a token must name to hold any of several entries."""
    streams: set[StreamId] = set()
    for part in parts:
        if part is None:
            return None
        streams.update(part)
    streams.discard(NO_STREAM)
    return tuple(sorted(streams)) if len(streams) <= TOKEN_STREAMS_MAX else None


def encode_streams(streams: Sequence[StreamId]) -> bytes:
    """Encode the streams of an open offset for an `Entries` reply."""
    return struct.pack(f">{len(streams)}I", *streams)


def decode_streams(data: bytes) -> frozenset[StreamId]:
    """Decode the result of `encode_streams`."""
    return frozenset(struct.unpack_from(f">{len(data) // 4}I", data))
