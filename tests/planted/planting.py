"""Temporary patching of production code by text replacement in a function's source.

An edit quotes the text that it replaces, and fails if the function is missing or the text does not
occur exactly once. A change to the production code therefore cannot silently disable a planted bug.
"""

from __future__ import annotations

import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from types import ModuleType
from typing import Any

_ANNOTATIONS = annotations.compiler_flag


class StaleBugError(Exception):
    """The production code no longer matches the source text that a planted bug replaces."""


@dataclass(frozen=True, slots=True)
class Edit:
    """Text replacements in the function `name` of the class or module `holder`."""

    holder: type | ModuleType
    name: str
    changes: tuple[tuple[str, str], ...]

    def namespaces(self) -> list[type | ModuleType]:
        """Return the namespaces to patch: the class, or each module that has the function."""
        if not isinstance(self.holder, ModuleType):
            return [self.holder]
        found = vars(self.holder).get(self.name)
        return [
            module
            for name, module in tuple(sys.modules.items())
            if name.startswith("corfu.") and vars(module).get(self.name) is found
        ]


def edit(holder: type | ModuleType, name: str, *changes: tuple[str, str]) -> Edit:
    """Return an edit that applies `(old, new)` replacements to `holder`'s function `name`."""
    return Edit(holder, name, changes)


class ActivationCounter:
    """Counter of how often a planted bug takes effect.

    The patched code calls it as `planted(value)` or `planted.when(condition)`.
    """

    def __init__(self) -> None:
        self.count = 0

    def __call__(self, value: Any = True) -> Any:
        """Count one activation, and return `value`."""
        self.count += 1
        return value

    def when(self, wrong: bool) -> bool:
        """Count one activation if `wrong` is true, and return `wrong`."""
        self.count += wrong
        return wrong


@contextmanager
def plant(edits: Sequence[Edit]) -> Iterator[ActivationCounter]:
    """Apply the edits for the duration of the context, then restore the original code.

    Raises:
        StaleBugError: An edit no longer matches the code.
    """
    planted = ActivationCounter()
    # Compile all edits before installing any, so that a stale one leaves nothing patched.
    broken = [(each, _compile_edited(each, planted)) for each in edits]
    originals: list[tuple[type | ModuleType, str, object]] = []
    try:
        for each, function in broken:
            for holder in each.namespaces():
                originals.append((holder, each.name, vars(holder)[each.name]))
                setattr(holder, each.name, function)
        yield planted
    finally:
        for holder, name, function in reversed(originals):
            setattr(holder, name, function)


def _compile_edited(each: Edit, planted: ActivationCounter) -> object:
    where = f"{each.holder.__name__}.{each.name}"
    if each.name not in vars(each.holder):
        raise StaleBugError(f"{where} no longer exists: update the planted bug")
    function = function_of(vars(each.holder)[each.name])
    source = textwrap.dedent(inspect.getsource(function))
    for old, new in each.changes:
        if source.count(old) != 1:
            raise StaleBugError(f"{where}: expected 1 match, found {source.count(old)}: {old}")
        source = source.replace(old, new)
    factory_source = (
        f"def make(planted):\n{textwrap.indent(source, '    ')}\n    return {each.name}\n"
    )
    code = compile(factory_source, f"<planted in {where}>", "exec", _ANNOTATIONS, dont_inherit=True)
    namespace: dict[str, Any] = {}
    # Use the original module's globals, so that the function differs only by the edit.
    exec(code, function.__globals__, namespace)
    return namespace["make"](planted)


def function_of(found: object) -> Any:
    if isinstance(found, property):
        return found.fget
    assert isinstance(found, Callable)  # type: ignore[arg-type]
    return found
