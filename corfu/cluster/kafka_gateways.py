"""Readers of what Kafka gateways publish in their member labels and in directory cells. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Annotated

import msgspec

from corfu.messages import Cell

VERSIONS_CELL = "gateway-versions"
COPIES_CELL = "topic-copies"
COPIES_CONFIG = "min.insync.replicas"

LABEL_PATTERN = re.compile(r"(.*) level=([0-9]{1,9})(?: .*)?")
_LISTENERS = re.compile(r" listeners=(\S+)")
_Version = Annotated[str, msgspec.Meta(pattern=r"^[0-9A-Za-z.+!]+\Z")]


def listeners_in_label(label: str) -> tuple[str, ...]:
    """Return the listener titles in a gateway's label, which may omit them."""
    found = _LISTENERS.search(label)
    return tuple(found[1].split(",")) if found else ()


def name_in_label(label: str) -> str:
    """Return the name of the gateway with this label."""
    found = LABEL_PATTERN.fullmatch(label)
    return found[1] if found else label


def stored_versions(cells: Iterable[Cell]) -> dict[str, str]:
    """Return the versions that gateways of release 0.6 have stored, by gateway name."""
    value = next((cell.value for cell in cells if cell.name == VERSIONS_CELL), b"{}")
    try:
        return msgspec.json.decode(value, type=dict[str, _Version])
    except (msgspec.DecodeError, UnicodeDecodeError):
        # Any writer can store a cell.
        return {}


def stored_copies(cells: Iterable[Cell]) -> dict[str, int]:
    """Return the copies of the listed topics; none if the cell is absent, empty or malformed."""
    value = next((cell.value for cell in cells if cell.name == COPIES_CELL), b"")
    try:
        return msgspec.json.decode(value, type=dict[str, int])
    except (msgspec.DecodeError, UnicodeDecodeError):
        return {}
