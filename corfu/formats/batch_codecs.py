"""Compresses a Kafka batch with another codec, for a topic's `compression.type`. No I/O."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable

from corfu.core.steps import Steps
from corfu.formats.batches import (
    _AFTER_CRC,
    _CODEC,
    _THROUGH_CRC,
    _XERIAL,
    Codec,
    _compress,
    _library,
    _with_crc,
    expand_steps,
)

_STEP_BYTES, _STEP_US = 32 << 10, 1000
"""The input of one step, and the estimated cost of compressing it with gzip."""

_XERIAL_VERSIONS = struct.pack(">ii", 1, 1)

_LZ4_FAST_LEVEL = 9
"""Kafka's default level, which selects the fast compressor."""

_ZSTD_WINDOW_BYTES_MAX = 1 << 20
"""Bounds the memory of the high levels, which would take hundreds of megabytes."""


def recompress(batch: bytes, codec: Codec, level: int) -> Steps[bytes]:
    """Return a valid batch with the same header and records, in a codec at a level of Kafka."""
    expanded = yield from expand_steps(batch)
    records = memoryview(expanded.data)[expanded.at :]
    start, compress, flush = _compressor(codec, level, len(records))
    parts = [start]
    for at in range(0, len(records), _STEP_BYTES):
        chunk = records[at : at + _STEP_BYTES]
        yield 1 + _STEP_US * len(chunk) // _STEP_BYTES
        parts.append(compress(chunk))
    attributes, *rest = _AFTER_CRC.unpack_from(batch, _THROUGH_CRC.size)
    head = _AFTER_CRC.pack(attributes & ~_CODEC | codec, *rest)
    return _with_crc(0, head, b"".join([*parts, flush()]))


def _compressor(
    codec: Codec, level: int, size: int
) -> tuple[bytes, Callable[[memoryview], bytes], Callable[[], bytes]]:
    """Start to compress `size` bytes. Return the header, and the functions to add and to end."""
    match codec:
        case Codec.NONE:
            return b"", bytes, bytes
        case Codec.GZIP:
            gzip = zlib.compressobj(level, wbits=31)
            return b"", gzip.compress, gzip.flush
        case Codec.SNAPPY:
            return _XERIAL + _XERIAL_VERSIONS, _xerial_block, bytes
        case Codec.LZ4:
            lz4 = _library("lz4.frame").LZ4FrameCompressor(
                block_linked=False, compression_level=0 if level == _LZ4_FAST_LEVEL else level
            )
            return lz4.begin(), lz4.compress, lz4.flush
        case Codec.ZSTD:
            zstandard, window = _library("zstandard"), min(size, _ZSTD_WINDOW_BYTES_MAX)
            settings = zstandard.ZstdCompressionParameters.from_level(level, source_size=window)
            zstd = zstandard.ZstdCompressor(compression_params=settings).compressobj(size)
            return b"", zstd.compress, zstd.flush


def _xerial_block(raw: memoryview) -> bytes:
    block = _compress(Codec.SNAPPY, bytes(raw))
    return len(block).to_bytes(4) + block
