"""Writes an entry to its chain and settles the offset: finds out what it holds for certain.

Source: CORFU (NSDI 2012), section 3.3, on holes. Rule `three-answers-settle`: **only these replies
settle an offset.**

- `Written`, from the tail unit: every unit of the chain holds the entry durably.
- `Filled`, from the tail unit: reports what every unit of the chain holds permanently.
- `AlreadyWritten` with junk or another id, from the head, in the token's own epoch: the first value
  that is durable at the head is the only one that any unit of the chain may hold.

No other refusal settles it. The Write may be stored at a unit that the refusing unit knows nothing
about, and a later fill may complete it.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
from collections.abc import Awaitable, Callable, Coroutine
from typing import TypeVar, assert_never

from msgspec import Struct

from corfu.client.appends.fan_out import fan_out_write
from corfu.client.appends.packing import GrantedToken, OutgoingEntry
from corfu.client.appends.round_trips import RoundTrips
from corfu.client.appends.tokens import TokenFetcher
from corfu.client.cluster import Cluster
from corfu.cluster.layout import Layout, Unit
from corfu.config import BURST_BYTES_MAX
from corfu.errors import AppendUnknownError, NotAppendedError
from corfu.messages import (
    AlreadyWritten,
    Fill,
    Filled,
    HeldOffset,
    Message,
    NotWritten,
    Reason,
    Refused,
    Write,
    Written,
    WrongEpoch,
)
from corfu.ports import UnansweredError
from corfu.runtime.event_loop import background_task
from corfu.types import JUNK_ID, Digest, Epoch, Offset, State, Token

T = TypeVar("T")

BeforeRetry = Callable[[OutgoingEntry], Awaitable[Offset | None]]
"""Waits until an entry may take another token. Returns its offset if that has appended it."""

_REFRESH_FACTOR = 4.0
_BUDGET_FACTOR = 8.0
"""Multiples of the median write latency to wait before a layout refresh, and in total."""

_USUAL_S_MAX = 0.25

_FILL_BUDGETS_MAX = 16
"""Most multiples of `unit_budget_s` that a Fill waits. It may need an fsync at every unit."""

_REFRESH_INTERVAL_S = 0.1
"""Minimum interval between layout refreshes while a Write is overdue."""


class WriteOutcome(enum.Enum):
    """The final outcome of writing an entry at one offset."""

    APPENDED = 1
    OTHER = 2
    """The offset holds junk or another entry, so it will never hold this one."""
    GONE = 3
    """The offset was trimmed or lost, so its former contents are unknown."""
    CONFLICT = 4
    """The offset holds this entry's id with different bytes: a protocol violation."""


class Inconclusive(Struct, frozen=True):
    """A reply, or a timeout (`silent`), that does not settle an offset. `text` says why."""

    text: str
    silent: bool = False


def outcome_of_write(token: Token, entry: OutgoingEntry, reply: Message) -> WriteOutcome | None:
    """Return the outcome that a reply to a Write proves, or None if it proves none."""
    match reply:
        case Written(_, epoch, offset, entry_id):
            matches = (epoch, offset, entry_id) == (token.epoch, token.offset, entry.id)
            return WriteOutcome.APPENDED if matches else None
        case AlreadyWritten(_, epoch, offset, entry_id, state):
            if (epoch, offset) != (token.epoch, token.offset):
                return None
            if state in (State.TRIMMED, State.LOST):
                return WriteOutcome.GONE
            # The entry's own id would mean that the unit mistook a retransmission for another
            # entry, which proves nothing about the chain.
            other = state is State.JUNK or (state is State.DATA and entry_id != entry.id)
            return WriteOutcome.OTHER if other else None
        case _:
            # WrongEpoch or Refused: this unit stores nothing now, but an earlier copy of the Write
            # may have been stored or may still arrive.
            return None


