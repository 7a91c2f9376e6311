"""Which errors of the log are temporary. docs/clients/sharing-streams.md has what clients get."""

from __future__ import annotations

from corfu.api.retries import LASTING_ERRORS
from corfu.errors import AppendError, MissedTombstoneError, UnavailableError


def is_temporary(error: Exception) -> bool:
    """Return True if a request has failed because of an outage, a full disk or a conflict."""
    if isinstance(error, LASTING_ERRORS):
        return False
    return isinstance(error, UnavailableError | AppendError | MissedTombstoneError)
