"""The finished journal files that are not released, and the runs of their consecutive serials."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from operator import attrgetter

from corfu.journal.files import LiveFile
from corfu.journal.state import RUN_ENDS, runs_of


class LiveFiles:
    """The live files of a journal. The cost of a change does not depend on their number."""

    def __init__(self, files: Mapping[int, LiveFile]) -> None:
        self.files = dict(files)
        self.runs = runs_of(files)

    def add(self, serial: int, file: LiveFile) -> None:
        """Add a file whose serial is above all others."""
        runs = self.runs
        assert not runs or runs[-1].stop <= serial
        self.files[serial] = file
        start = runs.pop().start if runs and runs[-1].stop == serial else serial
        runs.append(range(start, serial + 1))

    def remove(self, serial: int) -> LiveFile:
        """Remove a file, and return it."""
        at = bisect_right(self.runs, serial, key=attrgetter("start")) - 1
        run = self.runs[at]
        assert serial in run
        parts = range(run.start, serial), range(serial + 1, run.stop)
        self.runs[at : at + 1] = filter(None, parts)
        return self.files.pop(serial)

    def ends(self, *, compact: bool) -> dict[int, int | None]:
        """Return the ends that a state record lists, by serial."""
        return {
            serial: self.files[serial].end
            for run in self.runs
            for serial in (run[-RUN_ENDS:] if compact else run)
        }
