"""Reliable standard streams, even if they are closed, full, slow or non-blocking."""

from __future__ import annotations

import io
import os
import select
import sys
from typing import TYPE_CHECKING, TextIO

from corfu.text.escaping import escape_text

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


_NAMES = ("standard input", "standard output", "standard error")


def occupy_standard_streams() -> None:
    """Open /dev/null on the descriptors of closed standard streams.

    Otherwise the next file opened would get such a descriptor and receive the output. Using a
    closed input or output still fails, and error output is discarded.
    """
    for number, flags in enumerate((os.O_WRONLY, os.O_RDONLY, os.O_WRONLY)):
        try:
            os.fstat(number)
        except OSError:
            # `os.open` returns the lowest free descriptor, which is this one.
            os.set_inheritable(os.open(os.devnull, flags), True)


def open_standard_streams() -> None:
    """Replace the `sys` streams with ones that exist and write everything or raise.

    Python sets a closed stream to None. With PYTHONUNBUFFERED or a non-blocking descriptor, it also
    loses the remainder of a partial write. A stream to a terminal escapes control characters.
    """
    occupy_standard_streams()
    if sys.stdin is None:
        sys.stdin = open(0, closefd=False)  # noqa: SIM115 - as long as the process
    sys.stdout = _writer(1, sys.stdout)
    sys.stderr = _writer(2, sys.stderr)


def _writer(number: int, before: TextIO | None) -> TextIO:
    if before is not None:
        before.flush()
    is_terminal = os.isatty(number)
    plain = io.TextIOWrapper(
        _buffer(number),
        encoding=None if before is None else before.encoding,
        errors=None if before is None else before.errors,
        line_buffering=number == 2 or is_terminal or bool(os.environ.get("PYTHONUNBUFFERED")),
    )
    return TerminalWriter(plain) if is_terminal else plain


def _buffer(number: int) -> io.BufferedWriter:
    return io.BufferedWriter(_FullWriteFile(number, "w", closefd=False))


class TerminalWriter(io.TextIOWrapper):
    """A text stream that escapes control characters, so that the terminal does not execute them.

    `unescaped` is a second stream to the same terminal, for the program's own control codes.
    """

    def __init__(self, unescaped: TextIO) -> None:
        buffer = _buffer(unescaped.fileno())
        super().__init__(buffer, unescaped.encoding, "backslashreplace", line_buffering=True)
        self.unescaped = unescaped

    def write(self, text: str, /) -> int:
        """Write `text` with its control characters escaped."""
        super().write(escape_text(text))
        return len(text)


class _FullWriteFile(io.FileIO):
    """A file whose `write` continues after partial writes until all data is written."""

    def write(self, data: ReadableBuffer) -> int:
        """Write all of `data`. An error names the stream."""
        return write_fully(self.fileno(), data)


def write_fully(descriptor: int, data: ReadableBuffer) -> int:
    """Write all of `data`, blocking as long as needed, and return its length in bytes.

    Raises:
        OSError: The data could not be written completely.
    """
    view = memoryview(data).cast("B")
    rest = view
    try:
        while rest:
            rest = rest[write_blocking(descriptor, rest) :]
    except OSError as error:
        name = _NAMES[descriptor] if descriptor < len(_NAMES) else None
        raise OSError(error.errno, error.strerror, name) from error
    return len(view)


def write_blocking(descriptor: int, data: ReadableBuffer) -> int:
    """Like `os.write`, but block even on a non-blocking descriptor."""
    while True:
        try:
            return os.write(descriptor, data)
        except BlockingIOError:
            _wait(descriptor, select.POLLOUT)


def read_blocking(descriptor: int, length: int) -> bytes:
    """Like `os.read`, but block even on a non-blocking descriptor."""
    while True:
        try:
            return os.read(descriptor, length)
        except BlockingIOError:
            _wait(descriptor, select.POLLIN)


def _wait(descriptor: int, event: int) -> None:
    poll = select.poll()
    poll.register(descriptor, event)
    poll.poll()
