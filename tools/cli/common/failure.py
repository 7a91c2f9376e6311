"""Exit statuses of the `corfu` command, and the errors that carry them.

Commands raise `CommandError` or a library error. Only `cli.main` turns these into a line on stderr
and an exit status.
"""

from __future__ import annotations

import enum

from corfu.errors import (
    AppendUnknownError,
    ConflictError,
    CorfuError,
    CorruptionError,
    HasReadersError,
    PortableError,
    UnavailableError,
    UsageError,
)


class Status(enum.IntEnum):
    """Exit status of the `corfu` command."""

    OK = 0
    NO = 1
    """A definite negative result: nothing at that position, not appended, cluster degraded."""
    USAGE = 2
    """Invalid usage: an option, an argument or the cluster string."""
    UNAVAILABLE = 3
    """Timed out, and the operation was not applied."""
    UNKNOWN = 4
    """Timed out, and the operation may have been applied."""
    LOCAL = 5
    """A local file, folder or port is missing, in use, damaged or full."""
    INTERRUPTED = 130
    BROKEN_PIPE = 141
    TERMINATED = 143


STATUS_HELP = """\
\b
Exit statuses:
  0    success
  1    a negative result, such as a missing record, a failed append or a degraded cluster
  2    invalid usage: an option, an argument, the cluster string or the key
  3    timed out, and the operation was not applied
  4    timed out, and the operation may have been applied
  5    a local file, folder or port is missing, in use, damaged or full
  130  interrupted by Ctrl-C
  141  the reader of the output closed the pipe
  143  terminated by SIGTERM
"""


class CommandError(PortableError):
    """Failure of a command: a one-line message for the user, and the exit status."""

    def __init__(self, text: str, status: Status) -> None:
        super().__init__(text)
        self.status = status


class SilentExit(PortableError):  # noqa: N818 - not necessarily an error
    """Ends a command with an exit status and no message, for example after a signal."""

    def __init__(self, status: Status) -> None:
        super().__init__(status)
        self.status = status


def text_of(error: CorfuError | OSError) -> str:
    """Return the message of an error, without the `[Errno N]` prefix of an OSError."""
    if isinstance(error, OSError) and error.strerror:
        return error.strerror if error.filename is None else f"{error.filename}: {error.strerror}"
    return str(error)


def status_of(error: CorfuError | OSError) -> Status:
    """Return the exit status for `error`."""
    match error:
        case HasReadersError():
            return Status.NO
        case UsageError():
            return Status.USAGE
        case AppendUnknownError() | ConflictError():
            return Status.UNKNOWN
        case UnavailableError():
            return Status.UNKNOWN if error.outcome == "unknown" else Status.UNAVAILABLE
        case CorruptionError() | OSError():
            return Status.LOCAL
        case _:
            return Status.NO
