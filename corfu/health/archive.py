"""Checks of the archive, and of the offsets that neither it nor the units have. No I/O."""

from __future__ import annotations

from collections.abc import Iterator

from corfu.cluster.address_map import ADDRESS_MAP_VARIABLE
from corfu.cluster.stopped_archivers import may_lack_every_copy, only_copy_text, stopped_members
from corfu.messages import PURGE_S_MAX, REQUIRED_COPIES_COUNTER, ArchiverInfo
from corfu.text.display import counted, duration_text
from corfu.text.escaping import escape_name

from .archive_report import ArchiveReport
from .problems import CLUSTER, Problem, ProblemCode
from .status import ClusterStatus

LAG_S_MAX = 20 * 60
"""A longer lag is a problem. An open Kafka transaction can hold back the archive for 15 minutes."""


PAUSED = "retention and compaction are paused: resume them with corfu archive on"

PATH_REMEDY = f"allow UDP to that port, or set {ADDRESS_MAP_VARIABLE} if it is published elsewhere"

_ARCHIVE = "archive"

_EVICTION_WAITS = (
    "Eviction waits until they are back, cut again, or given up with corfu archive abandon"
)


def few_copies(copies: int, required: int, command: str = "rebalance") -> tuple[str, str]:
    """Return the description of an archive with too few archivers, and the remedies."""
    return (
        f"archived records have only {copies} of the {required} copies that the chains keep",
        f"start {counted(required - copies, 'more archiver')} with corfu archive start, or accept "
        f"that with corfu archive {command} --copies {copies}",
    )


