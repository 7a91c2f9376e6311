"""The leader's part of a trim that keeps tables and unfinished jobs.

The log start stops at the oldest table's creation (rule `trim-keeps-tables`), and at the oldest
unfinished job (rule `jobs-hold-retention`). Above it, the trim raises the starts of the streams,
and the units evict those offsets once the archive has the remaining records. Readers, archivers and
backups of earlier releases already understand both. Asynchronous, using only the ports.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import groupby

from corfu.cluster.trim_holds import HELD_BACK, jobs_hold_text, needs_all_rows, tables_hold_text
from corfu.formats.labels import NO_STREAM
from corfu.messages import QUEUE_GROUP_SUFFIX, STATES_PER_MESSAGE_MAX, Rejected, Rejection
from corfu.sequencer.state.guarded_rows import all_tables
from corfu.sequencer.state.marks import ARCHIVED, mark_of
from corfu.sequencer.state.policies import state_of
from corfu.sequencer.state.table_trim import TrimStreams, trimmable_streams
from corfu.types import Offset, RequestId, StreamId

from .archive_activation import ArchiveActivator
from .context import TermContext

_WAIT_S = 1.5
"""How long a request waits for the eviction, or for the first heartbeat of an archiver."""

_POLL_S = 0.02

_NO_ARCHIVER = "no archiver is running: start one with `corfu archive start --data DIR`"


def log_start_max(context: TermContext, mark: Offset) -> Offset:
    """Return how far towards `mark` the log start can rise without deleting a row or a job."""
    holds = context.core.group_handler.holds.jobs_below(mark)
    return min([_before_tables(context, mark), *(each.offset for each in holds)])


def _before_tables(context: TermContext, mark: Offset) -> Offset:
    """Return how far towards `mark` the log start can rise without cutting a table.

    A table starts at the end of the closed log, so for a closed `mark` no later table lowers this.
    """
    tables = all_tables(context.core.directory)
    oldest = min((e.start for e in tables if needs_all_rows(e.name, e.kind)), default=mark)
    return min(mark, max(oldest, context.core.log_start))


def completed_mark(context: TermContext) -> Offset:
    """Return the offset below which trims have left only rows of tables and queues' jobs."""
    stored = state_of(context.core.directory, NO_STREAM).trimmed_until
    return max(context.core.log_start, min(stored, context.state.trim_mark))


async def refusal_for_tables(
    context: TermContext, activator: ArchiveActivator, mark: Offset
) -> str | None:
    """Return why a trim up to `mark` cannot keep the tables; None if it can, or affects none.

    This activates an idle archive if the tables need it.
    """
    if _before_tables(context, mark) == mark:
        return None
    if (problem := await archive_problem(context, activator, mark)) is None:
        return None
    tables = all_tables(context.core.directory)
    return tables_hold_text(tables, context.core.log_start, mark, problem)


def jobs_rejection(
    context: TermContext, request: RequestId, mark: Offset, problem: str | None
) -> Rejected | None:
    """Return the reply to a trim that has stopped at a job because of `problem`; else None.

    It is BUSY while workers run, because they may finish the jobs before the client gives up.
    """
    holds = context.core.group_handler.holds.jobs_below(mark)
    if problem is None or not holds:
        return None
    idle = [each for each in holds if each.streams is not None and not each.has_workers]
    oldest = (idle or holds)[0]
    queue = oldest.group.removesuffix(QUEUE_GROUP_SUFFIX)
    text = jobs_hold_text(queue, context.core.log_start, mark, problem)
    reason = Rejection.MALFORMED if idle else Rejection.BUSY
    return Rejected(request, context.state.active.epoch, reason, text)


async def archive_problem(
    context: TermContext, activator: ArchiveActivator, mark: Offset
) -> str | None:
    """Return why the archive cannot take the rows and jobs, with the remedy; else None."""
    core = context.core
    if core.directory.has_idle_archive:
        return await activator.activate("a trim that keeps tables or jobs")
    if not core.directory.has_archive:
        return "the cluster has no archive to keep them: see `corfu archive on`"
    if mark <= mark_of(core.directory, ARCHIVED) or _is_stored(context, mark):
        return None
    is_running = await _wait(context, lambda: bool(core.archive_handler.archivers(context.now())))
    return None if is_running else _NO_ARCHIVER


def _is_stored(context: TermContext, mark: Offset) -> bool:
    """Return True if an earlier request has raised all starts to `mark`."""
    return mark <= state_of(context.core.directory, NO_STREAM).trimmed_until


async def trim_streams(context: TermContext, mark: Offset) -> Offset:
    """Raise the start of every stream that is not a table to `mark`, or to its oldest job.

    `mark` must be closed. Returns the start of the records without a stream, which is raised last.
    """
    assert mark <= context.state.closed_until
    directory, holds = context.core.directory, context.core.group_handler.holds.jobs_below(mark)

    def start_of(stream: StreamId) -> Offset:
        return next((each.offset for each in holds if each.covers(stream)), mark)

    streams = trimmable_streams(directory)
    if _is_stored(context, mark):
        # Jobs that an earlier request has kept may be finished by now.
        streams = [each for each in streams if state_of(directory, each).start < start_of(each)]
    for start, group in groupby(streams, start_of):
        alike = tuple(group)
        for at in range(0, len(alike), STATES_PER_MESSAGE_MAX):
            outcome = await context.decide(
                TrimStreams(start, alike[at : at + STATES_PER_MESSAGE_MAX])
            )
            assert outcome.accepted, outcome.reason
    return start_of(NO_STREAM)


async def wait_for_eviction(context: TermContext, mark: Offset) -> str | None:
    """Wait briefly until the units may drop all below `mark`. Describe the delay if they do not."""
    if await _wait(context, lambda: context.state.trim_mark >= mark):
        return None
    archivers = context.core.archive_handler.archivers(context.now())
    advice = (archivers[0].problem or "see corfu archive show") if archivers else _NO_ARCHIVER
    return (
        f"{HELD_BACK} {context.state.trim_mark:,}, short of {mark:,}: it is stored, and takes "
        f"effect once the remaining rows and jobs are archived: {advice}"
    )


async def _wait(context: TermContext, is_done: Callable[[], bool]) -> bool:
    give_up = context.now() + _WAIT_S
    while not is_done() and context.now() < give_up:
        await context.driver.sleep(_POLL_S)
    return is_done()
