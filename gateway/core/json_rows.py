"""Decoding of the gateways' JSON rows, which any version may have written."""

from __future__ import annotations

from typing import TypeVar

import msgspec

_Row = TypeVar("_Row")


def decode_json_row(class_: type[_Row], data: bytes) -> _Row | None:
    """Return a row without its unknown fields; None if it is malformed or has a newer format."""
    try:
        return msgspec.json.decode(data, type=class_)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
