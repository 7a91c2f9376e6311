"""Access to `found.json`: the seed that last found each bug, as written by `--save`."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

from .search import Finding

PATH = Path(__file__).with_name("found.json")


def load() -> dict[str, Finding]:
    """Return the saved findings, by bug name."""
    return {name: Finding(**found) for name, found in json.loads(PATH.read_text()).items()}


def save(found: Finding) -> None:
    """Add a finding to the file, unless its search found no violation."""
    saved = load() if PATH.exists() else {}
    if found.violation is not None:
        saved[found.bug] = found
    by_name = {name: asdict(each) for name, each in sorted(saved.items())}
    PATH.write_text(json.dumps(by_name, indent=1) + "\n")
