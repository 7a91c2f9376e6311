"""The fate of an offset at which a Write has left: which answers settle it, and how to get one.

Source: CORFU (NSDI 2012) section 3.3 on holes. Rule `three-answers-settle`: **only these do.**

- `Written`, from the tail unit: every unit of the chain holds the entry durably.
- `Filled`, from the tail unit: says what every unit of the chain holds, for ever.
- `AlreadyWritten` with junk or another id, from the head, in the token's own epoch: the first
  value durable at the head is the only one any unit of the chain may hold.

No other refusal does: the Write may lie, stored, at some unit that the refusing one knows
nothing of, and be completed by a later fill.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
from collections.abc import Callable, Coroutine
from typing import TypeVar, assert_never

from msgspec import Struct

from corfu.client.cluster import Cluster
from corfu.client.fan_out import FeatureCache, fan_out_write
from corfu.client.packing import GrantedToken, OutgoingEntry
from corfu.client.tokens import TokenFetcher
from corfu.config import BURST_BYTES_MAX
from corfu.errors import AppendUnknownError, NotAppendedError
from corfu.layout import Layout, Unit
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

_REFRESH_FACTOR = 4.0
_BUDGET_FACTOR = 8.0
"""How many usual writes to wait for an answer, before the layout is asked for and in all."""

_USUAL_S_MAX = 0.25

_REFRESH_INTERVAL_S = 0.1
"""How long between looks for a newer layout once a Write has been silent for long, at least."""


class WriteOutcome(enum.Enum):
    """What became of an entry at one offset, for ever."""

    APPENDED = 1
    OTHER = 2
    """Junk or another entry stands there: this one never will."""
    GONE = 3
    """Trimmed or lost: nobody can tell any more what stood there."""
    CONFLICT = 4
    """The own id with other bytes: a rule of the protocol was broken."""


class Inconclusive(Struct, frozen=True):
    """An answer, or none (`silent`), that settles nothing; the text says why."""

    text: str
    silent: bool = False


def outcome_of_write(token: Token, entry: OutgoingEntry, reply: Message) -> WriteOutcome | None:
    """Return what the answer to a Write settles, None if it settles nothing."""
    match reply:
        case Written(_, epoch, offset, entry_id):
            matches = (epoch, offset, entry_id) == (token.epoch, token.offset, entry.id)
            return WriteOutcome.APPENDED if matches else None
        case AlreadyWritten(_, epoch, offset, entry_id, state):
            if (epoch, offset) != (token.epoch, token.offset):
                return None
            if state in (State.TRIMMED, State.LOST):
                return WriteOutcome.GONE
            # The own id would mean that a unit took a retransmission for another entry: that
            # says nothing about the chain.
            other = state is State.JUNK or (state is State.DATA and entry_id != entry.id)
            return WriteOutcome.OTHER if other else None
        case _:
            # WrongEpoch, or Refused for any reason: the answering unit stores nothing now, but a
            # copy of the Write sent before may have been stored, or come late.
            return None


def outcome_of_fill(entry: OutgoingEntry, held: HeldOffset) -> WriteOutcome:
    """Return what a fill's answer says of the entry; every one of them settles the offset."""
    match held.state:
        case State.DATA if held.entry_id == entry.id:
            return WriteOutcome.APPENDED if held.digest == entry.digest else WriteOutcome.CONFLICT
        case State.DATA | State.JUNK:
            return WriteOutcome.OTHER
        case _:
            return WriteOutcome.GONE


def offset_state_in(reply: Filled, offset: Offset) -> HeldOffset | None:
    """Return what a `Filled` says of one offset, None if it does not reach it."""
    if not reply.offset <= offset < reply.end:
        return None
    if any(run.start <= offset < run.end for run in reply.junk):
        return HeldOffset(offset, State.JUNK, JUNK_ID, Digest(0))
    for held in reply.held:
        if held.offset == offset:
            return held
    # In neither list: the message says that it is trimmed then.
    return HeldOffset(offset, State.TRIMMED, JUNK_ID, Digest(0))


