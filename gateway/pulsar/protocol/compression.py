"""Decompression of Pulsar payloads, into a buffer of the size that the metadata declares."""

from __future__ import annotations

import enum
import zlib

import cramjam
import lz4.block
import zstandard

from .errors import not_allowed
from .wire import Buffer

_ZSTD_WINDOW_BYTES_MAX = 32 << 20


class CompressionType(enum.IntEnum):
    """The values of `MessageMetadata.compression`. LZ4 is a bare block, and Snappy is raw."""

    NONE = 0
    LZ4 = 1
    ZLIB = 2
    ZSTD = 3
    SNAPPY = 4


def decompress(codec: int, payload: Buffer, size: int) -> bytes:
    """Return the `size` bytes to which a payload expands. The caller must limit `size`.

    Raises:
        PulsarError: The codec is unknown, or the payload is invalid or has another size.
    """
    if (expand := _DECOMPRESSORS.get(codec)) is None:
        raise not_allowed(f"unknown compression type {codec}")
    try:
        # Some clients send an empty payload uncompressed.
        expanded = expand(payload, size) if payload else b""
    except _LIBRARY_ERRORS as error:
        name = CompressionType(codec).name
        raise not_allowed(f"the payload is not valid {name}: {error}") from None
    if len(expanded) != size:
        raise not_allowed(f"the payload does not expand to the {size:,} bytes that it declares")
    return expanded


def _lz4(payload: Buffer, size: int) -> bytes:
    expanded: bytes = lz4.block.decompress(payload, uncompressed_size=size)
    return expanded


def _zlib(payload: Buffer, size: int) -> bytes:
    # Java's client flushes the stream without ending it, so the end marker is not required.
    return zlib.decompressobj().decompress(payload, size + 1)


def _zstd(payload: Buffer, size: int) -> bytes:
    # A one-step decompression would allocate the size that the zstd frame itself declares.
    decompressor = zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW_BYTES_MAX)
    with decompressor.stream_reader(payload, read_across_frames=True) as reader:
        return reader.read(size + 1)


def _snappy(payload: Buffer, size: int) -> bytes:
    if cramjam.snappy.decompress_raw_len(payload) > size:
        raise ValueError(f"it expands to more than {size:,} bytes")
    return bytes(cramjam.snappy.decompress_raw(payload))


_DECOMPRESSORS = {
    int(CompressionType.LZ4): _lz4,
    int(CompressionType.ZLIB): _zlib,
    int(CompressionType.ZSTD): _zstd,
    int(CompressionType.SNAPPY): _snappy,
}
_LIBRARY_ERRORS = (
    ValueError,
    zlib.error,
    lz4.block.LZ4BlockError,
    zstandard.ZstdError,
    cramjam.DecompressionError,
)
