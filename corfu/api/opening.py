"""Code shared by `corfu.connect` and `corfu.local`, which both return a `LogOpener`."""

from __future__ import annotations

import abc
import os
from collections.abc import Callable, Generator, Iterable, Sequence
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Generic, TypeVar, Union

from corfu.errors import UsageError
from corfu.formats.compression import DICTIONARY_BYTES_MAX
from corfu.log import Log

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

L = TypeVar("L", bound=Log)

_HOW = "write `async with {call}(...) as log:` or `log = await {call}(...)`"


class LogOpener(abc.ABC, Generic[L]):
    """Opens a log when it is awaited or used in `async with`, which also closes it."""

    call: str
    """Public name of the function that returns this opener, for error messages."""

    _log: L | None = None

    @abc.abstractmethod
    async def _open(self) -> L:
        """Open the log."""

    def __await__(self) -> Generator[object, None, L]:
        return self._open().__await__()

    async def __aenter__(self) -> L:
        self._log = await self._open()
        return self._log

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._log is not None:
            await self._log.__aexit__(kind, error, traceback)

    if not TYPE_CHECKING:  # type checkers report these mistakes themselves

        def __getattr__(self, name):
            """Explain the mistake if a log method is called on the opener itself."""
            if hasattr(Log, name) and not name.startswith("_"):
                how = _HOW.format(call=self.call)
                raise AttributeError(f"the log is not open yet, so it has no {name!r}: {how}")
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

        def __enter__(self):
            """Explain that `async with` is needed."""
            sync = self.call.replace("corfu.", "corfu.sync.")
            raise UsageError(f"{_HOW.format(call=self.call)}; without an event loop: {sync}(...)")

        def __exit__(self, *_):
            """Never called, because `__enter__` always raises."""


# The `tracing` argument.

Tracing = Union[bool, "TracerProvider"]
"""Whether to create spans, or the tracer provider that creates them."""

Trace = Callable[[Log, str], None]
"""Enables spans for the calls of an open log. The second argument is the log's name."""


def trace_of(tracing: Tracing) -> Trace | None:
    """Return the function that enables tracing, or None. Raises UsageError if it cannot."""
    if tracing is False:
        return None
    try:
        from opentelemetry.trace import TracerProvider

        from corfu.api.telemetry import trace_calls
    except ImportError as error:
        raise UsageError(
            "tracing needs the package opentelemetry-api: pip install 'corfu-log[otel]'"
        ) from error
    if tracing is not True and not isinstance(tracing, TracerProvider):
        raise UsageError(
            f"tracing must be a bool or a TracerProvider, not {type(tracing).__name__}"
        )
    provider = None if tracing is True else tracing
    return lambda log, name: trace_calls(log, name, provider)


# The `dictionary` argument.

Dictionary = bytes | str | os.PathLike[str]
"""A trained zstd dictionary, or the path of the file that holds it."""


def dictionaries_of(given: Dictionary | Sequence[Dictionary] | None) -> tuple[bytes, ...]:
    """Return the bytes of the given dictionaries. Raises UsageError for an unreadable file."""
    if given is None:
        return ()
    if isinstance(given, bytes | str | os.PathLike):
        given = (given,)
    if not isinstance(given, Iterable):
        raise UsageError(f"a dictionary must be bytes or a path, not {type(given).__name__}")
    return tuple(each if isinstance(each, bytes) else _read(Path(each)) for each in given)


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            # Read one byte more than the limit. The size check then rejects an oversized file, and
            # a wrong path cannot exhaust memory.
            return file.read(DICTIONARY_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}") from error
