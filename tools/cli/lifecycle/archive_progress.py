"""Waiting for the archive's worker, with a progress bar and with the archivers' problems."""

from __future__ import annotations

from collections.abc import Callable

from corfu.client.archive.client import NO_ARCHIVER
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.messages import ArchiverInfo, ArchiveStatus
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.common_options import request_deadline
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.common.progress import progress_bars
from corfu.types import Offset

_POLL_S = 0.2


async def wait_for_worker(
    log: LogClient, until: Offset, is_done: Callable[[ArchiveStatus], bool], request: str
) -> ArchiveStatus:
    """Wait until `is_done`, and show how far the offsets below `until` are archived.

    There is no time limit while the worker makes progress or reports no problem. `request` names
    what was asked for, such as "the deletion".

    Raises:
        CommandError: A problem has stopped the worker for the command's `--timeout`.
    """
    with progress_bars() as progress:
        archiving = progress.add_task("archiving", total=None)
        applying = progress.add_task("evicting, and applying policies", total=None, visible=False)
        first: Offset | None = None
        seen, deadline = None, request_deadline(log)
        while True:
            try:
                status = await log.archive.status(request_deadline(log))
            except UnavailableError as error:
                raise _unfinished(request, str(error)) from error
            if is_done(status):
                return status
            first = status.archived if first is None else first
            is_archiving = status.archived < until
            done, total = status.archived - first, until - first
            progress.update(archiving, completed=done, total=total, visible=is_archiving)
            progress.update(applying, visible=not is_archiving)
            problem = _report_problems(log.archive.archivers)
            if (marks := (status.number, status.trim_mark)) != seen or not problem:
                seen, deadline = marks, request_deadline(log)
            elif log.endpoint.now() >= deadline:
                raise _unfinished(request, problem)
            await log.endpoint.sleep(_POLL_S)


async def wait_for_units(log: LogClient) -> None:
    """Wait until no unit serves the offsets that the leader has evicted.

    The archive's status has the leader's trim mark, which reaches the units only with their next
    probe. An empty trim sends it at once, and returns when they all have it.

    Raises:
        CommandError: That has not happened within the command's `--timeout`.
    """
    try:
        await log.trim(0)
    except UnavailableError as error:
        raise CommandError(
            "the deletion is stored, but not all storage units have confirmed it. Check `corfu "
            f"status` for a chain that is down, and repeat the command ({error})",
            Status.UNKNOWN,
        ) from error


def _report_problems(archivers: tuple[ArchiverInfo, ...]) -> str:
    """Print each new problem. Return one if every archiver has a problem, and otherwise ""."""
    problems = [
        f"the archiver at {each.address} reports: {escape_name(each.problem)}"
        for each in archivers
        if each.problem
    ]
    for problem in problems:
        warn(problem)
    # The leader replaces a worker that has a problem, so one healthy archiver can still finish.
    return next(iter(problems), NO_ARCHIVER) if len(problems) == len(archivers) else ""


def _unfinished(request: str, why: str) -> CommandError:
    return CommandError(
        f"{request} is stored, and is carried out once the archive works again: {why}",
        Status.UNKNOWN,
    )
