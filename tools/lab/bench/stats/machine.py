"""Description of the machine that a benchmark ran on, which accompanies every result."""

from __future__ import annotations

import importlib.util
import os
import platform

from corfu.fastpath import native


def machine() -> dict[str, object]:
    """Return the machine's CPU count, load and software versions.

    `load` is the one-minute load average. `compiled` reports whether the clients, and any servers
    that the benchmark starts, have the fast path.
    """
    return {
        "processors": os.cpu_count() or 0,
        "load": round(os.getloadavg()[0], 1),
        "python": platform.python_version(),
        "loop": "asyncio" if importlib.util.find_spec("uvloop") is None else "uvloop",
        "compiled": "no" if native() is None else "yes",
        "system": platform.platform(),
    }
