"""How far the archivers' reports and verifications allow the units to evict. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial

from corfu.formats.archive_results import VerifiedRange
from corfu.messages import ArchiveMembership, ArchiverInfo
from corfu.types import OFFSET_MAX, Incarnation, Offset

_NOTHING = Offset(0)


def replicated_until(
    membership: ArchiveMembership,
    archivers: Sequence[ArchiverInfo],
    manifest_number: int,
    required_copies: int,
) -> Offset:
    """Return the offset up to which the folders have all their copies of the units' entries.

    Rules `evict-when-replicated` and `one-number-of-copies`.
    """
    placement = membership.placement
    if len(archivers if placement is None else placement.active) < required_copies:
        return _NOTHING
    if placement is not None:
        return min(_of_members(membership), default=OFFSET_MAX)
    if required_copies <= 1:
        # `intact_until` demands the first copy.
        return OFFSET_MAX
    current = _current(archivers)
    marks = [
        _complete_until(membership, manifest_number, each) if each in current else _NOTHING
        for each in archivers
    ]
    return min(sorted(marks)[-required_copies:], default=_NOTHING)


def intact_until(
    membership: ArchiveMembership,
    archivers: Sequence[ArchiverInfo],
    manifest_number: int,
    *,
    is_shared: bool,
) -> Offset:
    """Return the offset up to which a running archiver reports each file."""
    current = _current(archivers)
    if (placement := membership.placement) is not None:
        marks = sorted(_of_members(membership, {each.id for each in current}))
        # A file lacks a copy only if all its owners are incomplete.
        return marks[placement.owner_count - 1] if marks else _NOTHING
    complete_until = partial(_complete_until, membership, manifest_number)
    if not is_shared:
        return max(map(complete_until, current), default=_NOTHING)
    # The worker lists a shared store, and a file that any archiver misses there is missing for all.
    checking = (each for each in archivers if each is archivers[0] or each.missing_files)
    return min(map(complete_until, checking), default=_NOTHING)


def verified_until(results: Sequence[VerifiedRange], copies: int) -> Offset:
    """Return the offset up to which each file of one manifest has this many verified copies."""
    assert copies > 0
    marks = [_NOTHING]
    for result in results:
        comparable = [e for e in results if e.manifest == result.manifest and e.end >= result.end]
        if (spare := len(comparable) - copies) >= 0:
            lacking = Counter(item for each in comparable for item in each.unverified.items())
            starts = [start for (_, start), count in lacking.items() if count > spare]
            marks.append(min([result.end, *starts]))
    return max(marks)


def _current(archivers: Sequence[ArchiverInfo]) -> list[ArchiverInfo]:
    """Omit the addresses at which the last report of a replaced folder is still listed."""
    addresses = Counter(each.address for each in archivers)
    return [each for each in archivers if addresses[each.address] == 1]


def _complete_until(
    membership: ArchiveMembership, manifest_number: int, archiver: ArchiverInfo
) -> Offset:
    """Return the offset up to which an archiver has every file, if there is no placement."""
    if not archiver.missing_files and archiver.manifest == manifest_number:
        return OFFSET_MAX
    report = membership.report_of(archiver.id)
    return _NOTHING if report is None else report.complete_until


def _of_members(
    membership: ArchiveMembership, trusted: set[Incarnation] | None = None
) -> list[Offset]:
    """Return the offset up to which each active member has its files under this placement."""
    placement, marks = membership.placement, []
    assert placement is not None
    for member in placement.active:
        is_trusted = trusted is None or member.id in trusted
        report = membership.report_of(member.id) if is_trusted else None
        is_current = report is not None and report.revision == placement.revision
        marks.append(report.complete_until if report and is_current else _NOTHING)
    return marks
