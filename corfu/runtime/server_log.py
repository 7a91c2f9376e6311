"""A server's log: lines written to standard error by a background thread.

The log's reader may be slow or gone, or its disk may be full. The server neither blocks nor exits
in those cases. It drops lines and later reports how many were lost.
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
from corfu.text.escaping import escape_text

LINES_MAX = 1000
"""Most lines queued for a slow reader. Further lines are dropped and counted."""

CLOSE_S = 1.0
"""Time that a server waits at exit for its last lines to be written."""

_OUTPUT = 1
_ERRORS = 2

Write = Callable[[int, bytes | memoryview], int]


class ServerLog:
    """Writes log lines in order from its own thread. Use it as a context manager.

    No method blocks or raises, whatever the state of the streams. Each line is prefixed with the
    UTC time at which it was logged.
    """

    def __init__(self, wall: Callable[[], float] = time.time, write: Write | None = None) -> None:
        """Start the thread. `write` behaves like `os.write` and may block."""
        self._wall = wall
        self._write = write_blocking if write is None else write
        self._lines: queue.SimpleQueue[tuple[int, bytes] | None] = queue.SimpleQueue()
        self._dropped = 0
        """Lines dropped because the queue was full; updated by the callers."""
        self._failed = 0
        """Lines that could not be written; updated by the thread."""
        self._partial_line = False
        self._thread = threading.Thread(target=self._work, name="log", daemon=True)
        self._thread.start()

    def write_line(self, text: str) -> None:
        """Log a text, with a timestamp on each of its lines."""
        now = self.now()
        for line in text.splitlines():
            self._put(_ERRORS, f"{now} {line}")

    def log_exception(self, error: BaseException) -> None:
        """Log an exception with its traceback."""
        text = "".join(traceback.format_exception(error))
        self.write_line(text)

    def announce(self, line: str) -> None:
        """Print a line without a timestamp on standard output, for the server's launcher."""
        self._put(_OUTPUT, line)

    def now(self) -> str:
        """Return the current time in the format of log lines."""
        at = datetime.fromtimestamp(self._wall(), UTC)
        return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")

    def close(self, budget_s: float = CLOSE_S) -> None:
        """Wait up to `budget_s` for all lines to be written."""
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
            self._lines.put((stream, escape_text(line).encode() + b"\n"))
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
        """Write a line. Return False if it was not written completely."""
        # After a partial line, start a new one.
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
    """Run a server with a log. Return its exit status, or `failed` if it raises."""
    with ServerLog() as log:
        logging.basicConfig(handlers=[LogHandler(log)], format="%(message)s")
        try:
            return work(log)
        except Exception as error:  # noqa: BLE001 - told where all is told; the process ends
            log.log_exception(error)
            return failed


def report_error(line: str, log: ServerLog | None) -> None:
    """Report an error in the log, or on standard error if there is no log yet."""
    if log is not None:
        log.write_line(line)
        return
    # If this write fails, the exit status still shows the failure.
    with contextlib.suppress(OSError):
        write_fully(_ERRORS, f"{escape_text(line)}\n".encode())


def _loss_message(count: int) -> str:
    return f"{count} lines of this log could not be written"


class LogHandler(logging.Handler):
    """Forwards warnings from `logging`, mainly asyncio's, to the server's log."""

    def __init__(self, lines: ServerLog) -> None:
        super().__init__(logging.WARNING)
        self._lines = lines

    def emit(self, record: logging.LogRecord) -> None:
        """See `logging.Handler`."""
        text = self.format(record)
        self._lines.write_line(text)
