"""The log of a server: lines on its standard error, written beside what it does.

Whoever reads the log may be slow, gone, or a disk that is full. None of that is a reason for a
server to wait, or to end: it goes on, and says later how many lines were lost.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
import traceback
from collections.abc import Callable
from datetime import UTC, datetime
from types import TracebackType
from typing import Self

from corfu.runtime.standard_streams import write_blocking, write_fully

LINES_MAX = 1000
"""Most lines that wait for a slow reader; what comes then is lost, and counted."""

CLOSE_S = 1.0
"""At its end a server waits so long for what it said last to be written."""

_OUTPUT = 1
_ERRORS = 2

Write = Callable[[int, bytes | memoryview], int]


class ServerLog:
    """Writes lines in their order, in a thread of its own; use it as a context.

    No method waits or raises, whatever the streams are. Each line has the time at which it was
    said, in UTC.
    """

    def __init__(self, wall: Callable[[], float] = time.time, write: Write | None = None) -> None:
        """Begin; `write` does what `os.write` does, and may wait."""
        self._wall = wall
        self._write = write_blocking if write is None else write
        self._lines: queue.SimpleQueue[tuple[int, bytes] | None] = queue.SimpleQueue()
        self._dropped = 0
        """Lines for which there was no room; counted by those who log."""
        self._failed = 0
        """Lines that could not be written; counted by the thread."""
        self._partial_line = False
        self._thread = threading.Thread(target=self._work, name="log", daemon=True)
        self._thread.start()

    def tell(self, text: str) -> None:
        """Log a text; each of its lines gets the time."""
        now = self.now()
        for line in text.splitlines():
            self._put(_ERRORS, f"{now} {line}")

    def log_exception(self, error: BaseException) -> None:
        """Log where an error came from, as Python would print it."""
        text = "".join(traceback.format_exception(error))
        self.tell(text)

    def announce(self, line: str) -> None:
        """Print a line, as it is, on the standard output: for who started the server."""
        self._put(_OUTPUT, line)

    def now(self) -> str:
        """Return the time as lines have it."""
        at = datetime.fromtimestamp(self._wall(), UTC)
        return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")

    def close(self, budget_s: float = CLOSE_S) -> None:
        """Wait until all is written, but no longer than `budget_s`."""
        self._lines.put(None)
        self._thread.join(budget_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def _put(self, stream: int, line: str) -> None:
        if self._lines.qsize() < LINES_MAX:
            self._lines.put((stream, line.encode(errors="backslashreplace") + b"\n"))
        else:
            self._dropped += 1

    def _work(self) -> None:
        reported = 0
        while (item := self._lines.get()) is not None:
            lost = self._dropped + self._failed
            if lost > reported and self._print(_ERRORS, self._line(_loss_message(lost - reported))):
                reported = lost
            if not self._print(*item):
                self._failed += 1

    def _line(self, text: str) -> bytes:
        return f"{self.now()} {text}\n".encode()

    def _print(self, stream: int, line: bytes) -> bool:
        """Write a line; False if not all of it was."""
        # What follows a line that was cut begins a new one.
        rest = memoryview(b"\n" + line if self._partial_line else line)
        try:
            while rest:
                written = self._write(stream, rest)
                self._partial_line = True
                rest = rest[written:]
        except OSError:
            return False
        self._partial_line = False
        return True


def run_logged(work: Callable[[ServerLog], int], failed: int) -> int:
    """Run a server with a log; return its exit status, or `failed` if it raised."""
    with ServerLog() as log:
        logging.basicConfig(handlers=[LogHandler(log)], format="%(message)s")
        try:
            return work(log)
        except Exception as error:  # noqa: BLE001 - told where all is told; the process ends
            log.log_exception(error)
            return failed


def complain(line: str, log: ServerLog | None) -> None:
    """Tell an error: in the log, or on the standard error before there is one."""
    if log is not None:
        log.tell(line)
        return
    # Where it cannot be written, the exit status tells what is wrong.
    with contextlib.suppress(OSError):
        write_fully(_ERRORS, f"{line}\n".encode())


def _loss_message(count: int) -> str:
    return f"{count} lines of this log could not be written"


class LogHandler(logging.Handler):
    """Brings what libraries log, asyncio above all, to the same place."""

    def __init__(self, lines: ServerLog) -> None:
        super().__init__(logging.WARNING)
        self._lines = lines

    def emit(self, record: logging.LogRecord) -> None:
        """See `logging.Handler`."""
        text = self.format(record)
        self._lines.tell(text)
