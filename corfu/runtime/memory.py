"""Reads how Linux uses its memory. psutil would ignore a container's limit."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path, PurePath

_CGROUP_FILES = {"": ("memory.max", "anon"), "memory": ("memory.limit_in_bytes", "total_rss")}
"""The limit's file and the usage's name in `memory.stat`, by controller. Version 2 names none."""


def spare_memory_bytes(root: Path = Path("/")) -> int:
    """Return how much this process may allocate until half of any limit is used; 0 if unknown."""
    total_kb = _number(root / "proc/meminfo", "MemTotal:") or 0
    available_kb = _number(root / "proc/meminfo", "MemAvailable:") or 0
    host = 1024 * total_kb, 1024 * (total_kb - available_kb)
    limits = host, *_cgroup_limits(root), *_process_limits(root / "proc/self")
    return max(0, min(limit // 2 - used for limit, used in limits))


def dirty_bytes(root: Path = Path("/")) -> int:
    """Return how much of the host's page cache waits to be written to a disk; 0 if unknown."""
    return 1024 * (_number(root / "proc/meminfo", "Dirty:") or 0)


def _cgroup_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yield the limit and usage of the process's cgroup, and of each one that contains it."""
    memberships = _text(root / "proc/self/cgroup")
    for controller, own in re.findall(r"^\d+:(|memory):/(.*)$", memberships, re.MULTILINE):
        limit_file, usage = _CGROUP_FILES[controller]
        for group in (PurePath(own), *PurePath(own).parents):
            folder = root / "sys/fs/cgroup" / controller / group
            if (limit := _number(folder / limit_file, "")) is not None:
                yield limit, _number(folder / "memory.stat", usage) or 0


def _process_limits(folder: Path) -> Iterator[tuple[int, int]]:
    for name, usage in (("Max address space", "VmSize:"), ("Max data size", "VmData:")):
        if (limit := _number(folder / "limits", name)) is not None:
            yield limit, 1024 * (_number(folder / "status", usage) or 0)


def _number(file: Path, name: str) -> int | None:
    """Return the number after the name that begins a line. A word there means "unlimited"."""
    found = re.search(rf"^{name}[ \t]*(\d+)", _text(file), re.MULTILINE)
    return int(found[1]) if found else None


def _text(file: Path) -> str:
    try:
        return file.read_text(errors="surrogateescape")
    except OSError:
        # Other systems lack these files, and a container sees only some of the cgroups.
        return ""
