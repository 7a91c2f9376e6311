"""Public API of the history checker, implemented in `tools/lab/history/checker.py`."""

from corfu.tools.lab.history.checker import check
from corfu.tools.lab.history.options import CheckOptions, LostChain
from corfu.tools.lab.history.violations import Violation

__all__ = ["CheckOptions", "LostChain", "Violation", "check"]
