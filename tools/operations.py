"""What programs tell the history checker (`corfu.tools.check`): operations and their answers."""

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
from corfu.tools.lab.history.operations import RecordKey as Place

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
