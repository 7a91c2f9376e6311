"""The rule for options and settings that have an alias: a second name that is not documented."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

from corfu.errors import UsageError

Value = TypeVar("Value")


def aliased_value(name: str, given: Mapping[str, Value | None]) -> Value | None:
    """Return the value of an option or a setting, or None if it has none.

    Args:
        name: The documented name.
        given: The value under `name` and under its alias; None for one that was not given.

    Raises:
        UsageError: The two values differ.
    """
    values = {each: value for each, value in given.items() if value is not None}
    if len(set(values.values())) > 1:
        both = " and ".join(f"{each} is {value}" for each, value in values.items())
        raise UsageError(f"{both}, but these are two names for one value: give only {name}")
    return next(iter(values.values()), None)
