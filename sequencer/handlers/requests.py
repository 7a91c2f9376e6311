"""Runs the leader's requests as coroutines of its term. No I/O.

The core resumes the coroutines itself, when a command is applied or a heartbeat round is confirmed,
so they need no event loop. They may await only the methods of `LeaderRequests`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Coroutine, Generator, Sequence, Sized
from functools import partial
from typing import Any, Generic, TypeVar, cast

from msgspec import Struct, field

from corfu.cluster.features import ClusterFeature
from corfu.core.timers import Timers
from corfu.keys import Role
from corfu.messages import NAMES_PER_MESSAGE_MAX, Message, Rejected, Rejection, name_problem
from corfu.messages.kinds import ROLES
from corfu.sequencer.events import PendingEffects, RequestReceived
from corfu.sequencer.paxos.proposer import ProposalCallback
from corfu.sequencer.state.directory import DirectoryCommand
from corfu.sequencer.state.model import ApplyResult, Command
from corfu.types import Address, RequestId

from .context import HandlerContext

T = TypeVar("T")

RequestHandler = Callable[[Any], Coroutine[Any, Any, Message]]
"""A coroutine function that returns the reply to a request, or raises `RejectedError`."""

PROPOSALS_MAX = 16
"""Maximum directory commands in flight. The leader's other open slots are kept for tokens."""

_TERM_TASKS_MAX, _READER_TASKS_MAX = 256, 16
"""The most requests of one type that are tasks of the term, which may ask every unit."""

_FULL_S = 0.01
_TOO_MANY = "too many wait"


class RejectedError(Exception):
    """Ends a request with a `Rejected` that has this text."""

    reason = Rejection.MALFORMED


class BusyError(RejectedError):
    """Ends a request with a `Rejected` after which its sender retries."""

    reason = Rejection.BUSY


def check_count(items: Sized, most: int, noun: str) -> None:
    """Refuse a request that lists more than `most` items."""
    if len(items) > most:
        raise RejectedError(f"more than {most} {noun}")


def check_names(names: Sequence[str]) -> None:
    """Refuse a request that lists too many names, or an invalid one."""
    check_count(names, NAMES_PER_MESSAGE_MAX, "names")
    if problem := next(filter(None, map(name_problem, names)), None):
        raise RejectedError(problem)


class _Suspension(Generic[T]):
    """Awaitable that calls `register` with the callback that resumes the awaiting request."""

    def __init__(self, register: Callable[[Callable[[T], None]], None]) -> None:
        self.register = register

    def __await__(self) -> Generator[_Suspension[T], T, T]:
        return (yield self)


class _Request(Struct):
    message: Message
    sender: Address
    coroutine: Coroutine[Any, Any, Message]
    after_reply: list[Callable[[], object]] = field(default_factory=list)


