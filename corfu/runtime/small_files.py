"""Reads the settings and certificates that a user names, whose path may be that of anything."""

from __future__ import annotations

import errno
from pathlib import Path

_BYTES_MAX = 4 << 20


def read_small_file(path: Path | str, bytes_max: int = _BYTES_MAX) -> bytes:
    """Return a file's content. Raises OSError, also if the file is larger or has no end."""
    with open(path, "rb") as file:
        data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        text = f"the file has more than {bytes_max:,} bytes: check its path"
        raise OSError(errno.EFBIG, text, str(path))
    return data
