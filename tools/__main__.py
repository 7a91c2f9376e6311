"""Entry point: `python -m corfu.tools`, installed as `corfu`.

It imports almost nothing until Ctrl-C is handled, because the other imports take a while.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable

_INTERRUPTED = 130


def main() -> None:
    """Run the command and exit."""
    try:
        command = load()
        from corfu.runtime.standard_streams import open_standard_streams

        open_standard_streams()
        command()
    except KeyboardInterrupt:
        # Ctrl-C arrived outside the code that handles it itself.
        sys.exit(_INTERRUPTED)


def load() -> Callable[[], None]:
    """Import the command. Ctrl-C during the import exits the process silently."""
    before = signal.getsignal(signal.SIGINT)
    # Exit instead of raising: a half-imported module might treat the exception as a missing module.
    # If the parent process ignores the signal, as `nohup` does, keep it ignored.
    if before is signal.default_int_handler:
        signal.signal(signal.SIGINT, lambda _number, _frame: os._exit(_INTERRUPTED))
    from corfu.runtime.startup import imports_without_gc

    with imports_without_gc():
        from .cli.main import main as command

    signal.signal(signal.SIGINT, before)
    return command


if __name__ == "__main__":
    main()
