"""Shortens the interpreter's switch interval while a background thread serves other processes.

A thread releases the GIL in each system call. If another thread is computing, it gets the GIL back
only after the switch interval, by default 5 ms, and one request takes dozens of system calls.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_SHORT_S = 0.0002


class SwitchInterval:
    """Counts the users of the short interval. They must all run in one thread."""

    def __init__(self) -> None:
        self._users = 0
        self._usual_s = self._short_s = 0.0
        # The users' thread does not survive a fork.
        os.register_at_fork(after_in_child=self._restore)

    @contextmanager
    def shortened(self) -> Iterator[None]:
        """Use the short interval within a block. Blocks may overlap."""
        if not self._users:
            self._usual_s = sys.getswitchinterval()
            _set(min(self._usual_s, _SHORT_S))
            self._short_s = sys.getswitchinterval()
        self._users += 1
        try:
            yield
        finally:
            if self._users > 1:
                self._users -= 1
            else:
                self._restore()

    def _restore(self) -> None:
        # The program may have chosen another interval meanwhile.
        if self._users and sys.getswitchinterval() == self._short_s:
            _set(self._usual_s)
        self._users = 0


def _set(seconds: float) -> None:
    # The interpreter rounds down to microseconds, so a restored value would otherwise shrink.
    sys.setswitchinterval(seconds + 1e-7)


SWITCH_INTERVAL = SwitchInterval()
