"""The replicated record of admin changes (rule `changes-name-revision`). No I/O.

Like the client sessions of Raft (section 6.3 of Ongaro's thesis), it keeps each request's reply for
its duplicates. It also keeps the revision at which each *subject*, such as a unit or the retention,
was last changed. A change conflicts only with later changes of its own subjects.
"""

from __future__ import annotations

from msgspec import Struct

from corfu.formats import schema
from corfu.messages import ChangeBasis, ChangeOutdated, PackedMessage
from corfu.types import RequestId

from .directory import Directory, DirectoryCommand, Kind

OUTCOMES_MAX = 512
"""The changes whose outcome is kept. A request that was first sent before the oldest is refused."""

SUBJECTS_MAX = 4096
"""The subjects whose revision is kept. The others count as changed when the last was dropped."""

_REVISION = b"admin"
_DROPPED_AT = {Kind.CHANGE_OUTCOME: b"admin outcomes", Kind.CHANGE_SUBJECT: b"admin subjects"}
"""The rows of `Kind.OWN` with the revision of the newest row that was dropped from each kind."""


class ChangeRecord(Struct, frozen=True):
    """The last change with a request id, or of a subject. `reply` is None until it has ended."""

    revision: int
    basis: ChangeBasis
    reply: PackedMessage | None = None


def admin_revision(directory: Directory) -> int:
    """Return the number of times that an admin change has begun or ended."""
    return directory.number(Kind.OWN, _REVISION)


def outcome_of(directory: Directory, request: RequestId) -> ChangeRecord | None:
    """Return the record of a request; None if it has not begun, or was dropped."""
    return _record(directory, Kind.CHANGE_OUTCOME, schema.pack(request))


def last_dropped_outcome(directory: Directory) -> int:
    """Return the revision of the newest outcome that was dropped; 0 if none was."""
    return directory.number(Kind.OWN, _DROPPED_AT[Kind.CHANGE_OUTCOME])


def _record(directory: Directory, kind: Kind, name: bytes) -> ChangeRecord | None:
    row = directory.get(kind, name)
    return None if row is None else schema.unpack(ChangeRecord, row)


def _store(directory: Directory, kind: Kind, name: bytes, record: ChangeRecord, most: int) -> None:
    directory.remove(kind, name)
    directory.put(kind, name, schema.pack(record))
    if len(rows := directory.entries(kind)) > most:
        oldest, row = next(iter(rows.items()))
        directory.put_number(Kind.OWN, _DROPPED_AT[kind], schema.unpack(ChangeRecord, row).revision)
        directory.remove(kind, oldest)


class RecordChange(DirectoryCommand, frozen=True):
    """Command that begins an admin change, or ends it. It needs `ClusterFeature.RELEASE_0_7`.

    The change's own commands lie between the two. Both raise the revision, so that a plan which was
    made in between is outdated too.
    """

    request: RequestId
    basis: ChangeBasis
    subjects: tuple[str, ...]
    has_ended: bool = False
    reply: PackedMessage | None = None

    def conflict(self, directory: Directory) -> ChangeOutdated | None:
        """Return why the change must not begin; None if it may."""
        if self.basis.sent_at > admin_revision(directory):
            return ChangeOutdated(self.request, "the cluster", may_be_applied=True)
        for subject in self.subjects:
            if self._has_changed(directory, subject):
                return ChangeOutdated(self.request, subject, may_be_applied=False)
        return None

    def _has_changed(self, directory: Directory, subject: str) -> bool:
        basis, last = self.basis, _record(directory, Kind.CHANGE_SUBJECT, subject.encode())
        if last is None:
            return basis.planned_at < directory.number(Kind.OWN, _DROPPED_AT[Kind.CHANGE_SUBJECT])
        if last.basis.plan == basis.plan:
            return basis.sent_at < last.basis.sent_at
        return basis.planned_at < last.revision

    def apply(self, directory: Directory) -> str | None:
        """Record the change, unless it begins with a `conflict`."""
        if not self.has_ended and (conflict := self.conflict(directory)):
            return f"{conflict.subject} has changed"
        revision = admin_revision(directory) + 1
        directory.put_number(Kind.OWN, _REVISION, revision)
        outcome = ChangeRecord(revision, self.basis, self.reply)
        _store(directory, Kind.CHANGE_OUTCOME, schema.pack(self.request), outcome, OUTCOMES_MAX)
        for subject in self.subjects:
            last = ChangeRecord(revision, self.basis)
            _store(directory, Kind.CHANGE_SUBJECT, subject.encode(), last, SUBJECTS_MAX)
        return None
