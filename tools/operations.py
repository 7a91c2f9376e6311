"""Public types of the operations and results that programs pass to `corfu.tools.check`."""

from corfu.tools.lab.history.operations import (
    Append,
    Cursors,
    Fill,
    FinalLog,
    Handling,
    Join,
    Mark,
    Operation,
    Outcome,
    Read,
    Reset,
    Scan,
    Seen,
    Stamps,
    Tail,
    Trim,
)
from corfu.tools.lab.history.operations import Place as Place

__all__ = [
    "Append",
    "Cursors",
    "Fill",
    "FinalLog",
    "Handling",
    "Join",
    "Mark",
    "Operation",
    "Outcome",
    "Place",
    "Read",
    "Reset",
    "Scan",
    "Seen",
    "Stamps",
    "Tail",
    "Trim",
]
