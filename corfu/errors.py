"""The errors that users can encounter, grouped by what the caller can do next.

Each error has fields, from which its message is built. `outcome` indicates whether the operation
may have taken effect: `not_applied` means it certainly has not, and `unknown` means it may have, or
still may. All errors can be copied and pickled, so they pass from a pool's worker process to its
parent.
"""

from __future__ import annotations

from typing import Literal

from corfu.text.commands import command_text
from corfu.types import Offset

Outcome = Literal["not_applied", "unknown"]


class PortableError(Exception):
    """An exception that keeps its message and fields when it is copied or pickled.

    By default Python copies an exception by calling its class with the message, which is wrong if
    `__init__` takes other arguments. All such exceptions derive from this class.
    """

    def __reduce__(self) -> tuple[object, ...]:
        return _bare, (type(self), *self.args), self.__dict__


def _bare(kind: type[PortableError], *args: object) -> PortableError:
    """Create an exception without calling `__init__`. The caller restores its fields."""
    return kind.__new__(kind, *args)


class CorfuError(PortableError):
    """Base class of all errors of this package."""

    outcome: Outcome = "not_applied"
    """`not_applied` if the operation certainly had no effect, or `unknown` if it may have."""


class UsageError(CorfuError):
    """A mistake by the caller, such as an invalid argument or use of a closed log.

    Also raised for a record that is too large, and for use after a fork. Nothing was done.
    """


class HasReadersError(UsageError):
    """A stream or a table cannot be deleted, because a group or a queue reads it."""


class AccessError(UsageError):
    """The access key is missing, unknown or revoked, or its role does not allow the call."""


class NotMarkedError(AccessError):
    """The call needs an admin's key, or a writer's key that has the gateway mark."""


class MissingCodecError(UsageError):
    """An intact entry cannot be decompressed, because a library or dictionary is missing.

    Attributes:
        offset: The entry's offset.
        library: The package to install, or "" if a dictionary is missing instead.
        dictionary_id: The id of the zstd dictionary to open the log with.
    """

    def __init__(self, offset: Offset, library: str, dictionary_id: int) -> None:
        super().__init__(
            f"offset {offset} holds a compressed entry: reading it requires "
            + (
                f"the package {library}: pip install 'corfu-log[compression]'"
                if library
                else f"the zstd dictionary {dictionary_id:016x}, which was not given"
            )
        )
        self.offset = offset
        self.library = library
        self.dictionary_id = dictionary_id


class UnknownStreamError(UsageError):
    """The stream `name` does not exist. `nearest` is the most similar name, or None."""

    def __init__(self, name: str, nearest: str | None) -> None:
        hint = f"append to it first, or run: {command_text('corfu stream create', name)}"
        if nearest is not None:
            hint = f"did you mean {nearest!r}?"
        super().__init__(f"there is no stream {name!r}: {hint}")
        self.name = name
        self.nearest = nearest


class TooLargeError(UsageError):
    """The records of one atomic append exceed its limits. Nothing was appended."""


class NotAwaitedError(UsageError):
    """A callback is `async` where it cannot be awaited. The record is not retried."""


class WriteInTransactionError(UsageError):
    """A transaction's function has written outside its `tx`. The record is not retried."""


class LimitError(UsageError):
    """The log has reached a limit: it can have at most `most` of `what`.

    `what` is "streams", "groups" or "runs" (the slot ranges of all consumer groups).
    """

    def __init__(self, what: str, most: int) -> None:
        hints = {
            "streams": "use fewer streams, and tell records apart by their keys",
            "groups": "remove one that is not needed (corfu group drop)",
            "runs": "stop some members, or remove a group (corfu group drop)",
        }
        hint = f": {hints[what]}" if what in hints else ""
        super().__init__(f"a log can have at most {most:,} {what}{hint}")
        self.what = what
        self.most = most


class LogStateError(CorfuError):
    """The state of `offset` is known, and it has no record to return. Retrying does not help."""

    def __init__(self, offset: Offset, text: str) -> None:
        super().__init__(text)
        self.offset = offset


class UnwrittenError(LogStateError):
    """The offset is at or above the tail, or its entry has no record with this index."""

    def __init__(self, offset: Offset, detail: str = "it is at or above the tail") -> None:
        super().__init__(offset, f"nothing is written at {offset}: {detail}")


