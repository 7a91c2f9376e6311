"""The version of the installed package."""

from __future__ import annotations

from functools import cache

UNKNOWN_VERSION = "unknown"

VERSION_COUNTER_PREFIX = "version_"
"""A server reports its version as a counter whose name is this prefix and the version."""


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
