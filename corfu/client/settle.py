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
import math
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import NamedTuple, TypeVar, assert_never

from msgspec import Struct

from corfu.client.cluster import Cluster, Endpoint, Spawn
from corfu.client.packing import Carriage, GrantedToken, OutgoingEntry
from corfu.config import BURST_BYTES_MAX
from corfu.errors import AppendUnknownError, NotAppendedError, UnavailableError
from corfu.layout import Layout, Unit
from corfu.messages import (
    FEATURE_FAN_OUT,
    FEATURE_RELAY,
    AlreadyWritten,
    FanOutWrite,
    FeaturesAre,
    Fill,
    Filled,
    GetFeatures,
    GetToken,
    Grant,
    HeldOffset,
    Message,
    NotWritten,
    Offer,
    Reason,
    Refused,
    Rejected,
    Rejection,
    RelayAppend,
    Stored,
    Write,
    Written,
    WrongEpoch,
)
from corfu.ports import UnansweredError
from corfu.runtime.program import lasting_task
from corfu.types import JUNK_ID, Address, Digest, Epoch, Offset, RequestId, State, Token, UnitId

# Getting tokens: several entries to a request, and none for an entry that may still grow.

_SAMPLES_MAX = 256


class Asked(Struct, frozen=True):
    """A request for tokens: the layout of its epoch, and how many it is for."""

    request: RequestId
    layout: Layout
    count: int


_Taker = tuple[OutgoingEntry, "asyncio.Future[GrantedToken | None]"]


