"""The check that the packages of an extra are installed."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterable

from .failure import CommandError, Status


def require_packages(extra: str, modules: Iterable[str]) -> None:
    """Fail at startup if a module of an extra is missing, not when a client needs it."""
    for name in modules:
        try:
            is_found = importlib.util.find_spec(name) is not None
        except ModuleNotFoundError:
            # The parent package of a dotted name is missing.
            is_found = False
        if not is_found:
            raise CommandError(f"{name} is missing: pip install 'corfu-log[{extra}]'", Status.USAGE)
