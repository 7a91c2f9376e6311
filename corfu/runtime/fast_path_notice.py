"""The notice that servers and `corfu dev` print if the compiled module is missing."""

from __future__ import annotations

from collections.abc import Callable

from corfu.fastpath import is_disabled, native
from corfu.runtime.portability import is_free_threaded, is_linux


def warn_if_fast_path_is_missing(warn: Callable[[str], None]) -> None:
    """Warn if the Python fallback is in use, unless the user has chosen it."""
    if is_disabled() or native() is not None:
        return
    if is_free_threaded():
        warn(
            "the compiled fast path does not support free-threaded Python, so appends are several "
            "times slower: run servers with the default build of Python"
        )
    elif is_linux():
        warn(
            "the compiled fast path is missing, so appends are several times slower: install a "
            "wheel built by make wheel, or install Rust (https://rustup.rs) and reinstall corfu-log"
        )
    else:
        warn(
            "the compiled fast path exists only on Linux, so appends are several times slower: "
            "use Linux or the container image for production and benchmarks"
        )
