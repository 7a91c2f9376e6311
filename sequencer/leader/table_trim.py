"""The leader's part of a trim that keeps tables (rule `trim-keeps-tables`).

The log start stops at the oldest table's creation. Above it, the trim raises the start of every
other stream, and the units evict those offsets once the archive has the tables' records. Readers,
archivers and backups of earlier releases already understand both. Asynchronous, using only the
ports.
"""

from __future__ import annotations

from collections.abc import Callable

from corfu.formats.labels import NO_STREAM
from corfu.messages import STATES_PER_MESSAGE_MAX
from corfu.sequencer.state.guarded_rows import all_tables
from corfu.sequencer.state.marks import ARCHIVED, mark_of
from corfu.sequencer.state.policies import state_of
from corfu.sequencer.state.table_trim import TrimStreams, trimmable_streams
from corfu.trim_holds import HELD_BACK, tables_hold_text
from corfu.types import Offset

from .archive_activation import ArchiveActivator
from .context import TermContext

_WAIT_S = 1.5
"""How long a request waits for the eviction, or for the first heartbeat of an archiver."""

_POLL_S = 0.02

_NO_ARCHIVER = "no archiver is running: start one with `corfu archive start --data DIR`"


def log_start_max(context: TermContext, mark: Offset) -> Offset:
    """Return how far towards `mark` the log start can rise without cutting a table.

    A table starts at the end of the closed log, so for a closed `mark` no later table lowers this.
    """
    oldest = min((each.start for each in all_tables(context.core.directory)), default=mark)
    return min(mark, max(oldest, context.core.log_start))


def completed_mark(context: TermContext) -> Offset:
    """Return the offset below which trims have left nothing but the records of tables."""
    stored = state_of(context.core.directory, NO_STREAM).trimmed_until
    return max(context.core.log_start, min(stored, context.state.trim_mark))


async def refusal_for_tables(
    context: TermContext, activator: ArchiveActivator, mark: Offset
) -> str | None:
    """Return why a trim up to `mark` cannot keep the tables; None if it can, or affects none.

    This activates an idle archive if the tables need it.
    """
    if log_start_max(context, mark) == mark:
        return None
    if (problem := await _archive_problem(context, activator, mark)) is None:
        return None
    tables = all_tables(context.core.directory)
    return tables_hold_text(tables, context.core.log_start, mark, problem)


async def _archive_problem(
    context: TermContext, activator: ArchiveActivator, mark: Offset
) -> str | None:
    """Return why the archive cannot take the rows of tables, with the remedy; else None."""
    core = context.core
    if core.directory.has_idle_archive:
        return await activator.activate("a trim that keeps tables")
    if not core.directory.has_archive:
        return "the cluster has no archive to keep them: see `corfu archive on`"
    if mark <= mark_of(core.directory, ARCHIVED) or _is_stored(context, mark):
        return None
    is_running = await _wait(context, lambda: bool(core.archive_handler.archivers(context.now())))
    return None if is_running else _NO_ARCHIVER


def _is_stored(context: TermContext, mark: Offset) -> bool:
    """Return True if an earlier request has raised all starts to `mark`."""
    return mark <= state_of(context.core.directory, NO_STREAM).trimmed_until


async def trim_streams(context: TermContext, mark: Offset) -> None:
    """Raise the start of every stream that is not a table to `mark`, which must be closed."""
    assert mark <= context.state.closed_until
    if _is_stored(context, mark):
        return
    streams = trimmable_streams(context.core.directory)
    for at in range(0, len(streams), STATES_PER_MESSAGE_MAX):
        page = tuple(streams[at : at + STATES_PER_MESSAGE_MAX])
        outcome = await context.decide(TrimStreams(mark, page))
        assert outcome.accepted, outcome.reason


async def wait_for_eviction(context: TermContext, mark: Offset) -> str | None:
    """Wait briefly until the units may drop all below `mark`. Describe the delay if they do not."""
    if await _wait(context, lambda: context.state.trim_mark >= mark):
        return None
    archivers = context.core.archive_handler.archivers(context.now())
    advice = (archivers[0].problem or "see corfu archive show") if archivers else _NO_ARCHIVER
    return (
        f"{HELD_BACK} {context.state.trim_mark:,}, short of {mark:,}: it is stored, and takes "
        f"effect once the rows of tables are archived: {advice}"
    )


async def _wait(context: TermContext, is_done: Callable[[], bool]) -> bool:
    give_up = context.now() + _WAIT_S
    while not is_done() and context.now() < give_up:
        await context.driver.sleep(_POLL_S)
    return is_done()