async def ask_fill(
    cluster: Cluster, offset: Offset, budget_s: float, *, only_if_written: bool = False
) -> HeldOffset | NotWritten | Inconclusive:
    """Ask the head, in the newest epoch known, what `offset` holds, or to fill it."""
    layout = cluster.layout
    chain = layout.chain_of(offset)
    if not chain:
        return state_without_chain(cluster, layout, offset)
    request = cluster.endpoint.new_request()
    end = Offset(offset + 1)
    message = Fill(request, layout.epoch, offset, end, only_if_written)
    try:
        reply = await cluster.endpoint.ask(chain[0].address, message, budget_s)
    except UnansweredError:
        return Inconclusive(f"unit {chain[0].id} did not answer a fill of {offset}", silent=True)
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
    """Say what an offset holds whose chain the layout leaves empty.

    In a closed segment the chain was abandoned: all it held from the trim mark on is lost. In
    the open one nothing was granted yet, so a layout that says this of a granted offset is old.
    """
    if layout.segment_of(offset).end is None:
        return Inconclusive(f"the layout of epoch {layout.epoch} has no chain for {offset} yet")
    state = State.TRIMMED if offset < cluster.trim_mark else State.LOST
    return HeldOffset(offset, state, JUNK_ID, Digest(0))


def describe_reply(reply: Message, asked: int, *, after: bool = False) -> str:
    """Say why an answer did not help.

    Args:
        reply: The answer. It does not name its unit.
        asked: The unit that was asked.
        after: It is a head, and one of the units after it may have answered.
    """
    unit = f"unit {asked} or one after it" if after else f"unit {asked}"
    match reply:
        case Refused(_, _, _, Reason.NO_SPACE):
            return f"the disk of {unit} is full"
        case Refused(_, _, _, Reason.BUSY):
            return f"{unit} is busy, or can make no new journal file (its log says why)"
        case Refused(_, _, offset, reason):
            return f"{unit} refused {offset}: {reason.name}"
        case WrongEpoch(_, epoch, _):
            return f"{unit} is at epoch {epoch}"
        case _:
            return f"{unit} answered {type(reply).__name__}"


