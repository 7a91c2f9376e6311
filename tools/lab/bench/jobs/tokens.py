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

from corfu.errors import UnavailableError
from corfu.fastpath import native
from corfu.link import Link
from corfu.messages import GetToken, Grant, Message, NotLeader, Rejected, Rejection
from corfu.ports import Effect
from corfu.runtime.committer import CommitLog
from corfu.runtime.endpoint import Asking, open_asking
from corfu.tools.cli.admin_client import ask_health
from corfu.tools.cli.failure import CommandError, Status
from corfu.tools.cli.options import own_key
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.types import Address, ClusterId, Epoch

from .base import Assignment, Counters, driver_counters

if TYPE_CHECKING:
    from corfu.fastpath._native import PlainRole, TokenAsker

BUDGET_S = 2.0
"""Time for which a request is retransmitted before it counts as failed."""

LOOK_S = 0.1
"""Interval between checks for failed requests, and for a new leader after a refusal."""

ANSWER_S = 2.0
END_S = 3.0


@dataclass(frozen=True, slots=True)
class Aim:
    """The leader that grants tokens, with its cluster id and epoch."""

    cluster: ClusterId
    leader: Address
    epoch: Epoch


class TokenSession:
    """A token client written as a driver core: each reply triggers a request, with no task."""

    def __init__(self, link: Link, aim: Aim, inflight: int) -> None:
        """Create a session, which is idle until `start`.

        Args:
            link: The session's link. The driver sends the requests queued on it.
            leader_info: The leader to ask. The caller may replace it later.
            inflight: Number of requests to keep in flight.
        """
        self.aim = aim
        self.is_stale = False
        """True if `leader_info` names a former leader or an old epoch."""

        self._link = link
        self._inflight = inflight
        self._asked: dict[int, int] = {}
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
        return bool(self._asked)

    def start(self, meter: Meter, now: float) -> None:
        """Start sending requests."""
        self._meter = meter
        self._fill_up(now)

    def stop(self) -> None:
        """Stop sending requests. Those in flight may still be answered."""
        self._deadline = None

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        """Handle a reply. After a grant, send the next request immediately."""
        begun = self._asked.pop(message.request.sequence, None)
        if begun is None:
            # The request has already timed out.
            return []
        self._link.complete(message.request, now)
        match message:
            case Grant():
                self._meter.samples.append(time.monotonic_ns() - begun)
                if self._deadline is not None:
                    self._ask(now)
            case _:
                self._refused(message, sender)
        return []

    def tick(self, now: float) -> list[Effect]:
        """Count the requests that timed out, and replace all failed requests."""
        overdue = time.monotonic_ns() - int((BUDGET_S + LOOK_S) * 1e9)
        for sequence in [each for each, begun in self._asked.items() if begun < overdue]:
            del self._asked[sequence]
            self._fail_unanswered()
        self._fill_up(now)
        return []

    def _fill_up(self, now: float) -> None:
        while len(self._asked) < self._inflight and self._ask(now):
            pass
        self._deadline = now + LOOK_S

    def _ask(self, now: float) -> bool:
        request = self._link.new_request()
        oldest = next(iter(self._asked), request.sequence)
        message = GetToken(request, self.aim.epoch, 1, oldest, 0, 0, 0)
        if not self._link.ask(self.aim.leader, message, now, BUDGET_S):
            self._fail("too many requests wait")
            return False
        self._asked[request.sequence] = time.monotonic_ns()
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
                self._fail(f"{sender} does not lead")
            case _:
                self._fail(f"answered by {type(message).__name__}")

    def _fail(self, text: str) -> None:
        self._meter.error(UnavailableError(f"token: {text}"))


