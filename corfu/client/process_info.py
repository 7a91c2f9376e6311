"""What a client knows about its own process. The defaults are those of a simulated one."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from corfu.messages import ProcessName


class ProcessInfo(NamedTuple):
    """The CPU clocks and the name of a client's process."""

    cpu_s: Callable[[], tuple[float, float]] = lambda: (0.0, 0.0)
    """Returns the CPU time of the calling thread, and that of the whole process."""

    name: ProcessName | None = None
    """How operators find the process. None if the client does not report it to the leader."""
