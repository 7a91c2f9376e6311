"""Job that only requests tokens, to measure how many grants per second the leader can make.

Each session is a separate client with its own socket and link, and each request asks for one token.
The messages are those of an appending client, but no entry follows, so every offset is a hole. The
fast path handles the grants if it is available, because a Python client needs several times as much
CPU per grant as the leader.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import TYPE_CHECKING

from corfu.core.effects import Effect
from corfu.errors import UnavailableError
from corfu.fastpath import native
from corfu.link import Link
from corfu.messages import (
    GetStreamToken,
    Grant,
    Message,
    NotLeader,
    Rejected,
    Rejection,
)
from corfu.runtime.committer import CommitLog
from corfu.runtime.endpoint import ClientEndpoint, open_client_endpoint
from corfu.tools.cli.common.connections import ask_health
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import own_key
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.types import Address, ClusterId, Epoch, StreamId

from .base import Counters, JobSpec, driver_counters

if TYPE_CHECKING:
    from corfu.fastpath._native import FastPathHandler, TokenRequester

BUDGET_S = 2.0
"""Time for which a request is retransmitted before it counts as failed."""

POLL_S = 0.1
"""Interval between checks for failed requests, and for a new leader after a refusal."""

ANSWER_S = 2.0
END_S = 3.0

_STREAMS = (StreamId(2**32 - 1),)
"""No stream has this id, so readers of streams may pass the unused tokens."""


@dataclass(frozen=True, slots=True)
class LeaderInfo:
    """The leader that grants tokens, with its cluster id and epoch."""

    cluster: ClusterId
    leader: Address
    epoch: Epoch


class TokenSession:
    """A token client written as a driver core: each reply triggers a request, with no task."""

    def __init__(self, link: Link, leader_info: LeaderInfo, inflight: int) -> None:
        """Create a session, which is idle until `start`.

        Args:
            link: The session's link. The driver sends the requests queued on it.
            leader_info: The leader to ask. The caller may replace it later.
            inflight: Number of requests to keep in flight.
        """
        self.leader_info = leader_info
        self.is_stale = False
        """True if `leader_info` names a former leader or an old epoch."""

        self._link = link
        self._inflight = inflight
        self._pending: dict[int, int] = {}
        """Start time of each pending request, by sequence number in ascending order."""

        self._meter = Meter()
        self._deadline: float | None = None

    @property
    def journal(self) -> CommitLog | None:
        """Always None, since a session has no disk."""
        return None

    @property
    def deadline(self) -> float | None:
        """Time of the next check for failed requests, or None if the session is stopped."""
        return self._deadline

    @property
    def waits(self) -> bool:
        """True if any request is awaiting its reply."""
        return bool(self._pending)

    def start(self, meter: Meter, now: float) -> None:
        """Start sending requests."""
        self._meter = meter
        self._refill(now)

    def stop(self) -> None:
        """Stop sending requests. Those in flight may still be answered."""
        self._deadline = None

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        """Handle a reply. After a grant, send the next request immediately."""
        started = self._pending.pop(message.request.sequence, None)
        if started is None:
            # The request has already timed out.
            return []
        self._link.complete(message.request, now)
        match message:
            case Grant():
                self._meter.samples.append(time.monotonic_ns() - started)
                if self._deadline is not None:
                    self._ask(now)
            case _:
                self._refused(message, sender)
        return []

    def tick(self, now: float) -> list[Effect]:
        """Count the requests that timed out, and replace all failed requests."""
        overdue = time.monotonic_ns() - int((BUDGET_S + POLL_S) * 1e9)
        for sequence in [each for each, started in self._pending.items() if started < overdue]:
            del self._pending[sequence]
            self._fail_unanswered()
        self._refill(now)
        return []

    def _refill(self, now: float) -> None:
        while len(self._pending) < self._inflight and self._ask(now):
            pass
        self._deadline = now + POLL_S

    def _ask(self, now: float) -> bool:
        request = self._link.new_request()
        oldest = next(iter(self._pending), request.sequence)
        fields = request, self.leader_info.epoch, 1, oldest, 0, 0, 0
        message = GetStreamToken(*fields, _STREAMS)
        if not self._link.ask(self.leader_info.leader, message, now, BUDGET_S):
            self._fail("too many requests are pending")
            return False
        self._pending[request.sequence] = time.monotonic_ns()
        return True

    def _fail_unanswered(self) -> None:
        self._fail(f"no answer within {BUDGET_S:g} s")

    def _refused(self, message: Message, sender: Address) -> None:
        match message:
            case Rejected():
                self.is_stale = self.is_stale or message.reason is Rejection.WRONG_EPOCH
                self._fail(f"refused, {message.reason.name} {message.detail}".rstrip())
            case NotLeader():
                self.is_stale = True
                self._fail(f"{sender} is not the leader")
            case _:
                self._fail(f"unexpected reply {type(message).__name__}")

    def _fail(self, text: str) -> None:
        self._meter.error(UnavailableError(f"token: {text}"))


class FastPathSession(TokenSession):
    """A token session whose grants are handled in Rust. Python handles only failures."""

    def __init__(
        self, native: ModuleType, link: Link, leader_info: LeaderInfo, inflight: int
    ) -> None:
        """Create a session. The caller must set `release` before `start`."""
        super().__init__(link, leader_info, inflight)
        self.requester: TokenRequester = native.TokenRequester(
            link.new_request().client, inflight, int(POLL_S * 1e9)
        )
        self._fast_handler: FastPathHandler = self.requester.handler()
        self.release: Callable[[FastPathHandler], None]
        """Sends the datagrams that the fast-path handler has queued."""

    @property
    def waits(self) -> bool:
        """True if any request is awaiting its reply."""
        return self.requester.in_flight > 0

    def active_handler(self) -> FastPathHandler:
        """Return the fast-path handler, which sends a new request for each grant."""
        return self._fast_handler

    def stop(self) -> None:
        """Stop sending requests. Those in flight may still be answered."""
        super().stop()
        self.requester.stop()

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        """Handle a reply other than a grant."""
        if self.requester.cancel(message.request.sequence):
            self._refused(message, sender)
        return []

    def _refill(self, now: float) -> None:
        for _ in range(self.requester.expire(int(BUDGET_S * 1e9))):
            self._fail_unanswered()
        info = self.leader_info
        self.requester.set_leader(info.leader, info.epoch, _STREAMS)
        self.release(self._fast_handler)
        self._deadline = now + POLL_S


@dataclass(frozen=True, slots=True)
class _Client:
    endpoint: ClientEndpoint
    session: TokenSession


class TokenJob:
    """Runs all token sessions of one worker process."""

    def __init__(self, spec: JobSpec) -> None:
        self._spec = spec
        self._clients: list[_Client] = []

    async def open(self) -> None:
        """Find the leader and open the sessions.

        Raises:
            CommandError: The cluster has no leader.
        """
        leader_info = await self._find_leader()
        for _ in range(self._spec.sessions):
            self._clients.append(await _connect(leader_info, self._spec.inflight))

    def meter(self) -> Meter:
        """Return a meter that also collects the latencies recorded by the fast path."""
        meter = Meter(records=1)
        meter.collect = self._took_ns
        return meter

    def _took_ns(self) -> list[int]:
        """Return the latency samples that the fast-path sessions have recorded."""
        return [each for requester in self._requesters() for each in requester.take_latencies_ns()]

    def _requesters(self) -> list[TokenRequester]:
        sessions = [client.session for client in self._clients]
        return [each.requester for each in sessions if isinstance(each, FastPathSession)]

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Request tokens until `stop` is set, then wait up to `END_S` for pending replies."""
        for client in self._clients:
            driver = client.endpoint.driver
            client.session.start(meter, driver.now())
            driver.run(())
        while not stop.is_set():
            try:
                async with asyncio.timeout(POLL_S):
                    await stop.wait()
            except TimeoutError:
                await self._refresh_leader()
        for client in self._clients:
            client.session.stop()
        deadline = time.monotonic() + END_S
        while any(client.session.waits for client in self._clients):
            if time.monotonic() > deadline:
                break
            await asyncio.sleep(POLL_S / 10)  # there is no event for replies

    def counters(self) -> Counters:
        """Return the link counters of all sessions, including fast-path retransmits."""
        total = driver_counters([client.endpoint.driver for client in self._clients])
        total["retransmits"] += sum(requester.retransmits for requester in self._requesters())
        return total

    async def close(self) -> None:
        """Close every session's socket."""
        for client in self._clients:
            await client.endpoint.close()

    async def _refresh_leader(self) -> None:
        stale = [client.session for client in self._clients if client.session.is_stale]
        if not stale:
            return
        try:
            leader_info = await self._find_leader()
        except (CommandError, UnavailableError):
            # An election is in progress. Requests that fail until it ends are counted.
            return
        for session in stale:
            session.leader_info, session.is_stale = leader_info, False

    async def _find_leader(self) -> LeaderInfo:
        health = await ask_health(self._spec.cluster, ANSWER_S)
        if health.leader is None:
            raise CommandError("the cluster has no leader to grant tokens", Status.UNAVAILABLE)
        layout = health.leader.layout
        leader = layout.replica(health.leader.replica)
        return LeaderInfo(layout.cluster, leader.address, layout.epoch)


async def _connect(leader_info: LeaderInfo, inflight: int) -> _Client:
    sessions: list[TokenSession] = []
    module = native()

    def begin(link: Link) -> TokenSession:
        if module is None:
            sessions.append(TokenSession(link, leader_info, inflight))
        else:
            sessions.append(FastPathSession(module, link, leader_info, inflight))
        return sessions[0]

    endpoint = await open_client_endpoint(
        (leader_info.leader,), leader_info.cluster, core=begin, key=own_key()
    )
    (session,) = sessions
    if isinstance(session, FastPathSession):
        session.release = endpoint.driver.release
    return _Client(endpoint, session)
