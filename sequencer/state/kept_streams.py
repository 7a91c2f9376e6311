"""The streams that the log's retention skips, because transactions read their whole history.

No I/O. Such a stream has the policy of `retain(forever=True)`. It is the only policy of an admin
that is stored without an active archive, as it deletes nothing (rule `history-outlasts-retention`).
"""

from __future__ import annotations

from corfu.messages import PolicyOwner, is_removable
from corfu.types import Offset

from .directory import Directory, Kind
from .gateways import shape_of
from .guarded_rows import find_guarded
from .history_bounds import bounds_of
from .policies import ChangeStream, keeping_change, state_of, states_after


def keep_command(directory: Directory, name: str, log_start: Offset) -> ChangeStream | None:
    """Return the command that keeps a program's stream, or None if it must stay as it is.

    That is so if somebody has set its policy, if it is a Kafka topic, whose configs the policy
    would override, or if its history is already incomplete. A deleted stream exists again
    afterwards, as after any transaction's scan: its next record must already be exempt.
    """
    guarded = find_guarded(directory, name)
    if guarded is not None and is_removable(guarded):
        stream, created = guarded.id, guarded.start
    elif (plain := directory.stream_id(name)) and shape_of(directory, name) is None:
        stream, created = plain, Offset(0)
    else:
        return None
    state, bounds = state_of(directory, stream), bounds_of(directory, stream)
    if state.owner is not PolicyOwner.NOBODY or bounds.has_gap(Offset(0)):
        return None
    if max(log_start, state.start) > max(created, bounds.first_needed(Offset(0))):
        return None
    return ChangeStream(keeping_change(stream, state.version))


def is_inheriting_topic(directory: Directory, name: str) -> bool:
    """Return True if a stream is a Kafka topic to which the log's retention applies."""
    stream = directory.stream_id(name)
    if stream is None or shape_of(directory, name) is None:
        return False
    return state_of(directory, stream).policy.inherits


def kept_streams_problem(directory: Directory, remedy: str = "") -> str | None:
    """Return why a retention of the log needs an archive that is idle or off; else None."""
    if directory.has_archive:
        return None
    states = states_after(directory, 0, len(directory.entries(Kind.POLICY)))
    names = directory.stream_names(each.stream for each in states if each.is_kept_forever)
    if not names:
        return None
    return (
        f"a retention would delete the histories that transactions read ({min(names.values())}): "
        + (remedy or "turn the archive on first, which keeps them (corfu archive on)")
    )
