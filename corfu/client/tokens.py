"""Getting tokens: several entries to a request, and none for an entry that may still grow."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from msgspec import Struct

from corfu.client.cluster import Cluster, Spawn
from corfu.client.packing import GrantedToken, OutgoingEntry, RelayRequest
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


class TokenRequest(Struct, frozen=True):
    """A request for tokens: the layout of its epoch, and how many it is for."""

    request: RequestId
    layout: Layout
    count: int


_Waiter = tuple[OutgoingEntry, "asyncio.Future[GrantedToken | None]"]


class WriteStatistics:
    """What a client reports with each token request: how long writes take, how many lost."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=_SAMPLES_MAX)
        self._fresh = 0
        self._p99_us = 0
        self.usual_s = 0.0
        """The median of the newest writes, as of the last report; 0 before there is one."""
        self._lost = 0
        self._used = 0

    def add(self, write_s: float, *, junked: bool) -> None:
        """Note a write that ended, in an entry or (`junked`) because its offset was filled."""
        self._samples.append(write_s)
        self._fresh += 1
        self._used += 1
        self._lost += junked

    def take(self) -> tuple[int, int, int]:
        """Return (p99 of the newest writes in us, tokens lost, tokens used) since last time."""
        if self._fresh >= 32 or (self._fresh and not self._p99_us):
            times = sorted(self._samples)
            self._p99_us = int(times[len(times) * 99 // 100] * 1e6)
            self.usual_s = times[len(times) // 2]
            self._fresh = 0
        junked, used = self._lost, self._used
        self._lost = self._used = 0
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
        self.oldest_fast_path_request: Callable[[], int | None] = lambda: None
        """Returns the oldest request that the compiled path has under way."""
        self._waiting: deque[_Waiter] = deque()
        self.pending: set[int] = set()
        """Requests under way: the leader forgets its answers to those before."""
        self._taken_over: dict[OutgoingEntry, asyncio.Future[GrantedToken | None]] = {}
        self._scheduled = False

    async def take(self, entry: OutgoingEntry) -> GrantedToken | None:
        """Return a token for `entry`, which is complete; None if its time is over before.

        Cancelled after the token was granted, the token is filled: it is never given to
        another entry, which may have been made after its offset was granted.
        """
        future = self._taken_over.pop(entry, None)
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

    def take_over(self, entries: list[OutgoingEntry], pending: TokenRequest) -> None:
        """Ask again for the tokens of these entries: each `take` gets its own, or `leave` does."""
        loop = asyncio.get_running_loop()
        waiters: list[_Waiter] = [(entry, loop.create_future()) for entry in entries]
        self._taken_over.update(waiters)
        self.pending.add(pending.request.sequence)
        self._spawn(self._get(waiters, pending))

    def relay_message(self, entry: OutgoingEntry, relay: RelayRequest) -> RelayAppend:
        """Return the request to carry `entry`; see `answered`."""
        self.pending.add(relay.request.sequence)
        reports = (self._oldest(), *self.statistics.take())
        return RelayAppend(
            relay.request, relay.layout.epoch, relay.first, *reports, entry.id, entry.body
        )

    def answered(self, request: RequestId) -> None:
        """Note that nobody waits for the answer to a request any more."""
        self.pending.discard(request.sequence)

    def leave(self, entry: OutgoingEntry) -> None:
        """Note that nobody will take a token for an entry."""
        future = self._taken_over.pop(entry, None)
        if future is not None:
            future.cancel()

    def _ask_for_waiting(self) -> None:
        self._scheduled = False
        count_max = self._cluster.settings.tokens_per_request_max
        while self._waiting:
            count = min(len(self._waiting), count_max)
            self._spawn(self._get([self._waiting.popleft() for _ in range(count)]))

    async def _get(self, waiters: list[_Waiter], pending: TokenRequest | None = None) -> None:
        """Ask until every taker has a token, is gone, or has no time left.

        First by the request that was `pending` already, even for nobody: its answer may be on its
        way, with tokens that are to be filled.
        """
        backoff = self._cluster.backoff()
        while (waiters := self._still_waiting(waiters)) or pending is not None:
            pending = pending or self._new_request(len(waiters))
            layout = pending.layout
            grant = await self._ask([entry for entry, _ in waiters], pending)
            pending = None
            if grant is None:
                await self._cluster.endpoint.sleep(backoff.next_s())
                continue
            self._cluster.learn_write_times(grant.write_p99_us, grant.lost_permille)
            if not self._cluster.latency_report_pending:
                self._cluster.schedule_latency_report(lambda: self.statistics.usual_s)
            for number in range(grant.count):
                offset = Offset(grant.offset + number)
                self._cluster.saw(offset)
                granted = GrantedToken(Token(grant.epoch, offset), layout, grant.window_end)
                if number < len(waiters) and not waiters[number][1].done():
                    waiters[number][1].set_result(granted)
                else:
                    self.give_back(granted)

    def _still_waiting(self, waiters: list[_Waiter]) -> list[_Waiter]:
        """Return those that want a token, and turn away those whose time is over.

        Nobody else would: a call that its caller gave up has no deadline that anybody looks at,
        and its entry would keep its place among those in flight for ever.
        """
        now = self._cluster.endpoint.now()
        waiting: list[_Waiter] = []
        for entry, future in waiters:
            if future.done():
                continue
            if now < entry.deadline:
                waiting.append((entry, future))
            else:
                future.set_result(None)
        return waiting

    async def _ask(self, entries: list[OutgoingEntry], pending: TokenRequest) -> Grant | None:
        """Ask the leader of this epoch once; None if it came to nothing (see `last_error`)."""
        try:
            message = self._message(pending)
            # A little longer than anybody waits: a token that is granted late is filled at once
            # and not a hole until the leader sweeps.
            budget = self._cluster.settings.replica_budget_s
            latest = max([e.deadline for e in entries], default=self._cluster.endpoint.now())
            deadline = latest + budget
            reply = await self._cluster.ask_leader(message, deadline, "append")
        except UnavailableError as error:
            last_error = str(error)
        else:
            # Fewer than were asked for where a chain takes no appends; each token beyond that would
            # cost a fill.
            if (
                isinstance(reply, Grant)
                and reply.epoch == pending.layout.epoch
                and 1 <= reply.count <= pending.count
            ):
                return reply
            last_error = "the leader's answer made no sense"
            if isinstance(reply, Rejected):
                last_error = (
                    f"the leader refused tokens: {reply.reason.name} {reply.detail}".rstrip()
                )
                if reply.reason is not Rejection.TOO_OLD:
                    await self._cluster.refresh()
        finally:
            self.answered(pending.request)
        for entry in entries:
            entry.last_error = last_error
        return None

    def _new_request(self, count: int) -> TokenRequest:
        request = self._cluster.endpoint.new_request()
        self.pending.add(request.sequence)
        return TokenRequest(request, self._cluster.layout, count)

    def _message(self, pending: TokenRequest) -> GetToken:
        reports = (self._oldest(), *self.statistics.take())
        return GetToken(pending.request, pending.layout.epoch, pending.count, *reports)

    def _oldest(self) -> int:
        """Return the oldest request under way: the leader may forget its answers before that."""
        oldest_fast_path_request = self.oldest_fast_path_request()
        return (
            min(self.pending)
            if oldest_fast_path_request is None
            else min(oldest_fast_path_request, *self.pending)
        )
