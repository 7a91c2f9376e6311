"""Public API of the history checker, implemented in `tools/lab/history/checker.py`."""

from corfu.tools.lab.history.checker import CheckOptions, LostChain, Violation, check

__all__ = ["CheckOptions", "LostChain", "Violation", "check"]
