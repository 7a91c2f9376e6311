"""Parses and formats overrides of a seed's options, such as `--set chains=1`."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable, Mapping

from .options import KEYS, Options

DEFAULT = "default"
"""Override value that selects the default from `Options()`."""


class OverrideError(ValueError):
    """An override names an unknown option or has an invalid value."""


def parse_overrides(texts: Iterable[str]) -> dict[str, object]:
    """Parse `name=value` overrides. Each value is JSON, unquoted text, or the word `default`."""
    found: dict[str, object] = {}
    for text in texts:
        name, sign, value = text.partition("=")
        if not sign or name not in _DEFAULTS:
            raise OverrideError(f"{text}: expected NAME=VALUE, where NAME is a simulator option")
        found[name] = _value(name, value)
    return found


def override_texts(options: Options, drawn: Options) -> list[str]:
    """Return the overrides that turn `drawn` into `options`, for `parse_overrides`."""
    found = []
    for name, default in _DEFAULTS.items():
        value = getattr(options, name)
        if value == getattr(drawn, name):
            continue
        if value == default:
            found.append(f"{name}={DEFAULT}")
        elif isinstance(value, tuple | frozenset):
            values = sorted(value) if isinstance(value, frozenset) else list(value)
            found.append(f"{name}={json.dumps(values, separators=(',', ':'))}")
        else:
            found.append(f"{name}={json.dumps(value)}")
    return found


def apply_overrides(options: Options, overrides: Mapping[str, object]) -> Options:
    """Return a copy of `options` with the overrides applied."""
    return dataclasses.replace(options, **overrides)  # type: ignore[arg-type]


_DEFAULTS: dict[str, object] = {
    field.name: getattr(Options(), field.name) for field in dataclasses.fields(Options)
}


def _value(name: str, text: str) -> object:
    default = _DEFAULTS[name]
    if text == DEFAULT:
        return default
    if type(default) is str and not text.startswith('"'):
        return text
    if name == "keys" and text in KEYS:
        return text
    try:
        value = json.loads(text)
    except json.JSONDecodeError as error:
        raise OverrideError(f"{name}={text}: the value is not JSON ({error})") from None
    if name == "only_faults" and isinstance(value, list):
        return frozenset(int(number) for number in value)
    if isinstance(default, tuple) and isinstance(value, list):
        return tuple(each if isinstance(each, int) else str(each) for each in value)
    if isinstance(default, bool) == isinstance(value, bool) and isinstance(
        value, int | float if isinstance(default, float) else type(default)
    ):
        return value
    raise OverrideError(f"{name}={text}: wrong type for this option (some accept only `default`)")