class JunkError(LogStateError):
    """The offset was filled with junk: it holds no records, and never will."""

    def __init__(self, offset: Offset) -> None:
        super().__init__(offset, f"offset {offset} was filled: it holds no records")


class TrimmedError(LogStateError):
    """The offset is below the trim mark, so its entry has been deleted.

    If only one stream's records were deleted, `stream` is its name and `trim_mark` its start. The
    name is "" for records without a stream.
    """

    def __init__(self, offset: Offset, trim_mark: Offset, stream: str | None = None) -> None:
        what = (
            "the log"
            if stream is None
            else f"stream {stream}"
            if stream
            else "the records without a stream"
        )
        verb = "begin" if stream == "" else "begins"
        super().__init__(offset, f"offset {offset} was trimmed: {what} {verb} at {trim_mark}")
        self.trim_mark = trim_mark
        self.stream = stream


class DeletedRecordError(TrimmedError):
    """An erasure, retention or compaction has deleted the record, and kept earlier ones."""

    def __init__(self, offset: Offset, what: str) -> None:
        super().__init__(offset, Offset(offset + 1))
        self.args = (f"{what} was erased, or deleted by the retention or compaction of its stream",)


class LostError(LogStateError):
    """Neither the offset's chain nor the archive has an intact copy. A scan can skip it."""

    def __init__(self, offset: Offset) -> None:
        super().__init__(offset, f"offset {offset} is lost: no server has an intact copy of it")


class AppendError(CorfuError):
    """An append failed, or its outcome is unknown. The outcome applies to all its records."""


class NotAppendedError(AppendError):
    """The record is not in the log and never will be. It is safe to append it again."""


class ChangedError(NotAppendedError):
    """Nothing was appended, because something that the append depends on has changed."""


class TableDroppedError(ChangedError):
    """A table was dropped while it was in use. This ends a `watch`; other calls start again."""


class AppendUnknownError(AppendError):
    """The record may be in the log, or may still arrive there.

    Raised if the call timed out, or the client closed or failed, before the outcome was known, or
    if the offset that may hold the record was trimmed, evicted or lost in the meantime.
    """

    outcome: Outcome = "unknown"


class UnavailableError(CorfuError):
    """Too few servers responded in time. `outcome` indicates if the call may have applied."""

    def __init__(self, text: str, outcome: Outcome = "not_applied") -> None:
        super().__init__(text)
        self.outcome = outcome


class TrimHeldError(UnavailableError):
    """A trim stopped at `trim_mark`, because a hold or a gateway needs later entries."""

    def __init__(self, text: str, trim_mark: Offset) -> None:
        super().__init__(text, "unknown")
        self.trim_mark = trim_mark


class ArchiveFileError(UnavailableError):
    """No archiver has an intact copy of the archive file that `file` names."""

    def __init__(self, file: str, text: str) -> None:
        super().__init__(text)
        self.file = file


class OldReplicaError(UnavailableError):
    """The servers listed in `replicas` are more than one release behind this client."""

    def __init__(self, replicas: tuple[str, ...], lacking: str = "this client") -> None:
        runs = "runs" if len(replicas) == 1 else "run"
        super().__init__(
            f"{' and '.join(replicas)} {runs} a release before 0.6, which does not support "
            f"{lacking}: upgrade the servers to 0.6 first, or stop all of them and start 0.7"
        )
        self.replicas = replicas


class StuckWorkerError(CorfuError):
    """Calls that have timed out and cannot be interrupted hold all slots of a queue's worker.

    They may still be running, so the program should exit.
    """

    outcome: Outcome = "unknown"


class MissedTombstoneError(CorfuError):
    """Compaction has removed a tombstone that a reader of a table had not reached yet."""


class ConflictError(CorfuError):
    """A protocol violation was detected. Retrying does not help: an operator must act."""

    outcome: Outcome = "unknown"


class CorruptionError(CorfuError):
    """A local file fails its checksum or belongs elsewhere. Never retried automatically."""

    def __init__(self, path: str, text: str) -> None:
        super().__init__(f"{path}: {text}")
        self.path = path


class WireError(Exception):
    """Internal: malformed bytes. They are counted and dropped, and users never see this error."""