class Writer:
    """Brings complete entries into the log, one at a time each, until they have a verdict."""

    def __init__(
        self,
        cluster: Cluster,
        tokens: TokenFetcher,
        on_stalled: Callable[[OutgoingEntry], None],
        features: FeatureCache,
    ) -> None:
        """Make one; `on_stalled` hears of an entry whose fate waits for units that do not answer."""
        self._features = features
        self._cluster = cluster
        self._on_stalled = on_stalled
        self._tokens = tokens
        self._endpoint = cluster.endpoint
        self._settings = cluster.settings

    async def append(self, entry: OutgoingEntry) -> Offset:
        """Return the offset at which `entry` stands, exactly once.

        Raises:
            NotAppendedError: Its time is over, and it stands nowhere and never will.
            AppendUnknownError: Its time is over while an offset is unsettled, or that offset was
                trimmed or lost.
        """
        backoff = self._cluster.backoff()
        while True:
            granted = entry.granted or await self._tokens.take(entry)
            entry.granted = None
            if granted is None:
                raise NotAppendedError(f"not appended in time: {entry.last_error}")
            outcome = await self._attempt(entry, granted)
            match outcome:
                case WriteOutcome.APPENDED:
                    return granted.token.offset
                case WriteOutcome.OTHER:
                    pass  # `last_error` says why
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
            # Settled as not appended, and after the deadline no new token is taken.
            if self._endpoint.now() >= entry.deadline:
                raise NotAppendedError(f"not appended in time: {entry.last_error}")
            self._cluster.retried()
            if self._cluster.layout.epoch == granted.token.epoch:
                # A loser backs off before it takes the next token, or writers that are slower than
                # readers' fills only make more holes. What a failover has ended lost no race.
                await self._endpoint.sleep(backoff.next_s())

    async def _attempt(self, entry: OutgoingEntry, granted: GrantedToken) -> WriteOutcome | None:
        """Use one token: write, and settle its offset; None if time ran out before."""
        token = granted.token
        began = self._endpoint.now()
        outcome = await self._write(entry, granted)
        if entry.unsettled is None:
            # No Write of it has left, and none will.
            self._tokens.give_back(granted)
            return WriteOutcome.OTHER
        if outcome is None:
            refused = entry.last_error
            outcome = await self._settle(entry, token)
            # That the offset was then filled is only what follows from the refusal.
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
            and self._features.should_fan_out(entry, granted, chain)
        ):
            if await self._fan_out(entry, granted, chain):
                return WriteOutcome.APPENDED
            # Another way can follow at the same offset: whoever has the entry passes it on.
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
            # A token is never used in another epoch than its own: nothing leaves any more once a
            # newer layout is known. (What left before, its units refuse once they are sealed.)
            if self._cluster.layout.epoch != token.epoch:
                return None
            # From here on until it is settled, the entry may come to stand at this offset.
            entry.unsettled = token.offset
            asked_at = self._endpoint.now()
            # After what was offered in vain a unit may be gone.
            refresh_after_s = 0.0 if entry.offered else self._answer_wait_s(entry, left)
            reply = await self._ask_head(head, message, refresh_after_s, left)
            if reply is None:
                entry.last_error = f"unit {head.id} or the units after it did not answer a write"
                return None
            outcome = outcome_of_write(token, entry, reply)
            if outcome is WriteOutcome.OTHER and entry.offered:
                # Rule `refusal-is-not-enough`: the head may die with what it has, and the next one
                # hold what it was offered. A fill settles it on the whole chain.
                entry.last_error = f"offset {token.offset} was filled before the write"
                return None
            if outcome is not None:
                return outcome
            entry.last_error = describe_reply(reply, head.id, after=len(chain) > 1)
            if not _is_retryable(reply, token.epoch):
                return None
            # The unit's layout is on its way to it, or it is busy: the same request again.
            await self._endpoint.sleep(backoff.next_s())
            budget -= self._endpoint.now() - asked_at
        return None

    async def _ask_head(
        self, head: Unit, message: Write, refresh_after_s: float, budget_s: float
    ) -> Message | None:
        """Return the answer to a Write; None if there is none, or a newer layout.

        After `refresh_after_s` it goes on asking and looks for that layout meanwhile: a unit may be gone,
        and the same request goes on only in its epoch. What it waits to leave counts for nothing.
        """
        if refresh_after_s > 0:
            with contextlib.suppress(UnansweredError):
                return await self._endpoint.ask(head.address, message, refresh_after_s)
        if refresh_after_s >= budget_s:
            # A large entry would only begin to leave again.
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
        """Return the result of what units are asked; None as soon as there is a newer layout.

        It is looked for after `refresh_after_s`, and again and again.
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
        """Send an entry to all units of its chain at once; tell whether each of them has it."""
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
        """Return how long to wait for an answer before the layout is asked for."""
        # A large entry is on its way for longer, and would begin anew each time.
        if len(entry.body) > BURST_BYTES_MAX:
            return left
        return min(left, max(self._settings.write_look_s, _REFRESH_FACTOR * self._usual_s()))

    def _usual_s(self) -> float:
        """Return what a write usually takes.

        Where units have more to do than they can, each takes long; to send it again then, or to
        fill its offset, would give them the same work twice. The median, not the tail: a few slow
        writes beside a failure must not make the next failure take longer.
        """
        return min(self._tokens.statistics.usual_s, _USUAL_S_MAX)

    async def _settle(self, entry: OutgoingEntry, token: Token) -> WriteOutcome | None:
        """Learn for certain what the offset holds, by filling it; None if time ran out.

        A granted offset lies below the T of every later epoch, so a Fill can always settle it.
        An answer by which it would lie above a tail or a window is stale: ask again.
        """
        backoff = self._cluster.backoff()
        if self._cluster.layout.epoch == token.epoch:
            # Silence mostly means that there is a new layout.
            await self._cluster.refresh()
        while (left := entry.deadline - self._endpoint.now()) > 0:
            budget = min(left, self._settings.unit_budget_s)
            fill = ask_fill(self._cluster, token.offset, budget)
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
            if isinstance(held, Inconclusive) and held.silent:
                self._on_stalled(entry)
            if not await self._cluster.refresh():
                await self._endpoint.sleep(backoff.next_s())
        return None


def _is_retryable(reply: Message, epoch: Epoch) -> bool:
    """Tell whether the same Write may succeed a moment later, in the same epoch."""
    match reply:
        case WrongEpoch(_, own, _):
            return own <= epoch
        case Refused(_, _, _, reason):
            return reason is Reason.BUSY
        case _:
            return False
