"""The version of the installed package, and the versions that are too old to work with it."""

from __future__ import annotations

import re
from functools import cache

UNKNOWN_VERSION = "unknown"

VERSION_COUNTER_PREFIX = "version_"
"""A server reports its version as a counter whose name is this prefix and the version."""

OLDEST_RELEASE = 0, 6
"""The previous release, which is the oldest one that may run beside this one."""


def release_of(version: str | None) -> tuple[int, int] | None:
    """Return the major and minor number of a package version; None if it has none.

    The packages of the releases 0.1 to 0.5 all have the numbers 0.1.
    """
    found = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version or "")
    return None if found is None else (int(found[1]), int(found[2]))


def is_too_old(version: str | None) -> bool:
    """Return True if a package version is known to precede `OLDEST_RELEASE`."""
    release = release_of(version)
    return release is not None and release < OLDEST_RELEASE


def is_previous_release(version: str | None) -> bool:
    """Return True if a package version is known to be of `OLDEST_RELEASE`."""
    return release_of(version) == OLDEST_RELEASE


@cache
def installed_version() -> str:
    """Return the package's version, or `UNKNOWN_VERSION` if the sources are run uninstalled.

    A server calls this when it starts, because an upgrade replaces the package while it runs.
    """
    # Imported here because the import takes longer than most commands do.
    from importlib.metadata import PackageNotFoundError, version

    try:
        return version("corfu-log")
    except PackageNotFoundError:
        return UNKNOWN_VERSION
