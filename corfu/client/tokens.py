"""Getting tokens: several entries to a request, and none for an entry that may still grow."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from msgspec import Struct

from corfu.client.cluster import Cluster, Spawn
from corfu.client.packing import Carriage, GrantedToken, OutgoingEntry
from corfu.errors import UnavailableError
from corfu.layout import Layout
from corfu.messages import (
    GetToken,
    Grant,
    Rejected,
    Rejection,
    RelayAppend,
)
from corfu.types import Offset, RequestId, Token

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
