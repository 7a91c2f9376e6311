"""Reads and writes history files, and merges several files recorded on one clock."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TextIO

from corfu.tools.cli.common.failure import CommandError, Status

from .files import HistoryFormatError, HistoryReader, encode_history
from .operations import FinalLog, Operation
from .options import CheckOptions

PROGRESS_LINES = 20_000
"""Number of lines between progress reports."""

_LINE_START_CHARS = 1 << 16


class Recording:
    """A history read from files and sorted by invocation time, with its final log and options."""

    def __init__(self) -> None:
        self.history: list[Operation] = []
        self.final: FinalLog | None = None
        self.options: CheckOptions | None = None
        self._paths: list[Path] = []
        self._order = array("q")
        self._file = array("q")
        self._line = array("q")

    def read(self, paths: Sequence[Path], progress: Callable[[int], None]) -> None:
        """Read all files.

        Args:
            paths: One file, or one per client, recorded on one clock.
            progress: Called periodically with the number of operations read.

        Raises:
            CommandError: A file is not a valid history.
        """
        reader = HistoryReader()
        self._paths = list(paths)
        for number, path in enumerate(paths):
            try:
                with path.open() as file:
                    self._read_lines(reader, number, _lines_of(file), progress)
                self.final = reader.final() if number == len(paths) - 1 else None
            except (HistoryFormatError, UnicodeDecodeError) as error:
                raise CommandError(f"{path}: {error}", Status.LOCAL) from error
        self.options = reader.options
        found = reader.history
        self._order = array("q", sorted(range(len(found)), key=lambda at: found[at].invoked))
        self.history = [found[at] for at in self._order]

    def where(self, index: int) -> str | None:
        """Return the file and line of an operation, or None for the final log."""
        if index < 0:
            return None
        at = self._order[index]
        return f"{self._paths[self._file[at]]}:{self._line[at]}"

    def _read_lines(
        self,
        reader: HistoryReader,
        file: int,
        lines: Iterator[str],
        progress: Callable[[int], None],
    ) -> None:
        for number, line in enumerate(lines, 1):
            if line.isspace():
                continue
            try:
                is_operation = reader.read(line)
            except HistoryFormatError as error:
                raise HistoryFormatError(f"line {number}: {error}") from error
            if is_operation:
                self._file.append(file)
                self._line.append(number)
            if number % PROGRESS_LINES == 0:
                progress(len(reader.history))


def _lines_of(file: TextIO) -> Iterator[str]:
    """Yield a file's lines. A long one that is no JSON object is cut, because it may never end."""
    while line := file.readline(_LINE_START_CHARS):
        is_partial = not line.endswith("\n") and line.lstrip().startswith("{")
        yield line + file.readline() if is_partial else line


def write_recording(
    path: Path, history: Sequence[Operation], final: FinalLog | None, options: CheckOptions | None
) -> None:
    """Write a history in the format that `corfu check` reads."""
    with path.open("w") as file:
        for line in encode_history(history, final, options):
            file.write(line + "\n")
