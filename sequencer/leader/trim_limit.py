"""The leader's side of the trim limit, below which the Kafka gateways need nothing.

Rule `trim-limit`: the leader proposes no trim mark above the limit. The limit only increases, so an
outdated view of it is safe. Asynchronous, using only the ports.
"""

from __future__ import annotations

from corfu.cluster.trim_holds import REQUEST_CELL, SIZE_HELD_CELL, TrimHolds
from corfu.messages import Cell, Rejected, Rejection
from corfu.sequencer.state.gateways import ChangeCell, cell_of
from corfu.sequencer.state.trim_holds import has_running_gateway, trim_holds_of
from corfu.types import Offset, RequestId

from .context import TermContext

_CHECKPOINT_WAIT_S = 3.0
"""How long a trim waits for the limit to rise, before the client must retry."""

_POLL_S = 0.02


def current_holds(context: TermContext) -> TrimHolds:
    """Return what holds back trims and retention now."""
    return trim_holds_of(context.core.directory, context.state.trim_mark)


async def request_limit(context: TermContext, mark: Offset) -> bool:
    """Ask the gateways to raise the limit to `mark`. Return False if there was no need to ask."""
    holds = current_holds(context)
    if holds.allowed(mark) == mark or mark <= holds.wanted:
        return False
    await context.decide(ChangeCell(Cell(REQUEST_CELL, mark, b"")))
    return True


async def record_size_hold(context: TermContext, *, is_held: bool) -> None:
    """Record for `corfu status` whether a topic's retention.ms holds back the size limit."""
    cell = cell_of(context.core.directory, SIZE_HELD_CELL)
    changes = 0 if cell is None else cell.number
    if changes % 2 != is_held:
        await context.decide(ChangeCell(Cell(SIZE_HELD_CELL, changes + 1, b"")))


async def wait_for_limit(context: TermContext, mark: Offset) -> None:
    """Ask the gateways to raise the limit to `mark`, and wait briefly if that is a new request."""
    if current_holds(context).allowed(mark) < mark:
        context.core.capacity.held_trim = mark, context.now()
    if await request_limit(context, mark):
        give_up = context.now() + _CHECKPOINT_WAIT_S
        while (
            current_holds(context).allowed(mark) < mark
            and _may_rise(context)
            and context.now() < give_up
        ):
            await context.driver.sleep(_POLL_S)


def limit_rejection(context: TermContext, request: RequestId, mark: Offset) -> Rejected:
    """Return the reply to a trim that stopped below `mark`. It is BUSY if a retry may succeed."""
    holds, epoch = current_holds(context), context.state.active.epoch
    if holds.allowed(mark) == mark:
        return Rejected(request, epoch, Rejection.BUSY, "the trim limit has just been raised")
    may_succeed = _may_rise(context)
    reason = Rejection.BUSY if may_succeed else Rejection.MALFORMED
    return Rejected(request, epoch, reason, holds.limit_text(mark))


def _may_rise(context: TermContext) -> bool:
    """Return True if a gateway or an archiver runs, either of which raises the limit on request."""
    core = context.core
    return has_running_gateway(core.directory) or bool(
        core.archive_handler.archivers(context.now())
    )
