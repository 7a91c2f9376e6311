"""The standard streams of a process in every state: closed, full, slow, set not to wait."""

from __future__ import annotations

import io
import os
import select
import sys
from typing import TYPE_CHECKING, TextIO

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


_NAMES = ("standard input", "standard output", "standard error")


def occupy_standard_streams() -> None:
    """Let nothing else get the numbers of standard streams that are closed.

    The next file opened would be one of them, and what is meant for the screen would end up in
    it. A closed input or output still fails when it is used; errors then go nowhere.
    """
    for number, flags in enumerate((os.O_WRONLY, os.O_RDONLY, os.O_WRONLY)):
        try:
            os.fstat(number)
        except OSError:
            # The lowest free number is the one given: it is this one.
            os.set_inheritable(os.open(os.devnull, flags), True)


def open_standard_streams() -> None:
    """Give `sys` streams that exist, and that write all they are given or raise.

    Python has None for one that was closed, and with PYTHONUNBUFFERED or a descriptor that does
    not wait it loses what a write did not take.
    """
    occupy_standard_streams()
    if sys.stdin is None:
        sys.stdin = open(0, closefd=False)  # noqa: SIM115 - as long as the process
    sys.stdout = _writer(1, sys.stdout)
    sys.stderr = _writer(2, sys.stderr)


def _writer(number: int, before: TextIO | None) -> TextIO:
    if before is not None:
        before.flush()
    raw = _FullWriteFile(number, "w", closefd=False)
    return io.TextIOWrapper(
        io.BufferedWriter(raw),
        encoding=None if before is None else before.encoding,
        errors=None if before is None else before.errors,
        line_buffering=number == 2 or raw.isatty() or bool(os.environ.get("PYTHONUNBUFFERED")),
    )


class _FullWriteFile(io.FileIO):
    """Takes all of a write, whatever the descriptor takes at once."""

    def write(self, data: ReadableBuffer) -> int:
        """Write all; an error names the stream."""
        return write_fully(self.fileno(), data)


def write_fully(descriptor: int, data: ReadableBuffer) -> int:
    """Write all of `data`, waiting as long as that takes; return its length in bytes.

    Raises:
        OSError: Not all was written.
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
    """Write as `os.write` does, and wait also where a descriptor is set not to."""
    while True:
        try:
            return os.write(descriptor, data)
        except BlockingIOError:
            _wait(descriptor, select.POLLOUT)


def read_blocking(descriptor: int, length: int) -> bytes:
    """Read as `os.read` does, and wait also where a descriptor is set not to."""
    while True:
        try:
            return os.read(descriptor, length)
        except BlockingIOError:
            _wait(descriptor, select.POLLIN)


def _wait(descriptor: int, event: int) -> None:
    poll = select.poll()
    poll.register(descriptor, event)
    poll.poll()
