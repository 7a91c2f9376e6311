"""The patch type with which planted bugs replace code."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Patch:
    """Replacement of attribute `name` of a class or module with `new`."""

    owner: object
    name: str
    new: Any