def outcome_of_fill(entry: OutgoingEntry, held: HeldOffset) -> WriteOutcome:
    """Return the entry's outcome according to a fill. Every fill result is final."""
    match held.state:
        case State.DATA if held.entry_id == entry.id:
            return WriteOutcome.APPENDED if held.digest == entry.digest else WriteOutcome.CONFLICT
        case State.DATA | State.JUNK:
            return WriteOutcome.OTHER
        case _:
            return WriteOutcome.GONE


def offset_state_in(reply: Filled, offset: Offset) -> HeldOffset | None:
    """Return what a `Filled` reports for `offset`, or None if it does not cover it."""
    if not reply.offset <= offset < reply.end:
        return None
    if any(run.start <= offset < run.end for run in reply.junk):
        return HeldOffset(offset, State.JUNK, JUNK_ID, Digest(0))
    for held in reply.held:
        if held.offset == offset:
            return held
    # An offset that is in neither list is trimmed.
    return HeldOffset(offset, State.TRIMMED, JUNK_ID, Digest(0))


async def ask_fill(
    cluster: Cluster,
    offset: Offset,
    budget_s: float,
    *,
    only_if_written: bool = False,
    end: Offset | None = None,
) -> HeldOffset | NotWritten | Inconclusive:
    """Send a Fill for `offset` to its head in the newest known epoch. Return the result.

    With `end`, the Fill also covers the chain's further offsets below that.
    """
    layout = cluster.layout
    chain = layout.chain_of(offset)
    if not chain:
        return state_without_chain(cluster, layout, offset)
    request = cluster.endpoint.new_request()
    message = Fill(request, layout.epoch, offset, end or Offset(offset + 1), only_if_written)
    try:
        reply = await cluster.endpoint.ask(chain[0].address, message, budget_s)
    except UnansweredError:
        return Inconclusive(
            f"unit {chain[0].id} did not answer a fill of {offset}{cluster.path_hint()}",
            silent=True,
        )
    if isinstance(reply, Filled) and reply.epoch == layout.epoch:
        held = offset_state_in(reply, offset)
        if held is not None:
            return held
    if isinstance(reply, NotWritten) and only_if_written and reply.epoch == layout.epoch:
        return reply
    return Inconclusive(describe_reply(reply, chain[0].id, after=len(chain) > 1))


def state_without_chain(
    cluster: Cluster, layout: Layout, offset: Offset
) -> HeldOffset | Inconclusive:
    """Return the state of an offset whose chain is empty in the layout.

    A skipped offset holds junk. In another closed segment the chain was abandoned, so everything
    from the trim mark on is lost. In the open segment nothing has been granted on an empty chain,
    so the layout must be out of date.
    """
    if (segment := layout.segment_of(offset)).is_skipped:
        return HeldOffset(offset, State.JUNK, JUNK_ID, Digest(0))
    if segment.end is None:
        return Inconclusive(f"the layout of epoch {layout.epoch} has no chain for {offset} yet")
    state = State.TRIMMED if offset < cluster.trim_mark else State.LOST
    return HeldOffset(offset, state, JUNK_ID, Digest(0))


def describe_reply(reply: Message, asked: int, *, after: bool = False) -> str:
    """Describe an unsuccessful reply for an error message.

    Args:
        reply: The reply, which does not identify its sender.
        asked: The unit to which the request was sent.
        after: True if that unit is a head and a later unit of its chain may have replied.
    """
    unit = f"unit {asked} or one after it" if after else f"unit {asked}"
    match reply:
        case Refused(_, _, _, Reason.NO_SPACE):
            return f"the disk of {unit} is full"  # see `reports_full_disk`
        case Refused(_, _, _, Reason.BUSY):
            return f"{unit} is busy, or can make no new journal file (its log says why)"
        case Refused(_, _, offset, reason):
            return f"{unit} refused {offset}: {reason.name}"
        case WrongEpoch(_, epoch, _):
            return f"{unit} is at epoch {epoch}"
        case _:
            return f"{unit} answered {type(reply).__name__}"


