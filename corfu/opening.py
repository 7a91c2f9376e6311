"""What both ways to open a log share: `corfu.connect` and `corfu.local` return an `LogOpener`."""

from __future__ import annotations

import abc
import os
from collections.abc import Callable, Generator, Iterable, Sequence
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Generic, TypeVar, Union

from corfu.compression import DICTIONARY_BYTES_MAX
from corfu.errors import UsageError
from corfu.log import Log

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

L = TypeVar("L", bound=Log)

_HOW = "write `async with {call}(...) as log:` or `log = await {call}(...)`"


class LogOpener(abc.ABC, Generic[L]):
    """Opens a log: `async with connect(...) as log`, or `log = await connect(...)`."""

    call: str
    """The function that returns this, as users write it."""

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
            await self._log.close()

    if not TYPE_CHECKING:  # a type checker knows that these are mistakes, and says so earlier

        def __getattr__(self, name):
            """Say what lacks when a method of the log is called too early."""
            if hasattr(Log, name) and not name.startswith("_"):
                how = _HOW.format(call=self.call)
                raise AttributeError(f"the log is not open yet, so it has no {name!r}: {how}")
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

        def __enter__(self):
            """Say what a plain `with` lacks."""
            sync = self.call.replace("corfu.", "corfu.sync.")
            raise UsageError(f"{_HOW.format(call=self.call)}; without an event loop: {sync}(...)")

        def __exit__(self, *_):
            """Never called: there is no way in."""


# Tracing as users ask for it.

Tracing = Union[bool, "TracerProvider"]
"""Whether spans are made, or by what."""

Trace = Callable[[Log, str], None]
"""Makes spans of the calls of an open log, in which it has a name."""


def trace_of(tracing: Tracing) -> Trace | None:
    """Return what traces a log; raises UsageError if that cannot be."""
    if tracing is False:
        return None
    try:
        from opentelemetry.trace import TracerProvider

        from corfu.telemetry import trace_calls
    except ImportError as error:
        raise UsageError(
            "tracing needs the package opentelemetry-api: pip install 'corfu-log[otel]'"
        ) from error
    if tracing is not True and not isinstance(tracing, TracerProvider):
        raise UsageError(f"tracing is True or a TracerProvider, not {type(tracing).__name__}")
    provider = None if tracing is True else tracing
    return lambda log, name: trace_calls(log, name, provider)


# Dictionaries as users hand them over: their bytes, or files.

Dictionary = bytes | str | os.PathLike[str]
"""A trained zstd dictionary, or the path of the file that holds it."""


def dictionaries_of(given: Dictionary | Sequence[Dictionary] | None) -> tuple[bytes, ...]:
    """Return the bytes of what was given; raises UsageError if a file cannot be read."""
    if given is None:
        return ()
    if isinstance(given, bytes | str | os.PathLike):
        given = (given,)
    if not isinstance(given, Iterable):
        raise UsageError(f"a dictionary is bytes or a path, not {type(given).__name__}")
    return tuple(each if isinstance(each, bytes) else _read(Path(each)) for each in given)


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            # One more than may be: what is too large is refused where its size is checked, and a
            # mistaken path cannot fill the memory.
            return file.read(DICTIONARY_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}") from error
