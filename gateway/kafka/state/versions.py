"""The package version of each gateway, which `corfu status` shows.

The versions are stored in a directory cell, because a member label has no room for one.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Annotated

import msgspec

from corfu.messages import CELL_BYTES_MAX, Cell

VERSIONS_CELL = "gateway-versions"

_Version = Annotated[str, msgspec.Meta(pattern=r"^[0-9A-Za-z.+!]+\Z")]


def stored_versions(cells: Iterable[Cell]) -> dict[str, str]:
    """Return the reported versions by gateway name, oldest report first."""
    value = next((cell.value for cell in cells if cell.name == VERSIONS_CELL), b"{}")
    try:
        return msgspec.json.decode(value, type=dict[str, _Version])
    except (msgspec.DecodeError, UnicodeDecodeError):
        # Any writer can store a cell. The next gateway to start replaces an invalid value.
        return {}


def encode_versions(versions: dict[str, str], live: Container[str]) -> bytes:
    """Return the cell's value, without the oldest reports if they do not fit.

    The reports of stopped gateways are removed before those of live ones.
    """
    kept = dict(versions)
    removable = iter(sorted(versions, key=lambda name: name in live))
    while len(value := msgspec.json.encode(kept)) > CELL_BYTES_MAX:
        del kept[next(removable)]
    return value
