"""The file in which an embedded log stores its consumer groups. It is replaced on each change."""

from __future__ import annotations

from collections.abc import Mapping

import xxhash
from msgspec import DecodeError, Struct, json

from corfu.errors import CorruptionError
from corfu.messages import GroupInputs, LetterHold
from corfu.ports import Disk
from corfu.types import Position

GROUPS_NAME = "groups"

_HEAD = b"CORFUGRP\0\1"
_CHANGED_HEAD = b"CORFUGRP\0\2"
"""Version 2 has groups whose streams have changed. An older version would repeat their records."""
_DIGEST_BYTES = 8


class StoredGroup(Struct, frozen=True, omit_defaults=True):
    """A group's streams, its highest fence, and each run of slots as its length and cursor."""

    streams: tuple[str, ...]
    fence: int
    cursors: tuple[tuple[int, Position], ...]
    revision: int = 0
    """The manifest's revision when the group was created. It skips what was deleted until then."""
    inputs: GroupInputs | None = None
    """Present once the group's streams have changed."""
    letters: LetterHold | None = None


def encode_groups(groups: Mapping[str, StoredGroup]) -> bytes:
    """Return the contents of the file for these groups."""
    head = _CHANGED_HEAD if any(each.inputs for each in groups.values()) else _HEAD
    data = head + json.encode(groups)
    return data + xxhash.xxh3_64_digest(data)


def read_groups(disk: Disk, path: str) -> dict[str, StoredGroup]:
    """Return the groups of the folder at `path`.

    Raises:
        CorruptionError: The file is damaged or was written by a later version.
    """
    if GROUPS_NAME not in disk.names():
        return {}
    whole = disk.read(GROUPS_NAME, 0, disk.size(GROUPS_NAME))
    data, name = whole[:-_DIGEST_BYTES], f"{path}/{GROUPS_NAME}"
    advice = "move it away, and each group starts again at its `start`"
    if whole[-_DIGEST_BYTES:] != xxhash.xxh3_64_digest(data):
        raise CorruptionError(name, f"its digest is wrong: {advice}")
    if not data.startswith((_HEAD, _CHANGED_HEAD)):
        raise CorruptionError(name, "written by a later version: upgrade corfu-log")
    try:
        return json.decode(data[len(_HEAD) :], type=dict[str, StoredGroup])
    except DecodeError as error:
        raise CorruptionError(name, f"{error}: {advice}") from error
