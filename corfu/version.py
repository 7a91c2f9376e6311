"""The version of the installed package, and the versions that are too old to work with it."""

from __future__ import annotations

import re
from functools import cache

UNKNOWN_VERSION = "unknown"

VERSION_COUNTER_PREFIX = "version_"
"""A server reports its version as a counter whose name is this prefix and the version."""

_PREVIOUS_RELEASE_BUILD = 20261231142953
"""The development number of release 0.5, whose package is `0.1.1.dev` with this number."""


def is_too_old(version: str | None) -> bool:
    """Return True if a package version is known to precede release 0.5.

    A build without git metadata has the development number 0, which identifies no release.
    """
    build = re.match(r"0\.1\.1\.dev([0-9]+)", version or "")
    return version == "0.1.0" or (build is not None and 0 < int(build[1]) < _PREVIOUS_RELEASE_BUILD)


def precedes_0_6(version: str) -> bool:
    """Return True for the package versions of the releases 0.1 to 0.5."""
    return version.startswith("0.1.")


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
