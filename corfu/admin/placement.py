"""An admin's changes to the placement of archive files, and the wait until the files have moved.

Every call may raise UnavailableError and UsageError. A stored change is carried out even if the
caller stops waiting, and repeating a call is harmless.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from msgspec.structs import replace

from corfu.archiver_connection import NO_ARCHIVER
from corfu.client.log_client import LogClient
from corfu.cluster.archive_room import placement_refusal
from corfu.cluster.stopped_archivers import may_lack_every_copy, only_copy_text, stopped_members
from corfu.errors import UnavailableError, UsageError
from corfu.messages import ARCHIVE_IS_OFF, ArchiveIs, ArchivePlacement
from corfu.messages.overloads import SetArchivePlacement
from corfu.refusals import ArchiveOffError
from corfu.types import Address

_POLL_S = 0.25
PATIENCE_S_MIN = 10.0
"""A new leader has heard from every archiver well within this time."""

_STALL_S = 180.0
"""If no file moves for this long, a wait fails even though no archiver reports a problem."""

_STALLED = (
    "no file has moved for minutes: read the archivers' logs, and check that they reach each other"
)


class MoveProgress(NamedTuple):
    """The state of a move of files.

    Attributes:
        files_left: The copies that are yet to be made or deleted, as far as they are reported.
        is_known: Whether every member has reported under the current placement.
        problem: What keeps the move from finishing, or "".
    """

    files_left: int
    is_known: bool
    problem: str


OnProgress = Callable[[MoveProgress], None]


def move_progress(reply: ArchiveIs, manifest_min: int = 0) -> MoveProgress:
    """Return the progress in a `report_members`. Reports before `manifest_min` are outdated."""
    placement = reply.members.placement or ArchivePlacement()
    live, left, problems = {each.id for each in reply.archivers}, 0, list[str]()
    for member in placement.active:
        if member.id not in live:
            problems.append(f"the archiver at {member.address} is down: start it, or retire it")
    is_known = bool(live) and not problems and live <= {each.id for each in placement.members}
    for info in reply.archivers:
        if (report := reply.members.report_of(info.id)) is None:
            # The first heartbeat of an archiver of release 0.6 has no report.
            is_known = False
            continue
        is_known &= report.revision == placement.revision and info.manifest >= manifest_min
        left += info.missing_files + report.surplus_files
        if info.problem:
            problems.append(f"the archiver at {info.address} reports: {info.problem}")
    if problems and (warnings := only_copy_warnings(reply)):
        return MoveProgress(left, is_known, "; ".join([*warnings, problems[0]]))
    return MoveProgress(left, is_known, next(iter(problems), "" if live else NO_ARCHIVER))


def only_copy_warnings(reply: ArchiveIs) -> list[str]:
    """Name the stopped members in a `report_members`, if the others may lack one of their files."""
    placement, live = reply.members.placement, reply.archivers
    if reply.status is None or not may_lack_every_copy(placement, live, reply.status.number):
        return []
    return [only_copy_text(each.address) for each in stopped_members(placement, live)]


def require_room(reply: ArchiveIs, new: ArchivePlacement) -> None:
    """Raise UsageError if an archiver's share under a new placement does not fit on its disk."""
    if refusal := placement_refusal(reply.archivers, reply.members.placement, new):
        raise UsageError(refusal)


async def wait_until_placed(
    log: LogClient, timeout_s: float, on_progress: OnProgress | None = None
) -> ArchivePlacement:
    """Wait until each file is on all its owners, and on no other running archiver.

    There is no time limit while files move. A problem that lasts for `timeout_s` ends the wait.
    """
    now, reply = log.endpoint.now, await _report(log, timeout_s)
    number = 0 if reply.status is None else reply.status.number
    left, moved_at = None, now()
    while (progress := move_progress(reply, number)).files_left or not progress.is_known:
        if reply.status is not None and (store := reply.status.config.store):
            raise UsageError(f"the archive has moved to {store}, so the archivers store no files")
        if on_progress is not None:
            on_progress(progress)
        if left is None or progress.files_left < left:
            moved_at = now()
        left = progress.files_left
        if now() - moved_at > max(timeout_s, PATIENCE_S_MIN if progress.problem else _STALL_S):
            why = progress.problem or _STALLED
            raise UnavailableError(f"the change is stored, but is not finished: {why}", "unknown")
        await log.endpoint.sleep(_POLL_S)
        reply = await _report(log, timeout_s)
    assert reply.members.placement is not None
    return reply.members.placement


async def start_placement(log: LogClient, timeout_s: float, copies: int | None = None) -> None:
    """Keep each file on as many archivers as a chain has units, or on `copies` if that is more.

    With None, an archive whose files are already placed keeps its number of copies.
    """

    def change(reply: ArchiveIs, least: int) -> tuple[ArchivePlacement, int]:
        old = reply.members.placement
        if old is not None and copies:
            require_room(reply, replace(old, copies=max(copies, reply.members.chain_copies)))
        return old or ArchivePlacement(), copies or (1 if old is None else least)

    await log.archive.status(log.endpoint.now() + timeout_s)
    await _update(log, timeout_s, change)