def archive_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report missing archivers and copies, a high lag, and unfinished erasures."""
    if (archive := status.archive) is None:
        return
    state, archivers, wanted = archive.status, archive.archivers, archive.copies_wanted
    if archivers == ():
        text = "no archiver is running, so archived records cannot be read and the units fill up"
        yield Problem(
            ProblemCode.ARCHIVER_DOWN, _ARCHIVE, text, "start one with corfu archive start"
        )
    elif archivers and (count := len(archivers)) < wanted:
        text = f"only {count} of {wanted} archivers {'is' if count == 1 else 'are'} running"
        if not state.config.store and count < state.copies_min:
            text += ", so nothing is archived"
        yield Problem(ProblemCode.ARCHIVER_DOWN, _ARCHIVE, text, "start the others")
    yield from member_problems(archive) if archivers else ()
    for each in archivers or ():
        yield from _archiver_problems(archive, each)
    if state.lag_s > LAG_S_MAX:
        text = (
            f"the archive is {duration_text(state.lag_s)} behind, and the units keep all offsets "
            f"from {state.archived:,} on"
        )
        remedy = "if that offset does not rise, read the worker's log"
        yield Problem(ProblemCode.ARCHIVE_LAGGING, _ARCHIVE, text, remedy)
    yield from erasure_problems(archive)


def member_problems(archive: ArchiveReport) -> Iterator[Problem]:
    """Report that there are too few archivers, and each member that is down."""
    count, required, down = (
        archive.folder_copies,
        archive.required_copies,
        ProblemCode.ARCHIVER_DOWN,
    )
    if count is not None and count < required:
        text, remedy = few_copies(count, required)
        text = f"the units evict only what they must, because {text}"
        yield Problem(ProblemCode.ARCHIVE_COPIES_MISSING, _ARCHIVE, text, remedy)
    placement, live = archive.members.placement, archive.archivers
    if live is None or not may_lack_every_copy(placement, live, archive.status.number):
        for each in archive.down:
            name, remedy = (
                f"archiver {each.address}",
                f"start it, or run corfu archive retire {each.address}",
            )
            text = (
                f"{name} is down, so its files lack a copy, and the units evict only what they must"
            )
            yield Problem(down, name, text, remedy)
        return
    for each in stopped_members(placement, live):
        remedy = f"if its disk is permanently lost, run corfu archive retire {each.address}"
        text = only_copy_text(each.address)
        yield Problem(down, f"archiver {each.address}", text, "" if each.is_retiring else remedy)
    yield from (Problem(down, f"archiver {at}", only_copy_text(at)) for at in archive.departed)


def _archiver_problems(archive: ArchiveReport, archiver: ArchiverInfo) -> Iterator[Problem]:
    name, lacks = f"archiver {archiver.address}", ProblemCode.ARCHIVE_COPIES_MISSING
    if (broken := archive.probes.get(archiver.address, 0)) is None:
        text = f"{name} does not answer this machine"
        yield Problem(ProblemCode.SERVER_UNREACHABLE, name, text, f"if it runs, {PATH_REMEDY}")
    elif broken and not _is_explained(archive, broken):
        text = f"{name} cannot reach {broken} of the other archivers, which its log names"
        yield Problem(ProblemCode.LINK_BROKEN, name, text, "allow UDP between the archivers")
    if archiver.problem:
        yield _reported(ProblemCode.ARCHIVER_FAILING, archiver)
    files = counted(archiver.missing_files, "file")
    if archiver.missing_files and archive.status.config.store:
        text = f"{name} finds {files} missing or damaged in the store: its log names them"
        yield Problem(lacks, name, text, _EVICTION_WAITS)
    elif archiver.missing_files:
        has_source = archive.copies if archive.members.placement is None else not archiver.problem
        remedy = f"start an archiver that has them. {_EVICTION_WAITS}"
        if has_source and len(archive.archivers or ()) > 1:
            remedy = "wait while it copies them"
        yield Problem(lacks, name, f"{name} lacks {files} of the archive", remedy)
    elif not (archiver.problem or archive.has_every_file(archiver)):
        remedy = "if this lasts, check that it reaches the other archivers"
        yield Problem(lacks, name, f"{name} has not loaded the current manifest", remedy)


def _is_explained(archive: ArchiveReport, broken: int) -> bool:
    """Return True if this many broken links can all lead to archivers that reach no peer."""
    peers = len(archive.probes) - 1
    isolated = sum(each is None or each >= peers for each in archive.probes.values())
    return broken < peers and broken <= isolated


def _reported(code: ProblemCode, archiver: ArchiverInfo) -> Problem:
    name = f"archiver {archiver.address}"
    return Problem(code, name, f"{name} reports: {escape_name(archiver.problem)}")


def erasure_problems(archive: ArchiveReport) -> Iterator[Problem]:
    """Report an erasure that is blocked, is not purged in time, or must be repeated."""
    code, purge = ProblemCode.ERASURE_UNFINISHED, archive.purge
    if purge is not None and purge.blocked_at is not None:
        text = f"the archivers cannot decode the entry at offset {purge.blocked_at}"
        yield Problem(
            code, _ARCHIVE, f"an erasure is unfinished, because {text}", "their log has the reason"
        )
    if purge is not None and purge.age_ms > 1000 * PURGE_S_MAX:
        why = escape_name(purge.problem) or "the archivers have not finished the work"
        age = duration_text(purge.age_ms / 1000)
        text = f"erased records may still be in files, {age} after the request: {why}"
        yield Problem(code, _ARCHIVE, text, "then run corfu archive run --purge")
    if archive.is_withheld:
        text = "no client is admitted until the archivers have repeated the erasures"
        yield Problem(code, CLUSTER, text)


def member_remarks(archive: ArchiveReport) -> Iterator[Problem]:
    """Report a move, and that fewer copies than the chains have are accepted."""
    if store := escape_name(archive.members.moves_to):
        remedy = f"follow that with corfu archive on --store {store}"
        yield Problem(
            ProblemCode.ARCHIVE_LIMITED, _ARCHIVE, f"the archive is moving to {store}", remedy
        )
    promised, count = archive.members.chain_copies, archive.folder_copies
    if count is not None and archive.required_copies <= count < promised:
        remedy = f"start {counted(promised - count, 'more archiver')} with corfu archive start"
        yield Problem(ProblemCode.ARCHIVE_LIMITED, _ARCHIVE, few_copies(count, promised)[0], remedy)


def archive_remarks(status: ClusterStatus) -> Iterator[Problem]:
    """Report what limits the archive. Idle archivers store nothing, so their errors are remarks."""
    code, archive, idle = ProblemCode.ARCHIVE_LIMITED, status.archive, status.idle_archivers or ()
    if archive is not None:
        yield from member_remarks(archive)
        for text in filter(
            None, (PAUSED if archive.status.config.is_paused else "", archive.kafka_warning)
        ):
            yield Problem(code, _ARCHIVE, text)
    yield from (_reported(code, each) for each in idle if each.problem)
    if idle and len(idle) < (required := status.highest(REQUIRED_COPIES_COUNTER)):
        text, remedy = few_copies(len(idle), required, "on --when-needed")
        text = f"once the archive is needed, and unless it is in S3, {text}"
        yield Problem(code, _ARCHIVE, text, remedy)


def loss_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report the lost offsets. One that the units have lost may still be in the archive."""
    best, archive, start, texts = status.best, status.archive, status.best.trim_mark, []
    if archive is not None:
        loss = archive.loss
        start = archive.status.trim_mark if loss is None else archive.status.archived
        if loss is not None and loss.ranges:
            more = ", and later ones" if len(loss.ranges) > 1 or not loss.is_all else ""
            texts.append(f"lost in the archive: {_range_text(*loss.ranges[0])}{more}")
    texts += [
        f"lost: {_range_text(max(e.start, start), e.end)}" for e in best.lost if e.end > start
    ]
    texts += [
        f"lost: {_range_text(max(segment.start, start), segment.end)}, "
        f"those of chain {number} of {len(segment.chains)}, which was abandoned"
        for segment in best.layout.segments
        if segment.end is not None and segment.end > start
        for number, chain in enumerate(segment.chains)
        if not chain
    ]
    return (Problem(ProblemCode.OFFSETS_LOST, CLUSTER, text) for text in texts)


def _range_text(start: int, end: int) -> str:
    return f"offset {start}" if start == end - 1 else f"offsets {start} to {end - 1}"