class WriteStatistics:
    """What a client reports with each token request: how long writes take, how many lost."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=_SAMPLES_MAX)
        self._fresh = 0
        self._p99_us = 0
        self.usual_s = 0.0
        """The median of the newest writes, as of the last report; 0 before there is one."""
        self._junked = 0
        self._used = 0

    def add(self, write_s: float, *, junked: bool) -> None:
        """Note a write that ended, in an entry or (`junked`) because its offset was filled."""
        self._samples.append(write_s)
        self._fresh += 1
        self._used += 1
        self._junked += junked

    def take(self) -> tuple[int, int, int]:
        """Return (p99 of the newest writes in us, tokens lost, tokens used) since last time."""
        if self._fresh >= 32 or (self._fresh and not self._p99_us):
            times = sorted(self._samples)
            self._p99_us = int(times[len(times) * 99 // 100] * 1e6)
            self.usual_s = times[len(times) // 2]
            self._fresh = 0
        junked, used = self._junked, self._used
        self._junked = self._used = 0
        return self._p99_us, junked, used


class TokenFetcher:
    """Gets each complete entry a token of the newest epoch."""

    def __init__(
        self, cluster: Cluster, spawn: Spawn, fill: Callable[[GrantedToken], None]
    ) -> None:
        """Make one.

        Args:
            cluster: The way to the leader.
            spawn: Starts a background task.
            fill: Is given each token that no entry needs any more (also by others, as
                `give_back`), to fill its offset in the background.
        """
        self.statistics = WriteStatistics()
        self._cluster = cluster
        self._spawn = spawn
        self.give_back = fill
        self.also_asked: Callable[[], int | None] = lambda: None
        """Returns the oldest request that the compiled path has under way."""
        self._waiting: deque[_Taker] = deque()
        self.asked: set[int] = set()
        """Requests under way: the leader forgets its answers to those before."""
        self._asked_before: dict[OutgoingEntry, asyncio.Future[GrantedToken | None]] = {}
        self._scheduled = False

    async def take(self, entry: OutgoingEntry) -> GrantedToken | None:
        """Return a token for `entry`, which is complete; None if its time is over before.

        Cancelled after the token was granted, the token is filled: it is never given to
        another entry, which may have been made after its offset was granted.
        """
        future = self._asked_before.pop(entry, None)
        if future is None:
            future = asyncio.get_running_loop().create_future()
            self._waiting.append((entry, future))
            if not self._scheduled:
                self._scheduled = True
                # One turn later: entries made in the same turn share a request.
                asyncio.get_running_loop().call_soon(self._ask_for_waiting)
        try:
            return await future
        except asyncio.CancelledError:
            granted = future.result() if future.done() and not future.cancelled() else None
            if granted is not None:
                self.give_back(granted)
            raise

    def take_over(self, entries: list[OutgoingEntry], asked: Asked) -> None:
        """Ask again for the tokens of these entries: each `take` gets its own, or `leave` does."""
        loop = asyncio.get_running_loop()
        takers: list[_Taker] = [(entry, loop.create_future()) for entry in entries]
        self._asked_before.update(takers)
        self.asked.add(asked.request.sequence)
        self._spawn(self._get(takers, asked))

    def carry(self, entry: OutgoingEntry, by: Carriage) -> RelayAppend:
        """Return the request to carry `entry`; see `answered`."""
        self.asked.add(by.request.sequence)
        reports = (self._oldest(), *self.statistics.take())
        return RelayAppend(by.request, by.layout.epoch, by.first, *reports, entry.id, entry.body)

    def answered(self, request: RequestId) -> None:
        """Note that nobody waits for the answer to a request any more."""
        self.asked.discard(request.sequence)

    def leave(self, entry: OutgoingEntry) -> None:
        """Note that nobody will take a token for an entry."""
        future = self._asked_before.pop(entry, None)
        if future is not None:
            future.cancel()

    def _ask_for_waiting(self) -> None:
        self._scheduled = False
        count_max = self._cluster.settings.tokens_per_request_max
        while self._waiting:
            count = min(len(self._waiting), count_max)
            self._spawn(self._get([self._waiting.popleft() for _ in range(count)]))

    async def _get(self, takers: list[_Taker], asked: Asked | None = None) -> None:
        """Ask until every taker has a token, is gone, or has no time left.

        First by the request that was `asked` already, even for nobody: its answer may be on its
        way, with tokens that are to be filled.
        """
        backoff = self._cluster.backoff()
        while (takers := self._still_waiting(takers)) or asked is not None:
            asked = asked or self._new_request(len(takers))
            layout = asked.layout
            grant = await self._ask([entry for entry, _ in takers], asked)
            asked = None
            if grant is None:
                await self._cluster.endpoint.sleep(backoff.next_s())
                continue
            self._cluster.learn_write_times(grant.write_p99_us, grant.lost_permille)
            if not self._cluster.telling:
                self._cluster.tell_median(lambda: self.statistics.usual_s)
            for number in range(grant.count):
                offset = Offset(grant.offset + number)
                self._cluster.saw(offset)
                granted = GrantedToken(Token(grant.epoch, offset), layout, grant.window_end)
                if number < len(takers) and not takers[number][1].done():
                    takers[number][1].set_result(granted)
                else:
                    self.give_back(granted)

    def _still_waiting(self, takers: list[_Taker]) -> list[_Taker]:
        """Return those that want a token, and turn away those whose time is over.

        Nobody else would: a call that its caller gave up has no deadline that anybody looks at,
        and its entry would keep its place among those in flight for ever.
        """
        now = self._cluster.endpoint.now()
        waiting: list[_Taker] = []
        for entry, future in takers:
            if future.done():
                continue
            if now < entry.deadline:
                waiting.append((entry, future))
            else:
                future.set_result(None)
        return waiting

    async def _ask(self, entries: list[OutgoingEntry], asked: Asked) -> Grant | None:
        """Ask the leader of this epoch once; None if it came to nothing (see `trouble`)."""
        try:
            message = self._message(asked)
            # A little longer than anybody waits: a token that is granted late is filled at once
            # and not a hole until the leader sweeps.
            budget = self._cluster.settings.replica_budget_s
            latest = max([e.deadline for e in entries], default=self._cluster.endpoint.now())
            deadline = latest + budget
            reply = await self._cluster.ask_leader(message, deadline, "append")
        except UnavailableError as error:
            trouble = str(error)
        else:
            # Fewer than were asked for where a chain takes no appends; each token beyond that would
            # cost a fill.
            if (
                isinstance(reply, Grant)
                and reply.epoch == asked.layout.epoch
                and 1 <= reply.count <= asked.count
            ):
                return reply
            trouble = "the leader's answer made no sense"
            if isinstance(reply, Rejected):
                trouble = f"the leader refused tokens: {reply.reason.name} {reply.detail}".rstrip()
                if reply.reason is not Rejection.TOO_OLD:
                    await self._cluster.refresh()
        finally:
            self.answered(asked.request)
        for entry in entries:
            entry.trouble = trouble
        return None

    def _new_request(self, count: int) -> Asked:
        request = self._cluster.endpoint.new_request()
        self.asked.add(request.sequence)
        return Asked(request, self._cluster.layout, count)

    def _message(self, asked: Asked) -> GetToken:
        reports = (self._oldest(), *self.statistics.take())
        return GetToken(asked.request, asked.layout.epoch, asked.count, *reports)

    def _oldest(self) -> int:
        """Return the oldest request under way: the leader may forget its answers before that."""
        also_asked = self.also_asked()
        return min(self.asked) if also_asked is None else min(also_asked, *self.asked)


T = TypeVar("T")

_SLOW_LOOK = 4.0
_SLOW_BUDGET = 8.0
"""How many usual writes to wait for an answer, before the layout is asked for and in all."""

_USUAL_S_MAX = 0.25

_LOOK_AGAIN_S = 0.1
"""How long between looks for a newer layout once a Write has been silent for long, at least."""


class Fate(enum.Enum):
    """What became of an entry at one offset, for ever."""

    APPENDED = 1
    OTHER = 2
    """Junk or another entry stands there: this one never will."""
    GONE = 3
    """Trimmed or lost: nobody can tell any more what stood there."""
    CONFLICT = 4
    """The own id with other bytes: a rule of the protocol was broken."""


class Trouble(Struct, frozen=True):
    """An answer, or none (`silent`), that settles nothing; the text says why."""

    text: str
    silent: bool = False


def judge_write(token: Token, entry: OutgoingEntry, reply: Message) -> Fate | None:
    """Return what the answer to a Write settles, None if it settles nothing."""
    match reply:
        case Written(_, epoch, offset, entry_id):
            matches = (epoch, offset, entry_id) == (token.epoch, token.offset, entry.id)
            return Fate.APPENDED if matches else None
        case AlreadyWritten(_, epoch, offset, entry_id, state):
            if (epoch, offset) != (token.epoch, token.offset):
                return None
            if state in (State.TRIMMED, State.LOST):
                return Fate.GONE
            # The own id would mean that a unit took a retransmission for another entry: that
            # says nothing about the chain.
            other = state is State.JUNK or (state is State.DATA and entry_id != entry.id)
            return Fate.OTHER if other else None
        case _:
            # WrongEpoch, or Refused for any reason: the answering unit stores nothing now, but a
            # copy of the Write sent before may have been stored, or come late.
            return None


def judge_fill(entry: OutgoingEntry, held: HeldOffset) -> Fate:
    """Return what a fill's answer says of the entry; every one of them settles the offset."""
    match held.state:
        case State.DATA if held.entry_id == entry.id:
            return Fate.APPENDED if held.digest == entry.digest else Fate.CONFLICT
        case State.DATA | State.JUNK:
            return Fate.OTHER
        case _:
            return Fate.GONE


