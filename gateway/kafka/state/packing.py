"""The headers of MessagePack containers, for joining items that are already encoded."""

from __future__ import annotations


def array_header(count: int) -> bytes:
    """Return the bytes that precede the items of an array."""
    return _header(count, 0x90, b"\xdc", b"\xdd")


def map_header(count: int) -> bytes:
    """Return the bytes that precede the keys and values of a map."""
    return _header(count, 0x80, b"\xde", b"\xdf")


def _header(count: int, fixed: int, short: bytes, long: bytes) -> bytes:
    if count < 16:
        return (fixed + count).to_bytes()
    return short + count.to_bytes(2) if count < 1 << 16 else long + count.to_bytes(4)