class Writer:
    """Appends complete entries, trying one offset at a time until the outcome is known."""

    def __init__(
        self,
        cluster: Cluster,
        tokens: TokenFetcher,
        on_stalled: Callable[[OutgoingEntry], None],
        round_trips: RoundTrips,
        before_send: Callable[[OutgoingEntry], None] = lambda _: None,
        needs_outcome: Callable[[OutgoingEntry], bool] = lambda _: False,
    ) -> None:
        """`on_stalled` is called with an entry whose units are silent or keep refusing a fill.

        `before_send` removes abandoned calls. Only entries of several calls need it. An offset is
        settled even after its entry's deadline while `needs_outcome` returns True.
        """
        self._needs_outcome = needs_outcome
        self._before_send = before_send
        self._round_trips = round_trips
        self._cluster = cluster
        self._on_stalled = on_stalled
        self._tokens = tokens
        self._endpoint = cluster.endpoint
        self._settings = cluster.settings

    async def append(self, entry: OutgoingEntry, before_retry: BeforeRetry | None = None) -> Offset:
        """Append `entry` exactly once and return its offset.

        Raises:
            NotAppendedError: The deadline passed, and the entry is not in the log and never will
                be.
            AppendUnknownError: The deadline passed while an offset was unsettled, or that offset
                was trimmed or lost.
        """
        backoff = self._cluster.backoff()
        while True:
            granted = entry.granted or await self._tokens.take(entry)
            entry.granted = None
            if granted is None:
                raise NotAppendedError(f"not appended in time: {entry.last_error}")
            if await self.append_at(entry, granted):
                return granted.token.offset
            # The offset is settled without the entry. Take no new token after the deadline.
            if self._endpoint.now() >= entry.deadline:
                raise NotAppendedError(f"not appended in time: {entry.last_error}")
            self._cluster.retried()
            if self._cluster.layout.epoch == granted.token.epoch:
                # Back off after losing to a fill, or writers that are slower than readers' fills
                # would only make more holes. A write interrupted by a failover lost no race.
                await self._endpoint.sleep(backoff.next_s())
            if before_retry is not None and (offset := await before_retry(entry)) is not None:
                return offset

    async def append_at(self, entry: OutgoingEntry, granted: GrantedToken) -> bool:
        """Write `entry` with one token. Return False if the offset will never hold it.

        Raises:
            AppendUnknownError: See `append`.
        """
        outcome = await self._attempt(entry, granted)
        match outcome:
            case WriteOutcome.APPENDED:
                return True
            case WriteOutcome.OTHER:
                return False  # `last_error` has the reason
            case WriteOutcome.GONE:
                raise AppendUnknownError(
                    f"offset {granted.token.offset} was trimmed or lost before the append "
                    "was known to be there"
                )
            case WriteOutcome.CONFLICT:
                raise AppendUnknownError(
                    f"offset {granted.token.offset} holds the entry's id with other bytes: "
                    "a rule of the protocol was broken"
                )
            case None:
                raise AppendUnknownError(
                    f"time ran out while offset {granted.token.offset} was unsettled: "
                    f"{entry.last_error}"
                )
            case _:
                assert_never(outcome)

    async def _attempt(self, entry: OutgoingEntry, granted: GrantedToken) -> WriteOutcome | None:
        """Write with one token and settle its offset. Return None if the deadline passes."""
        token = granted.token
        began = self._endpoint.now()
        self._before_send(entry)
        handed_over = entry.request
        outcome = await self._write(entry, granted)
        if handed_over is not None:
            # After a deadline or an epoch change, `_write` has not taken over a transfer.
            self._endpoint.cancel_transfer(handed_over)
        if entry.unsettled is None:
            # No Write was sent with this token, and none will be.
            self._tokens.give_back(granted)
            return WriteOutcome.OTHER
        if outcome is None:
            refused = entry.last_error
            outcome = await self._settle(entry, token)
            # Report the original refusal: the fill was only its consequence.
            if outcome is WriteOutcome.OTHER:
                entry.last_error = refused
        elif outcome is WriteOutcome.OTHER:
            entry.last_error = f"offset {token.offset} was filled before the write"
        if outcome is not None:
            self._tokens.statistics.add(
                self._endpoint.now() - began, junked=outcome is WriteOutcome.OTHER
            )
            entry.unsettled, entry.offered = None, False
        return outcome

    async def _write(self, entry: OutgoingEntry, granted: GrantedToken) -> WriteOutcome | None:
        token = granted.token
        chain = granted.layout.chain_of(token.offset)
        if not chain:
            return None
        if (
            entry.alone
            and entry.request is None
            and self._round_trips.has_distant_unit
            and self._round_trips.should_fan_out(entry, granted, chain)
        ):
            if await self._fan_out(entry, granted, chain):
                return WriteOutcome.APPENDED
            # Fall back on a chain write at the same offset: units that have the entry forward it.
            entry.offered = entry.offered or entry.unsettled is not None
        head = chain[0]
        message = Write(
            entry.request or self._endpoint.new_request(),
            token.epoch,
            token.offset,
            entry.id,
            granted.window_end,
            entry.body,
        )
        entry.request = None
        backoff = self._cluster.backoff()
        budget = max(self._settings.write_budget_s, _BUDGET_FACTOR * self._usual_s())
        while (left := min(budget, entry.deadline - self._endpoint.now())) > 0:
            # A token is valid only in its own epoch, so send nothing once a newer layout is known.
            # Sealed units refuse anything that was sent earlier.
            if self._cluster.layout.epoch != token.epoch:
                return None
            # From now until the offset is settled, the entry may be stored there.
            entry.unsettled = token.offset
            asked_at = self._endpoint.now()
            # A failed fan-out or relay suggests a dead unit, so refresh the layout at once.
            refresh_after_s = 0.0 if entry.offered else self._answer_wait_s(entry, left)
            reply = await self._ask_head(head, message, refresh_after_s, left)
            if reply is None:
                entry.last_error = (
                    f"unit {head.id} or the units after it did not answer a write"
                    f"{self._cluster.path_hint()}"
                )
                return None
            outcome = outcome_of_write(token, entry, reply)
            if outcome is WriteOutcome.OTHER and entry.offered:
                # Rule `refusal-is-not-enough`: the head may crash and lose its value, while the
                # next unit holds the offered entry. A fill settles the whole chain.
                entry.last_error = f"offset {token.offset} was filled before the write"
                return None
            if outcome is not None:
                return outcome
            entry.last_error = describe_reply(reply, head.id, after=len(chain) > 1)
            if not _is_retryable(reply, token.epoch):
                if isinstance(reply, WrongEpoch):
                    await self._cluster.wait_for_epoch(reply.epoch)
                return None
            # The unit is busy or has not received the layout yet. Repeat the same request.
            await self._endpoint.sleep(backoff.next_s())
            budget -= self._endpoint.now() - asked_at
        return None

    async def _ask_head(
        self, head: Unit, message: Write, refresh_after_s: float, budget_s: float
    ) -> Message | None:
        """Send a Write and return the reply, or None on timeout or an epoch change.

        After `refresh_after_s` it also polls for a new layout, because a unit may have died and the
        request is valid only in its epoch. Time spent queued for sending is not counted.
        """
        if refresh_after_s > 0:
            with contextlib.suppress(UnansweredError):
                return await self._endpoint.ask(head.address, message, refresh_after_s)
        if refresh_after_s >= budget_s:
            # Asking again would only restart the transfer of a large entry.
            return None
        endpoint = self._endpoint

        async def answer() -> Message | None:
            try:
                return await endpoint.ask(head.address, message, budget_s - refresh_after_s)
            except UnansweredError:
                return None

        return await self._unless_epoch_changes(answer(), message.epoch, 0.0)

    async def _unless_epoch_changes(
        self, work: Coroutine[object, object, T | None], epoch: Epoch, refresh_after_s: float
    ) -> T | None:
        """Return the result of `work`, or None as soon as a newer layout is known.

        The layout is refreshed after `refresh_after_s`, and periodically from then on.
        """
        task = background_task(asyncio.get_running_loop(), work)
        try:
            while not (await asyncio.wait({task}, timeout=refresh_after_s))[0]:
                await self._cluster.refresh()
                if self._cluster.layout.epoch != epoch:
                    return None
                refresh_after_s = max(_REFRESH_INTERVAL_S, self._usual_s())
            return task.result()
        finally:
            task.cancel()

    async def _fan_out(
        self, entry: OutgoingEntry, granted: GrantedToken, chain: tuple[Unit, ...]
    ) -> bool:
        """Try a fan-out write. Return True if every unit of the chain stored the entry."""
        left = entry.deadline - self._endpoint.now()
        if left <= 0 or self._cluster.layout.epoch != granted.token.epoch:
            return False
        entry.unsettled = granted.token.offset
        wait_s = self._answer_wait_s(entry, left)
        missing = await fan_out_write(self._cluster.endpoint, entry, granted, chain, wait_s)
        if missing is None:
            return True
        if missing.answer is None:
            entry.last_error = f"unit {missing.unit} did not answer a write"
            await self._cluster.refresh()
        else:
            entry.last_error = describe_reply(missing.answer, missing.unit)
        return False

    def _answer_wait_s(self, entry: OutgoingEntry, left: float) -> float:
        """Return how long to wait for a reply before refreshing the layout."""
        # A large entry takes longer to send, and each new attempt would restart its transfer.
        if len(entry.body) > BURST_BYTES_MAX:
            return left
        return min(left, max(self._settings.write_look_s, _REFRESH_FACTOR * self._usual_s()))

    def _usual_s(self) -> float:
        """Return the typical write latency in seconds.

        Overloaded units are slow, and resending or filling would double their work. The median is
        used, not a high percentile, so that a few slow writes during one failure do not delay
        recovery from the next.
        """
        return min(self._tokens.statistics.usual_s, _USUAL_S_MAX)

    async def _settle(self, entry: OutgoingEntry, token: Token) -> WriteOutcome | None:
        """Fill the offset to learn its final value. Return None if the deadline passes.

        A granted offset is below the first offset of every later epoch, so a Fill can always settle
        it. A reply that places it above a tail or a window is stale, and the Fill is repeated.
        """
        backoff = self._cluster.backoff()
        if self._cluster.layout.epoch == token.epoch:
            # A timeout usually means that there is a new layout.
            await self._cluster.refresh()
        budget_s, is_silent = self._settings.unit_budget_s, False
        stalled_at = self._endpoint.now() + budget_s
        while (left := self._settling_left_s(entry)) > 0:
            # A head that is cut off from the other servers answers, but settles nothing.
            if is_silent or self._endpoint.now() >= stalled_at:
                self._on_stalled(entry)
            fill = ask_fill(self._cluster, token.offset, min(left, budget_s))
            held = await self._unless_epoch_changes(
                fill, self._cluster.layout.epoch, _REFRESH_INTERVAL_S
            )
            if held is None:
                continue
            if isinstance(held, HeldOffset):
                return outcome_of_fill(entry, held)
            entry.last_error = (
                held.text if isinstance(held, Inconclusive) else "a fill filled nothing"
            )
            if is_silent := isinstance(held, Inconclusive) and held.silent:
                budget_s = min(2 * budget_s, _FILL_BUDGETS_MAX * self._settings.unit_budget_s)
            if not await self._cluster.refresh():
                await self._endpoint.sleep(backoff.next_s())
        return None

    def _settling_left_s(self, entry: OutgoingEntry) -> float:
        left = entry.deadline - self._endpoint.now()
        return self._settings.unit_budget_s if left <= 0 and self._needs_outcome(entry) else left


def _is_retryable(reply: Message, epoch: Epoch) -> bool:
    """Return True if the same Write may succeed shortly, in the same epoch."""
    match reply:
        case WrongEpoch(_, own, _):
            return own <= epoch
        case Refused(_, _, _, reason):
            return reason is Reason.BUSY
        case _:
            return False