def with_retired(
    reply: ArchiveIs, addresses: Collection[Address], *, force: bool = False, undo: bool = False
) -> ArchivePlacement:
    """Return the placement in which some archivers are retiring, or with `undo` no longer are."""
    if (old := reply.members.placement) is None:
        raise UsageError(
            "this archive keeps every file on every archiver: run `corfu archive rebalance` first, "
            "or stop the archiver and lower `corfu archive on --copies`"
        )
    known = [each.address for each in old.members]
    if unknown := [each for each in addresses if each not in known]:
        raise UsageError(
            f"no files are placed on an archiver at {unknown[0]}: use one of "
            f"{', '.join(map(str, known)) or 'the addresses in corfu status'}"
        )
    members = (
        replace(each, is_retiring=not undo) if each.address in addresses else each
        for each in old.members
    )
    new = replace(old, members=tuple(members))
    if not new.active:
        raise UsageError("the last archiver cannot be retired: start another one first")
    if new.owner_count < old.owner_count and not force:
        raise UsageError(
            f"each file would have only {new.owner_count} of its {old.copies} copies: start "
            "another archiver first, or accept that with --force"
        )
    if not force:
        require_room(reply, new)
    return new


async def former_members(
    log: LogClient, reply: ArchiveIs, addresses: Collection[Address], deadline: float
) -> list[Address]:
    """Return those of some archivers that have left the placement, and can still be retired.

    Raises:
        UsageError: One may have the only copy of a file, so the status must keep naming it.
    """
    placement = reply.members.placement
    if placement is None or reply.status is None:
        return []
    others = set(addresses).difference(each.address for each in placement.members)
    if not others:
        return []
    departed = others.intersection((await log.archive.erasures(deadline)).departed_archivers)
    if departed and may_lack_every_copy(placement, reply.archivers, reply.status.number):
        raise UsageError(only_copy_text(min(departed)))
    return sorted(departed | others.intersection(await log.archive.removed_archivers(deadline)))


async def set_retiring(
    log: LogClient,
    addresses: Collection[Address],
    timeout_s: float,
    *,
    force: bool = False,
    undo: bool = False,
) -> None:
    """Store the result of `with_retired`."""

    def change(reply: ArchiveIs, least: int) -> tuple[ArchivePlacement, int]:
        new = with_retired(reply, addresses, force=force, undo=undo)
        return new, min(least, len(new.active)) if force else least

    await _update(log, timeout_s, change)
    if force and not undo:
        placement = (await _report(log, timeout_s)).members.placement
        if placement is not None and placement.owner_count < placement.copies:
            await log.archive.choose_copies(placement.owner_count, log.endpoint.now() + timeout_s)


async def stores_files(log: LogClient, timeout_s: float) -> bool:
    """Return False if the archivers' folders are unused: the archive is not on, or is in S3."""
    status = (await _report(log, timeout_s)).status
    return status is not None and not status.config.store


async def absent_folder_warnings(log: LogClient, deadline: float) -> list[str]:
    """Name the stopped archivers that may have files, before a repair gives up missing ones."""
    reply = await log.archive.report_members(deadline)
    if reply.status is None or reply.status.config.store:
        return []
    stopped = [each.address for each in stopped_members(reply.members.placement, reply.archivers)]
    stopped += (await log.archive.erasures(deadline)).departed_archivers
    if not stopped and len(reply.archivers) < reply.status.config.copies:
        return ["an archiver that is not running may have an intact copy: start it first"]
    return [only_copy_text(address) for address in stopped]


async def retire_archivers(
    log: LogClient,
    addresses: Collection[Address],
    timeout_s: float,
    *,
    force: bool = False,
    on_progress: OnProgress | None = None,
) -> None:
    """Move the files of some archivers to the others. On return, they can be stopped permanently.

    They may be down already. `force` accepts that fewer archivers than copies remain.
    """
    if await stores_files(log, timeout_s):
        await set_retiring(log, addresses, timeout_s, force=force)
        await wait_until_placed(log, timeout_s, on_progress)


async def _report(log: LogClient, timeout_s: float) -> ArchiveIs:
    return await log.archive.report_members(log.endpoint.now() + timeout_s)


async def _update(
    log: LogClient,
    timeout_s: float,
    change: Callable[[ArchiveIs, int], tuple[ArchivePlacement, int]],
) -> None:
    """Change the placement and `ArchiveConfig.copies` by compare-and-set."""
    reply = await _report(log, timeout_s)
    while reply.status is not None:
        old, config = reply.members.placement, reply.status.config
        new, least = change(reply, config.copies)
        if (new, least) == (old, config.copies):
            return
        new = replace(new, revision=new.revision + 1)
        config = replace(config, copies=least)
        message = SetArchivePlacement(log.endpoint.new_request(), config, new)
        try:
            deadline = log.endpoint.now() + timeout_s
            await log.archive.expect_report(message, deadline, "change the archive's placement")
        except UsageError:
            if (reply := await _report(log, timeout_s)).members.placement == old:
                raise
        else:
            return
    raise ArchiveOffError(ARCHIVE_IS_OFF)