def held_in(reply: Filled, offset: Offset) -> HeldOffset | None:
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
) -> HeldOffset | NotWritten | Trouble:
    """Ask the head, in the newest epoch known, what `offset` holds, or to fill it."""
    layout = cluster.layout
    chain = layout.chain_of(offset)
    if not chain:
        return without_chain(cluster, layout, offset)
    request = cluster.endpoint.new_request()
    end = Offset(offset + 1)
    message = Fill(request, layout.epoch, offset, end, only_if_written)
    try:
        reply = await cluster.endpoint.ask(chain[0].address, message, budget_s)
    except UnansweredError:
        return Trouble(f"unit {chain[0].id} did not answer a fill of {offset}", silent=True)
    if isinstance(reply, Filled) and reply.epoch == layout.epoch:
        held = held_in(reply, offset)
        if held is not None:
            return held
    if isinstance(reply, NotWritten) and only_if_written and reply.epoch == layout.epoch:
        return reply
    return Trouble(describe(reply, chain[0].id, after=len(chain) > 1))


def without_chain(cluster: Cluster, layout: Layout, offset: Offset) -> HeldOffset | Trouble:
    """Say what an offset holds whose chain the layout leaves empty.

    In a closed segment the chain was abandoned: all it held from the trim mark on is lost. In
    the open one nothing was granted yet, so a layout that says this of a granted offset is old.
    """
    if layout.segment_of(offset).end is None:
        return Trouble(f"the layout of epoch {layout.epoch} has no chain for {offset} yet")
    state = State.TRIMMED if offset < cluster.trim_mark else State.LOST
    return HeldOffset(offset, state, JUNK_ID, Digest(0))


