"""Conversion of the leader's refusals to exceptions. No other module interprets a message's text.

A new refusal that clients must recognize gets a code: add its exception to `_CODES`, and build its
text with `with_code`. The code is a suffix of `Rejected.detail`, because released clients drop a
reply that has another field or an unknown `Rejection`.
"""

from __future__ import annotations

import re

from corfu.cluster.trim_holds import HELD_BACK
from corfu.errors import (
    AccessError,
    AppendError,
    CorfuError,
    HasReadersError,
    LimitError,
    NotAppendedError,
    NotMarkedError,
    TableDroppedError,
    UsageError,
)
from corfu.messages import (
    ARCHIVE_IS_OFF,
    IS_GUARDED,
    NOT_MARKED,
    QUEUE_GROUP_SUFFIX,
    RETENTION_IS_SET,
    RIGHTS_CHANGED,
    STREAM_HAS_CHANGED,
    STREAMS_MAX,
    TABLE_WAS_DROPPED,
    Rejected,
)
from corfu.text.commands import command_text
from corfu.types import StreamId


class RetentionSetError(UsageError):
    """A compacted stream or a table cannot be created because the log has a retention policy."""


class ArchiveOffError(UsageError):
    """A request needs the archive, which is off."""


class GuardedStreamError(UsageError):
    """A request for plain streams named a guarded stream or a table."""


class NameTakenError(UsageError):
    """A request for a table named a stream."""


class PolicyChangedError(UsageError):
    """A change of a stream's policy was based on an outdated version."""


class RightsChangedError(UsageError):
    """A change of rights was based on an outdated revision."""


class PlanOutdatedError(CorfuError):
    """An admin change was refused because its subject has changed since it was planned."""


class TrimLimitError(UsageError):
    """A trim would exceed the gateways' trim limit."""


class StreamRefusedError(CorfuError):
    """The leader grants no token for one of an entry's streams."""

    @property
    def stream(self) -> StreamId | None:
        """The id, which the text must always give in the form "(id 7)"."""
        found = re.search(r"\(id (\d+)\)", str(self))
        return StreamId(int(found[1])) if found else None


class NameReleasedError(StreamRefusedError, NotAppendedError):
    """An append used the cached id of a deleted stream whose name a table has taken."""


class MirrorCopyError(StreamRefusedError, UsageError):
    """An append was for the copy of a mirror that has not been promoted."""


_CODES: dict[str, type[CorfuError]] = {
    "retention-set": RetentionSetError,
    "name-released": NameReleasedError,
    "mirror-copy": MirrorCopyError,
    "denied": AccessError,
}
"""Exceptions by code. Never change or reuse a code. The text before it may be reworded."""

_UNCODED: dict[str, type[CorfuError]] = {
    re.escape(ARCHIVE_IS_OFF): ArchiveOffError,
    re.escape(RETENTION_IS_SET): RetentionSetError,
    re.escape(STREAM_HAS_CHANGED): PolicyChangedError,
    re.escape(RIGHTS_CHANGED): RightsChangedError,
    re.escape(TABLE_WAS_DROPPED): TableDroppedError,
    rf"the stream \S+ {IS_GUARDED}: .*": GuardedStreamError,
    r"\S+ is a plain stream\b.*": NameTakenError,
    rf".* {NOT_MARKED}: .*": NotMarkedError,
    rf"{HELD_BACK} .*": TrimLimitError,
    r"the (group|queue) \S+ reads the (stream|table): .*": HasReadersError,
}
"""Patterns of the refusals that released clients recognize by their text, which cannot change."""


def with_code(kind: type[CorfuError], text: str) -> str:
    """Return the detail of a refusal for which clients raise `kind(text)`."""
    (code,) = (code for code, each in _CODES.items() if each is kind)
    return f"{text} [{code}]"


def has_code(kind: type[CorfuError], detail: str) -> bool:
    """Return True if `with_code` has built a refusal's detail for this exception."""
    return detail.endswith(with_code(kind, ""))


def released_refusal(name: str, stream: StreamId) -> str:
    """Return the detail of the refusal of a token for a stream whose name a table has taken."""
    return with_code(
        NameReleasedError,
        f"the stream {name} (id {stream}) was deleted, and a table has taken its name: "
        "write to the table, or append to another stream",
    )


def copy_refusal(name: str, stream: StreamId, mirror: str) -> str:
    """Return the detail of the refusal of a token for a stream that only a mirror may write."""
    return with_code(
        MirrorCopyError,
        f"{name} (id {stream}) is a copy that only the mirror {mirror} writes: write to the "
        f"original, or fail over with {command_text('corfu mirror promote', mirror)}",
    )


def reader_refusal(group: str, kind: str) -> str:
    """Return why a stream or table that a group reads cannot be deleted."""
    name = group.removesuffix(QUEUE_GROUP_SUFFIX)
    noun, members = ("group", "members") if name == group else ("queue", "workers")
    drop = command_text(f"corfu {noun} drop", name)
    return (
        f"the {noun} {name} reads the {kind}: restart its {members} without this {kind}, or remove "
        f"the {noun} if it is no longer needed (drop_{noun}, or {drop})"
    )


def table_append_error(name: str) -> GuardedStreamError:
    """Return the error for an append to the name of a table."""
    return GuardedStreamError(
        f"{name!r} is a table: write to it with log.table(name) or corfu table put"
    )


def error_of(rejected: Rejected) -> CorfuError:
    """Return the exception for a refusal. An unknown text or code gives a plain UsageError."""
    detail = rejected.detail
    for code, kind in _CODES.items():
        if detail.endswith(suffix := f" [{code}]"):
            return kind(detail.removesuffix(suffix))
    for pattern, kind in _UNCODED.items():
        if re.fullmatch(pattern, detail):
            return kind(detail)
    limit = LimitError("streams", STREAMS_MAX)
    return limit if detail == str(limit) else UsageError(detail)


# Texts of other processes, which may run another release.


def reports_full_disk(error: AppendError) -> bool:
    """Return True if an append failed last on a full disk, as a unit or the leader reported it.

    The leader's refusal of tokens has no code, and the error's message ends with its text.
    """
    return str(error).endswith("is full")


def reports_loss(problem: str) -> bool:
    """Return True if one of the `problems` in the JSON of `corfu status` is about lost offsets."""
    return problem.startswith("lost")


def without_remedy(error: AccessError) -> str:
    """Return why a key was refused, for a caller that has a better remedy."""
    return str(error).rpartition(": ")[0] or str(error)