class LeaderRequests:
    """Redirects requests, drops repeated ones, bounds the waiting ones, and sends the replies."""

    def __init__(
        self, core: HandlerContext, outbox: PendingEffects, timers: Timers, waiting_max: int
    ) -> None:
        self._core = core
        self._out = outbox
        self._waiting_max = waiting_max
        self._timer = timers.add(self._wake_sleepers)
        self.now = 0.0
        """The time at which the running request was resumed."""
        self._requests: dict[RequestId, _Request] = {}
        self._waiting = Counter[type[Message]]()
        """Bounded by type, so that readers cannot keep an admin's request out."""
        self._term_tasks = Counter[type[Message]]()
        self._ready: deque[tuple[_Request, object]] = deque()
        self._is_running = False
        self._sleeping: list[tuple[float, Callable[[None], None]]] = []
        self._confirming: deque[tuple[int, Callable[[bool], None]]] = deque()
        self._proposed = 0

    def start(self, handler: RequestHandler, message: Message, sender: Address, now: float) -> None:
        """Answer a request with `handler`, unless this replica does not lead."""
        if not self.admits(message, sender):
            return
        if (running := self._requests.get(message.request)) is not None:
            running.sender = sender
        elif self._waiting[type(message)] >= self._waiting_max:
            self.ask_to_retry(message, sender)
        else:
            request = _Request(message, sender, self.reply_of(handler, message))
            self._requests[message.request] = request
            self._waiting[type(message)] += 1
            self._ready.append((request, None))
            self.resume(now)

    async def reply_of(self, handler: RequestHandler, message: Message) -> Message:
        """Return a handler's reply, or the `Rejected` for its refusal."""
        try:
            return await handler(message)
        except RejectedError as error:
            epoch = self._core.state.active.epoch
            return Rejected(message.request, epoch, error.reason, str(error))

    # For the coroutines. If the term ends while one waits, it is closed, and its sender redirected.

    async def confirm(self) -> None:
        """Wait until a majority has confirmed this leader in a new heartbeat round."""
        if not await _Suspension[bool](lambda done: self.confirm_then(done, self.now)):
            raise BusyError(_TOO_MANY)

    async def propose(self, command: DirectoryCommand) -> ApplyResult:
        """Have Paxos choose a command, and return its result. Raises BusyError."""
        result = await _Suspension[ApplyResult | None](
            lambda done: self.propose_then(command, done, self.now)
        )
        if result is None:
            raise BusyError(_TOO_MANY)
        return result

    async def decide(self, command: DirectoryCommand) -> None:
        """Like `propose`, but raise RejectedError if the command is rejected."""
        if not (result := await self.propose(command)).accepted:
            raise RejectedError(result.reason)

    async def propose_patiently(self, command: Command) -> ApplyResult:
        """Like `propose`, for a small command that must not be refused for lack of room."""

        def propose(done: ProposalCallback) -> None:
            self._core.paxos.propose(command, done, self.now)
            self._core.paxos_changed()

        while (result := await _Suspension(propose)) is None:
            await self.sleep(_FULL_S)
        return result

    async def sleep(self, seconds: float) -> None:
        """Wait for a time."""
        until = self.now + seconds
        self._timer.set(min(self._timer.at, until))
        await _Suspension[None](lambda done: self._sleeping.append((until, done)))

    async def in_term(self, message: Message) -> Message:
        """Return the reply of `LeaderTerm.answer`, which may ask other servers."""
        kind = type(message)
        most = _READER_TASKS_MAX if ROLES[kind] is Role.READER else _TERM_TASKS_MAX
        if self._term_tasks[kind] >= most:
            raise BusyError(_TOO_MANY)
        self._term_tasks[kind] += 1
        try:
            reply = await _Suspension[Message | Exception](
                lambda done: self._out.notify(RequestReceived(message, done))
            )
        finally:
            self._term_tasks[kind] -= 1
        if isinstance(reply, Exception):
            raise reply
        return reply

    def require_upgrade(self) -> None:
        """Refuse a request unless the cluster has enabled the commands of this release."""
        if not self._core.directory.is_enabled(ClusterFeature.RELEASE_0_7):
            raise RejectedError("first run corfu sequencer upgrade")

    def sender_of(self, message: Message) -> Address:
        """Return the address from which a running request was last received."""
        return self._requests[message.request].sender

    def after_reply(self, message: Message, action: Callable[[], object]) -> None:
        """Call `action` once the reply to a running request has been stored and sent."""
        self._requests[message.request].after_reply.append(action)

    # For the handlers of heartbeats and other requests that are synchronous.

    def admits(self, message: Message, sender: Address) -> bool:
        """Return True if this replica leads; otherwise redirect the sender."""
        if not self._core.leads:
            self._core.not_leader(message.request, sender)
        return self._core.leads

    def confirm_and_reply(
        self, answer: Callable[[Any], Message], message: Message, sender: Address, now: float
    ) -> None:
        """Send `answer(message)` once a majority has confirmed this leader."""

        async def confirmed(_: Message) -> Message:
            await self.confirm()
            return answer(message)

        self.start(confirmed, message, sender, now)

    def propose_then(self, command: DirectoryCommand, done: ProposalCallback, now: float) -> None:
        """Propose a command. `done` gets its result, or None if the result is unknown."""
        if self._proposed >= PROPOSALS_MAX or self._core.paxos.is_nearly_full:
            done(None)
            return

        def finished(outcome: ApplyResult | None) -> None:
            self._proposed -= 1
            done(outcome)

        self._proposed += 1
        self._core.paxos.propose(command, finished, now)
        self._core.paxos_changed()

    def confirm_then(self, done: Callable[[bool], None], now: float) -> None:
        """Call `done` with whether a majority confirms this leader in a new heartbeat round."""
        paxos = self._core.paxos
        if not paxos.leads or len(self._confirming) >= self._waiting_max:
            done(False)
            return
        self._confirming.append((paxos.heartbeat_round + 1, done))
        self.on_confirmed(now)
        self._core.paxos_changed()

    def send(self, to: Address, message: Message) -> None:
        """Send a reply that depends only on chosen commands, without waiting for the disk."""
        self._out.send(to, message, ordered=False)

    def refuse(self, message: Message, sender: Address, text: str) -> None:
        """Reject a request as invalid, with the reason."""
        self._core.reject(message.request, sender, Rejection.MALFORMED, text)

    def ask_to_retry(self, message: Message, sender: Address) -> None:
        """Tell the sender to retry, here or at another leader."""
        if self.admits(message, sender):
            self._core.reject(message.request, sender, Rejection.BUSY, _TOO_MANY)

    # Events from the replica core.

    def resume(self, now: float) -> None:
        """Run the requests whose wait is over."""
        if self._is_running:
            return
        self._is_running, self.now = True, now
        try:
            while self._ready:
                request, result = self._ready.popleft()
                if self._requests.get(request.message.request) is request:
                    self._step(request, result)
        finally:
            self._is_running = False

    def _step(self, request: _Request, result: object) -> None:
        try:
            suspension = request.coroutine.send(result)
        except StopIteration as stop:
            del self._requests[request.message.request]
            self._waiting[type(request.message)] -= 1
            self.send(request.sender, cast("Message", stop.value))
            for action in request.after_reply:
                action()
        else:
            suspension.register(partial(self._make_ready, request))

    def _make_ready(self, request: _Request, result: object) -> None:
        self._ready.append((request, result))

    def _wake_sleepers(self, now: float) -> None:
        due = [done for until, done in self._sleeping if until <= now]
        self._sleeping = [each for each in self._sleeping if each[0] > now]
        self._timer.set(min((until for until, _ in self._sleeping), default=None))
        for done in due:
            done(None)
        self.resume(now)

    def on_confirmed(self, now: float) -> None:
        """Continue what waits for a round that is confirmed, and start a round for the rest."""
        paxos = self._core.paxos
        while self._confirming and self._confirming[0][0] <= paxos.confirmed_round:
            self._confirming.popleft()[1](True)
        self.resume(now)
        if self._confirming and paxos.heartbeat_round == paxos.confirmed_round:
            paxos.send_heartbeat(now)

    def on_deposed(self) -> None:
        """End all requests, and redirect their senders."""
        requests, self._requests = self._requests, {}
        self._waiting.clear()
        for request in requests.values():
            request.coroutine.close()
            self._core.not_leader(request.message.request, request.sender)
        while self._confirming:
            self._confirming.popleft()[1](False)