def describe(reply: Message, asked: int, *, after: bool = False) -> str:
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
        stranded: Callable[[OutgoingEntry], None],
        ways: Ways,
    ) -> None:
        """Make one; `stranded` hears of an entry whose fate waits for units that do not answer."""
        self._ways = ways
        self._cluster = cluster
        self._stranded = stranded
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
                raise NotAppendedError(f"not appended in time: {entry.trouble}")
            fate = await self._attempt(entry, granted)
            match fate:
                case Fate.APPENDED:
                    return granted.token.offset
                case Fate.OTHER:
                    pass  # `trouble` says why
                case Fate.GONE:
                    raise AppendUnknownError(
                        f"offset {granted.token.offset} was trimmed or lost before the append "
                        "was known to be there"
                    )
                case Fate.CONFLICT:
                    raise AppendUnknownError(
                        f"offset {granted.token.offset} holds the entry's id with other bytes: "
                        "a rule of the protocol was broken"
                    )
                case None:
                    raise AppendUnknownError(
                        f"time ran out while offset {granted.token.offset} was unsettled: "
                        f"{entry.trouble}"
                    )
                case _:
                    assert_never(fate)
            # Settled as not appended, and after the deadline no new token is taken.
            if self._endpoint.now() >= entry.deadline:
                raise NotAppendedError(f"not appended in time: {entry.trouble}")
            self._cluster.retried()
            if self._cluster.layout.epoch == granted.token.epoch:
                # A loser backs off before it takes the next token, or writers that are slower than
                # readers' fills only make more holes. What a failover has ended lost no race.
                await self._endpoint.sleep(backoff.next_s())

    async def _attempt(self, entry: OutgoingEntry, granted: GrantedToken) -> Fate | None:
        """Use one token: write, and settle its offset; None if time ran out before."""
        token = granted.token
        began = self._endpoint.now()
        fate = await self._write(entry, granted)
        if entry.unsettled is None:
            # No Write of it has left, and none will.
            self._tokens.give_back(granted)
            return Fate.OTHER
        if fate is None:
            refused = entry.trouble
            fate = await self._settle(entry, token)
            # That the offset was then filled is only what follows from the refusal.
            if fate is Fate.OTHER:
                entry.trouble = refused
        elif fate is Fate.OTHER:
            entry.trouble = f"offset {token.offset} was filled before the write"
        if fate is not None:
            self._tokens.statistics.add(self._endpoint.now() - began, junked=fate is Fate.OTHER)
            entry.unsettled, entry.offered = None, False
        return fate

    async def _write(self, entry: OutgoingEntry, granted: GrantedToken) -> Fate | None:
        token = granted.token
        chain = granted.layout.chain_of(token.offset)
        if not chain:
            return None
        if entry.alone and entry.request is None and self._ways.suit(entry, granted, chain):
            if await self._spread(entry, granted, chain):
                return Fate.APPENDED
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
        budget = max(self._settings.write_budget_s, _SLOW_BUDGET * self._usual_s())
        while (left := min(budget, entry.deadline - self._endpoint.now())) > 0:
            # A token is never used in another epoch than its own: nothing leaves any more once a
            # newer layout is known. (What left before, its units refuse once they are sealed.)
            if self._cluster.layout.epoch != token.epoch:
                return None
            # From here on until it is settled, the entry may come to stand at this offset.
            entry.unsettled = token.offset
            asked_at = self._endpoint.now()
            # After what was offered in vain a unit may be gone.
            look_s = 0.0 if entry.offered else self._answer_wait_s(entry, left)
            reply = await self._ask_head(head, message, look_s, left)
            if reply is None:
                entry.trouble = f"unit {head.id} or the units after it did not answer a write"
                return None
            fate = judge_write(token, entry, reply)
            if fate is Fate.OTHER and entry.offered:
                # Rule `refusal-is-not-enough`: the head may die with what it has, and the next one
                # hold what it was offered. A fill settles it on the whole chain.
                entry.trouble = f"offset {token.offset} was filled before the write"
                return None
            if fate is not None:
                return fate
            entry.trouble = describe(reply, head.id, after=len(chain) > 1)
            if not _comes_back(reply, token.epoch):
                return None
            # The unit's layout is on its way to it, or it is busy: the same request again.
            await self._endpoint.sleep(backoff.next_s())
            budget -= self._endpoint.now() - asked_at
        return None

    async def _ask_head(
        self, head: Unit, message: Write, look_s: float, budget_s: float
    ) -> Message | None:
        """Return the answer to a Write; None if there is none, or a newer layout.

        After `look_s` it goes on asking and looks for that layout meanwhile: a unit may be gone,
        and the same request goes on only in its epoch. What it waits to leave counts for nothing.
        """
        if look_s > 0:
            with contextlib.suppress(UnansweredError):
                return await self._endpoint.ask(head.address, message, look_s)
        if look_s >= budget_s:
            # A large entry would only begin to leave again.
            return None
        endpoint = self._endpoint

        async def answer() -> Message | None:
            try:
                return await endpoint.ask(head.address, message, budget_s - look_s)
            except UnansweredError:
                return None

        return await self._unless_newer(answer(), message.epoch, 0.0)

    async def _unless_newer(
        self, work: Coroutine[object, object, T | None], epoch: Epoch, look_s: float
    ) -> T | None:
        """Return the result of what units are asked; None as soon as there is a newer layout.

        It is looked for after `look_s`, and again and again.
        """
        task = lasting_task(asyncio.get_running_loop(), work)
        try:
            while not (await asyncio.wait({task}, timeout=look_s))[0]:
                await self._cluster.refresh()
                if self._cluster.layout.epoch != epoch:
                    return None
                look_s = max(_LOOK_AGAIN_S, self._usual_s())
            return task.result()
        finally:
            task.cancel()

    async def _spread(
        self, entry: OutgoingEntry, granted: GrantedToken, chain: tuple[Unit, ...]
    ) -> bool:
        """Send an entry to all units of its chain at once; tell whether each of them has it."""
        left = entry.deadline - self._endpoint.now()
        if left <= 0 or self._cluster.layout.epoch != granted.token.epoch:
            return False
        entry.unsettled = granted.token.offset
        wait_s = self._answer_wait_s(entry, left)
        lacking = await spread(self._cluster.endpoint, entry, granted, chain, wait_s)
        if lacking is None:
            return True
        if lacking.answer is None:
            entry.trouble = f"unit {lacking.unit} did not answer a write"
            await self._cluster.refresh()
        else:
            entry.trouble = describe(lacking.answer, lacking.unit)
        return False

    def _answer_wait_s(self, entry: OutgoingEntry, left: float) -> float:
        """Return how long to wait for an answer before the layout is asked for."""
        # A large entry is on its way for longer, and would begin anew each time.
        if len(entry.body) > BURST_BYTES_MAX:
            return left
        return min(left, max(self._settings.write_look_s, _SLOW_LOOK * self._usual_s()))

    def _usual_s(self) -> float:
        """Return what a write usually takes.

        Where units have more to do than they can, each takes long; to send it again then, or to
        fill its offset, would give them the same work twice. The median, not the tail: a few slow
        writes beside a failure must not make the next failure take longer.
        """
        return min(self._tokens.statistics.usual_s, _USUAL_S_MAX)

    async def _settle(self, entry: OutgoingEntry, token: Token) -> Fate | None:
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
            held = await self._unless_newer(fill, self._cluster.layout.epoch, _LOOK_AGAIN_S)
            if held is None:
                continue
            if isinstance(held, HeldOffset):
                return judge_fill(entry, held)
            entry.trouble = held.text if isinstance(held, Trouble) else "a fill filled nothing"
            if isinstance(held, Trouble) and held.silent:
                self._stranded(entry)
            if not await self._cluster.refresh():
                await self._endpoint.sleep(backoff.next_s())
        return None


