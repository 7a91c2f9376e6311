"""The package version of each gateway, which `corfu status` shows.

The versions are stored in a directory cell, because a member label has no room for one.
"""

from __future__ import annotations

from collections.abc import Container

import msgspec

from corfu.messages import CELL_BYTES_MAX


def encode_versions(versions: dict[str, str], live: Container[str]) -> bytes:
    """Return the cell's value, without the oldest reports if they do not fit.

    The reports of stopped gateways are removed before those of live ones.
    """
    kept = dict(versions)
    removable = iter(sorted(versions, key=lambda name: name in live))
    while len(value := msgspec.json.encode(kept)) > CELL_BYTES_MAX:
        del kept[next(removable)]
    return value
