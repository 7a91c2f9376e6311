"""Frees the page cache of a unit that is not the tail of its chain.

Only tails serve reads. The journal files of the other units would take up most of a host's page
cache. Their writes would also keep needing new memory, which is slow in a virtual machine.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from corfu.journal.format import journal_name
from corfu.ports import Disk

_ROUNDS = 4
"""The kernel keeps dirty pages, and only starts to write them. So a file gets this many rounds."""


class UpstreamCacheDropper:
    """Drops finished journal files from the page cache, without ever delaying the unit.

    It has its own thread, because a busy disk would otherwise delay the next spare file.
    """

    def __init__(self, disk: Disk, log: Callable[[str], None]) -> None:
        """Any thread must be able to call `log`."""
        self._disk = disk
        self._log = log
        self._serials = deque[int](maxlen=_ROUNDS)
        """The first unfinished file at each of the last rounds."""
        self._thread: threading.Thread | None = None

    def poll(self, serial: int, *, is_upstream: bool) -> None:
        """Start a round if `serial`, the first unfinished file, is new and no round is running."""
        if not (is_upstream and self._serials):
            self._serials.extend([serial] * _ROUNDS)
        elif serial > self._serials[-1] and not (self._thread and self._thread.is_alive()):
            finished = range(self._serials[0], serial)
            self._serials.append(serial)
            thread = threading.Thread(target=self._drop, args=(finished,), daemon=True)
            try:
                thread.start()
            except RuntimeError as error:
                self._report(error)
            else:
                self._thread = thread

    def join(self) -> None:
        """Wait for the round in progress."""
        if self._thread is not None:
            self._thread.join()

    def _drop(self, serials: range) -> None:
        try:
            for serial in serials:
                # A trim may have released the file.
                with suppress(FileNotFoundError):
                    self._disk.drop_cache(journal_name(serial))
        except OSError as error:
            self._report(error)

    def _report(self, error: Exception) -> None:
        self._log(
            f"journal files stay in the page cache: {error}; "
            "check the disk, and the limits of open files and threads"
        )