def _comes_back(reply: Message, epoch: Epoch) -> bool:
    """Tell whether the same Write may succeed a moment later, in the same epoch."""
    match reply:
        case WrongEpoch(_, own, _):
            return own <= epoch
        case Refused(_, _, _, reason):
            return reason is Reason.BUSY
        case _:
            return False


# Spread writes: an entry goes to all units of its chain at once, which saves a round trip.
#
# That pays where a trip takes longer than sending the entry several times. So it is for small
# entries of a program that waits for each, and for units that are far away. Which they are, and
# whether they take such entries, they are asked once an epoch: no process takes another's place
# within one.

SPREAD_BYTES_MAX = 8 << 10
"""Two more copies of a larger entry may take as long as the trip that they save: 1.3 ms, where a
client sends 100 Mbit/s."""

_TIMES = 8
"""So often a unit is asked that seems to be far away: it may only have been busy."""

_AGAIN_S, _AGAIN_S_MAX = 1.0, 60.0
"""And again after pauses that double: one busy moment must not slow a client for a whole epoch."""


class Ways:
    """What is known, in the newest epoch, of who takes spread writes and how far away he is."""

    def __init__(
        self,
        cluster: Cluster,
        spawn: Spawn,
        learnt: Callable[[], None],
    ) -> None:
        """Know nothing yet.

        Args:
            cluster: What is known of it.
            spawn: Starts a background task.
            learnt: Is called whenever more is known.
        """
        self.pay = False
        """Whether any unit is so far away that spread writes pay."""
        self._cluster = cluster
        self._spawn = spawn
        self._learnt = learnt
        # uvloop's clock counts whole milliseconds, so a trip of 1.4 ms often reads as 1 ms: the
        # threshold itself must count as far. Of shorter trips in a row one soon reads as 0.
        self._least_s = 0.999 * cluster.settings.spread_path_s
        self._epoch = Epoch(0)
        self._asked: set[int] = set()
        """Chains of the open segment, by their numbers."""
        self._trips: dict[UnitId, float] = {}
        """How long one takes, in seconds, to each unit that takes offers."""
        self._carries = False
        """Whether the leader sends entries on, and is far away."""
        self._again_at, self._again_s = math.inf, _AGAIN_S

    def learn(self, offset: Offset) -> None:
        """Ask the units of the chain that a new offset belongs to, if they were not asked yet."""
        layout = self._cluster.layout
        if layout.epoch != self._epoch:
            self._epoch, self.pay, self._carries = layout.epoch, False, False
            self._asked.clear()
            self._trips.clear()
            self._again_at, self._again_s = self._cluster.endpoint.now() + _AGAIN_S, _AGAIN_S
        if self.pay and self._least_s and self._cluster.endpoint.now() >= self._again_at:
            self._ask_again(layout)
        chains = layout.open_segment.chains
        # There are none while no unit is left to make one of.
        number = offset % max(1, len(chains))
        if not chains or number in self._asked or math.isinf(self._least_s):
            return
        if not self._asked and self._cluster.leader is not None:
            self._spawn(self._ask_leader(self._cluster.leader, layout.epoch))
        self._asked.add(number)
        if len(chains[number]) > 1:
            for id_ in chains[number]:
                self._spawn(self._ask_unit(layout.unit(id_), layout.epoch))

    def suit(self, entry: OutgoingEntry, granted: GrantedToken, chain: Sequence[Unit]) -> bool:
        """Tell whether an entry is to be spread over this chain, that of its token."""
        if granted.token.epoch != self._epoch or len(entry.body) > SPREAD_BYTES_MAX:
            return False
        trips = [self._trips.get(unit.id) for unit in chain]
        # Whoever does not answer takes none of it, and one such unit is enough.
        known = [trip for trip in trips if trip is not None]
        return len(known) == len(trips) > 1 and max(known) > self._least_s

    def carry(self, entry: OutgoingEntry) -> bool:
        """Tell whether an entry is to go to the leader, which sends it on."""
        return len(entry.body) <= SPREAD_BYTES_MAX and self.carries

    @property
    def carries(self) -> bool:
        """Whether small entries are to go to the leader. For which chain is not known before."""
        if not self._carries or not self.pay:
            return False
        layout = self._cluster.layout
        return (
            layout.epoch == self._epoch
            and self._cluster.leader is not None
            and all(id_ in self._trips for chain in layout.open_segment.chains for id_ in chain)
        )

    @property
    def longest_s(self) -> float:
        """How long a trip takes to the unit that is farthest away."""
        return max(self._trips.values(), default=0.0)

    def _ask_again(self, layout: Layout) -> None:
        self._again_s = min(2 * self._again_s, _AGAIN_S_MAX)
        self._again_at = self._cluster.endpoint.now() + self._again_s
        for id_, trip_s in self._trips.items():
            if trip_s > self._least_s:
                self._spawn(self._ask_unit(layout.unit(id_), layout.epoch))

    async def _ask_unit(self, unit: Unit, epoch: Epoch) -> None:
        trip_s = await self._trip(unit.address, FEATURE_FAN_OUT)
        if trip_s is None or epoch != self._epoch:
            return
        if unit.id not in self._trips or trip_s <= self._least_s:
            self._trips[unit.id] = trip_s
            self.pay = self.longest_s > self._least_s
            self._learnt()

    async def _ask_leader(self, leader: Address, epoch: Epoch) -> None:
        trip_s = await self._trip(leader, FEATURE_RELAY)
        if trip_s is not None and trip_s > self._least_s and epoch == self._epoch:
            # All units answer the client then, also those to which it does not write.
            self._cluster.greet_all()
            self._carries = True
            self._learnt()

    async def _trip(self, to: Address, way: int) -> float | None:
        """Return how long a trip takes to a process that takes entries in this way, or None."""
        endpoint, budget_s = self._cluster.endpoint, self._cluster.settings.unit_budget_s
        trip_s = math.inf
        for _ in range(_TIMES):
            began = endpoint.now()
            try:
                reply = await endpoint.ask(to, GetFeatures(endpoint.new_request()), budget_s)
            except UnansweredError:
                return None
            if not isinstance(reply, FeaturesAre) or not reply.ways & way:
                return None
            trip_s = min(trip_s, endpoint.now() - began)
            if trip_s <= self._least_s:
                break
        return trip_s


