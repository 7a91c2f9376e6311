"""Entry point: `python -m corfu.tools`, installed as `corfu`.

It imports almost nothing until Ctrl-C is handled, because the other imports take a while.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable

_INTERRUPTED = 130

_REPEAT_AFTER_S = 0.1
"""The delay of a repeated Ctrl-C, within which the finalizer that discarded it has returned."""


def main() -> None:
    """Run the command and exit."""
    try:
        sys.unraisablehook = _repeat_discarded_interrupt
        command = load()
        from corfu.runtime.standard_streams import open_standard_streams

        open_standard_streams()
        command()
    except KeyboardInterrupt:
        # Ctrl-C arrived outside the code that handles it itself.
        sys.exit(_INTERRUPTED)


def _repeat_discarded_interrupt(discarded: sys.UnraisableHookArgs) -> None:
    """Python discards what a finalizer or a weak reference's callback raises, even for Ctrl-C."""
    if discarded.exc_type is not KeyboardInterrupt:
        sys.__unraisablehook__(discarded)
        return
    repetition = threading.Timer(_REPEAT_AFTER_S, os.kill, (os.getpid(), signal.SIGINT))
    repetition.daemon = True
    repetition.start()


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
