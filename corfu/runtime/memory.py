"""Reads how Linux uses its memory."""

from __future__ import annotations

import re
from pathlib import Path


def dirty_bytes(root: Path = Path("/")) -> int:
    """Return how much of the host's page cache waits to be written to a disk; 0 if unknown."""
    try:
        text = (root / "proc/meminfo").read_text(errors="surrogateescape")
    except OSError:
        # Other systems lack this file.
        return 0
    found = re.search(r"^Dirty:[ \t]*(\d+)", text, re.MULTILINE)
    return 1024 * int(found[1]) if found else 0