class CompiledSession(TokenSession):
    """A token session whose grants are handled in Rust. Python handles only failures."""

    def __init__(self, native: ModuleType, link: Link, aim: Aim, inflight: int) -> None:
        """Create a session. The caller must set `release` before `start`."""
        super().__init__(link, aim, inflight)
        self.asker: TokenAsker = native.TokenAsker(
            link.new_request().client, inflight, int(LOOK_S * 1e9)
        )
        self._role: PlainRole = self.asker.role()
        self.release: Callable[[PlainRole], None]
        """Sends the datagrams that the fast-path handler has queued."""

    @property
    def waits(self) -> bool:
        """True if any request is awaiting its reply."""
        return self.asker.waits > 0

    def plain(self) -> PlainRole:
        """Return the fast-path handler, which sends a new request for each grant."""
        return self._role

    def stop(self) -> None:
        """Stop sending requests. Those in flight may still be answered."""
        super().stop()
        self.asker.stop()

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        """Handle a reply other than a grant."""
        if self.asker.forget(message.request.sequence):
            self._refused(message, sender)
        return []

    def _fill_up(self, now: float) -> None:
        for _ in range(self.asker.give_up(int(BUDGET_S * 1e9))):
            self._fail_unanswered()
        self.asker.aim(self.aim.leader, self.aim.epoch)
        self.release(self._role)
        self._deadline = now + LOOK_S


@dataclass(frozen=True, slots=True)
class _Client:
    endpoint: Asking
    session: TokenSession


class TokenClients:
    """Runs all token sessions of one worker process."""

    def __init__(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self._clients: list[_Client] = []

    async def open(self) -> None:
        """Find the leader and open the sessions.

        Raises:
            CommandError: The cluster has no leader.
        """
        aim = await self._aim()
        for _ in range(self._assignment.sessions):
            self._clients.append(await _connect(aim, self._assignment.inflight))

    def meter(self) -> Meter:
        """Return a meter that also collects the latencies recorded by the fast path."""
        meter = Meter(records=1)
        meter.collect = self._took_ns
        return meter

    def _took_ns(self) -> list[int]:
        """Return the latency samples that the fast-path sessions have recorded."""
        return [each for asker in self._askers() for each in asker.took_ns()]

    def _askers(self) -> list[TokenAsker]:
        sessions = [client.session for client in self._clients]
        return [each.asker for each in sessions if isinstance(each, CompiledSession)]

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Request tokens until `stop` is set, then wait up to `END_S` for pending replies."""
        for client in self._clients:
            driver = client.endpoint.driver
            client.session.start(meter, driver.now())
            driver.run(())
        while not stop.is_set():
            try:
                async with asyncio.timeout(LOOK_S):
                    await stop.wait()
            except TimeoutError:
                await self._aim_anew()
        for client in self._clients:
            client.session.stop()
        give_up = time.monotonic() + END_S
        while any(client.session.waits for client in self._clients):
            if time.monotonic() > give_up:
                break
            await asyncio.sleep(LOOK_S / 10)  # there is no event for replies

    def counters(self) -> Counters:
        """Return the link counters of all sessions, including fast-path retransmits."""
        total = driver_counters([client.endpoint.driver for client in self._clients])
        total["retransmits"] += sum(asker.repeats for asker in self._askers())
        return total

    async def close(self) -> None:
        """Close every session's socket."""
        for client in self._clients:
            await client.endpoint.close()

    async def _aim_anew(self) -> None:
        stale = [client.session for client in self._clients if client.session.is_stale]
        if not stale:
            return
        try:
            aim = await self._aim()
        except CommandError:
            # An election is in progress. Requests that fail until it ends are counted.
            return
        for session in stale:
            session.aim, session.is_stale = aim, False

    async def _aim(self) -> Aim:
        health = await ask_health(self._assignment.cluster, ANSWER_S)
        if health.leader is None:
            raise CommandError("no replica leads: there are no tokens", Status.UNAVAILABLE)
        layout = health.leader.layout
        leader = layout.replica(health.leader.replica)
        return Aim(layout.cluster, leader.address, layout.epoch)


async def _connect(aim: Aim, inflight: int) -> _Client:
    sessions: list[TokenSession] = []
    module = native()

    def begin(link: Link) -> TokenSession:
        if module is None:
            sessions.append(TokenSession(link, aim, inflight))
        else:
            sessions.append(CompiledSession(module, link, aim, inflight))
        return sessions[0]

    endpoint = await open_asking((aim.leader,), aim.cluster, core=begin, key=own_key())
    (session,) = sessions
    if isinstance(session, CompiledSession):
        session.release = endpoint.driver.release
    return _Client(endpoint, session)
