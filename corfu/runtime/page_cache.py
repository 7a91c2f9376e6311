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
from corfu.runtime.memory import dirty_bytes

_KEPT_BYTES_MAX = 256 << 20
"""The newest files stay cached up to this size, as far as the kernel may not have written them yet.

Dropping a file would make the kernel write it at once, which slows a burst of appends by a third.
"""

_ROUNDS = 4
"""The kernel keeps dirty pages, and only starts to write them. So a file gets this many rounds."""


class UpstreamCacheDropper:
    """Drops finished journal files from the page cache, without ever delaying the unit.

    It has its own thread, because a busy disk would otherwise delay the next spare file.
    """

    def __init__(self, disk: Disk, file_bytes: int, log: Callable[[str], None]) -> None:
        """`file_bytes` is the size of a journal file. Any thread must be able to call `log`."""
        self._disk = disk
        self._file_bytes = file_bytes
        self._log = log
        self._serials = deque[int](maxlen=_ROUNDS)
        """The first file that each of the last rounds has kept."""
        self._checked_serial = 0
        self._thread: threading.Thread | None = None

    def poll(self, serial: int, *, is_upstream: bool) -> None:
        """Start a round if `serial`, the first unfinished file, is new and no round is running."""
        if not (is_upstream and self._serials):
            self._serials.extend([serial] * _ROUNDS)
            self._checked_serial = serial
        elif serial > self._checked_serial and not (self._thread and self._thread.is_alive()):
            self._checked_serial = serial
            first_kept = serial - min(dirty_bytes(), _KEPT_BYTES_MAX) // self._file_bytes
            if first_kept > self._serials[-1]:
                self._start_round(range(self._serials[0], first_kept))

    def join(self) -> None:
        """Wait for the round in progress."""
        if self._thread is not None:
            self._thread.join()

    def _start_round(self, serials: range) -> None:
        self._serials.append(serials.stop)
        thread = threading.Thread(target=self._drop, args=(serials,), daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            self._report(error)
        else:
            self._thread = thread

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
