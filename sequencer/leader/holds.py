"""How the leader's trims respect the list of holds (rule `holds-limit-deletions`).

The log start stops at the oldest hold. Above it, a trim raises the start of each stream as far as
that stream's holds allow, and the units evict those offsets once the archive has the remaining
records (rule `trim-keeps-tables`). Asynchronous, using only the ports.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import groupby

from corfu.cluster.features import ClusterFeature
from corfu.cluster.holds import OWN_POLICY_KINDS, held_text
from corfu.formats.labels import NO_STREAM
from corfu.messages import STATES_PER_MESSAGE_MAX, Hold, HoldKind, Rejected, Rejection
from corfu.sequencer.handlers.hold_list import oldest_by_stream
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


def hold_rejection(
    context: TermContext,
    request: RequestId,
    holds: Sequence[Hold],
    span: tuple[Offset, Offset],
    problem: str | None = None,
) -> Rejected:
    """Return the reply to a deletion that has reached only the first offset of `span`.

    It is BUSY while all holders run, because they may pass its end before the client gives up.
    """
    idle = [each for each in holds if not each.is_active]
    (oldest,) = context.core.group_handler.holds.describe((idle or holds)[:1])
    reason = Rejection.MALFORMED if idle else Rejection.BUSY
    return Rejected(request, context.state.active.epoch, reason, held_text(oldest, *span, problem))


def stream_rejection(
    context: TermContext, request: RequestId, stream: StreamId, end: Offset, *, drops: bool
) -> Rejected | None:
    """Return the reply to an unforced deletion of a stream's records below `end`, if it is held.

    Call `scan_for_jobs` first, and propose the deletion before the next wait.
    """
    core, kinds = context.core, set(HoldKind) - (OWN_POLICY_KINDS if drops else set())
    if drops and not core.directory.is_enabled(ClusterFeature.RELEASE_0_7):
        # A Pulsar gateway could not end the hold of the topic that it deletes.
        kinds.remove(HoldKind.UNKNOWN_SUBSCRIPTIONS)
    all_holds = core.group_handler.holds
    if not (holds := all_holds.of_streams({stream: end}, kinds)):
        return None
    all_holds.wanted = max(all_holds.wanted, end)
    start = max(core.log_start, state_of(core.directory, stream).start)
    return hold_rejection(context, request, holds, (start, end))


def completed_mark(context: TermContext) -> Offset:
    """Return the offset below which trims have left only records that were held."""
    stored = state_of(context.core.directory, NO_STREAM).trimmed_until
    return max(context.core.log_start, min(stored, context.state.trim_mark))


async def archive_problem(
    context: TermContext, activator: ArchiveActivator, mark: Offset
) -> str | None:
    """Return why the archive cannot take the held records, with the remedy; else None.

    This activates an idle archive.
    """
    core = context.core
    if core.directory.has_idle_archive:
        return await activator.activate("a trim that keeps held records")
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
    """Raise the start of every stream that is not a table to `mark`, or to its oldest hold.

    `mark` must be closed. Returns the start of the records without a stream, which is raised last.
    """
    assert mark <= context.state.closed_until
    directory = context.core.directory
    streams = trimmable_streams(directory)
    for at in range(0, len(streams), STATES_PER_MESSAGE_MAX):
        left = streams[at : at + STATES_PER_MESSAGE_MAX]
        # A hold may appear while a command is being chosen, so each command has its own list.
        while starts := _new_starts(context, left, mark):
            start, group = next(groupby(starts, starts.__getitem__))
            alike = tuple(group)
            outcome = await context.decide(TrimStreams(start, alike))
            assert outcome.accepted, outcome.reason
            left = list(starts)[len(alike) :]
    return min(mark, state_of(directory, NO_STREAM).trimmed_until)


def _new_starts(
    context: TermContext, streams: Sequence[StreamId], mark: Offset
) -> dict[StreamId, Offset]:
    """Return how far towards `mark` the starts can rise, for those that can rise at all."""
    oldest = oldest_by_stream(
        context.core.group_handler.holds.of_streams(dict.fromkeys(streams, mark))
    )
    starts = {}
    for stream in streams:
        state = state_of(context.core.directory, stream)
        start = oldest[stream].offset if stream in oldest else mark
        if start > (state.trimmed_until if stream == NO_STREAM else state.start):
            starts[stream] = start
    return starts


async def wait_for_eviction(context: TermContext, mark: Offset) -> bool:
    """Wait briefly until the units may drop all below `mark`. Return False if they may not."""
    return await _wait(context, lambda: context.state.trim_mark >= mark)


async def _wait(context: TermContext, is_done: Callable[[], bool]) -> bool:
    give_up = context.now() + _WAIT_S
    while not is_done() and context.now() < give_up:
        await context.driver.sleep(_POLL_S)
    return is_done()