class Lacking(NamedTuple):
    """A unit that has not said that it has an entry, and what it said instead, if anything."""

    unit: UnitId
    answer: Message | None


async def spread(
    endpoint: Endpoint,
    entry: OutgoingEntry,
    granted: GrantedToken,
    chain: Sequence[Unit],
    budget_s: float,
) -> Lacking | None:
    """Send an entry to all units of its token's chain; None if each of them has it on disk.

    Then it is appended. Rule `stored-by-all`: by all units of the token's own layout, in its epoch.
    Anything else settles nothing.
    """
    token, new_request = granted.token, endpoint.new_request
    fields = (token.epoch, token.offset, entry.id, granted.window_end, entry.body)
    messages = [
        FanOutWrite(new_request(), *fields),
        *(Offer(new_request(), *fields) for _ in chain[1:]),
    ]

    async def ask(unit: Unit, message: Message) -> Lacking | None:
        try:
            answer = await endpoint.ask(unit.address, message, budget_s)
        except UnansweredError:
            return Lacking(unit.id, None)
        stored = Stored(message.request, token.epoch, token.offset, entry.id, unit.id)
        return None if answer == stored else Lacking(unit.id, answer)

    loop = asyncio.get_running_loop()
    asks = [lasting_task(loop, ask(*each)) for each in zip(chain, messages, strict=True)]
    try:
        for first in asyncio.as_completed(asks):
            if (lacking := await first) is not None:
                return lacking
        return None
    finally:
        for each in asks:
            each.cancel()
