"""The leader's relay between the workers of each queue and its dispatcher. No I/O.

Nothing here is replicated or confirmed by a quorum. Workers repeat their calls, and any number of
dispatchers may serve the same call (rule `queue-request-applies-once`).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from corfu.core.timers import Timers
from corfu.messages import (
    CALL_BYTES_MAX,
    NO_MEMBER,
    CallBody,
    CallDispatcher,
    CallIs,
    CallsAre,
    CallState,
    MemberId,
    Message,
    PollCalls,
    first_calls,
    name_problem,
)
from corfu.types import Address, RequestId

from .context import Handler
from .requests import LeaderRequests

_START_S, _TIMEOUT_S_MAX = 0.5, 8.0
"""The bounds of a new dispatcher's timeout, which is twice that of a predecessor that was loading.

Otherwise it equals the predecessor's, which reflects the size of the table.
"""

_KEPT_S = 3.0
"""A call that its worker has not repeated for this long is forgotten."""

_BYTES_MAX, _CALLER_BYTES, _QUEUE_BYTES, _STATUS_BYTES_MAX = 64 << 20, 512, 2048, 1024
"""The limit of the relay's memory, the estimated sizes of its objects, and that of a status."""


@dataclass(slots=True)
class _Caller:
    """A worker's latest call. The reply takes the place of the request in `call`."""

    call: CallBody
    request: RequestId
    address: Address
    heard_at: float
    is_answered: bool = False


@dataclass(slots=True)
class _Queue:
    """The calls and the dispatcher of one queue.

    Attributes:
        callers: The workers, in the order of their latest messages.
        unreceived: The pending calls that the dispatcher has not confirmed.
        poll_number: The number of the dispatcher's latest poll, or None before its first.
        resignation: The worker and poll number of the latest resignation. A delayed earlier poll
            must not make that worker the dispatcher again.
        open_poll: The poll that waits for a call.
        is_loaded: Whether the dispatcher has sent a status, and so has loaded the queue's table.
        expires_at: The time from which another worker may replace the dispatcher.
    """

    heard_at: float
    callers: dict[MemberId, _Caller] = field(default_factory=dict)
    unreceived: dict[MemberId, CallBody] = field(default_factory=dict)
    dispatcher: MemberId = NO_MEMBER
    poll_number: int | None = None
    resignation: tuple[MemberId, int] = (NO_MEMBER, 0)
    open_poll: tuple[RequestId, Address] | None = None
    is_loaded: bool = False
    status: bytes = b""
    timeout_s: float = _START_S
    expires_at: float = -math.inf


class QueueCallHandler:
    """Relays calls, and appoints dispatchers (rule `queue-dispatcher-is-replaced`)."""

    def __init__(self, leader: LeaderRequests, timers: Timers, leads: Callable[[], bool]) -> None:
        self._leads = leads
        self._leader = leader
        self._send = leader.send
        self._timer = timers.add(self._on_timer)
        self._queues: dict[str, _Queue] = {}
        self._bytes = 0
        self.handlers: dict[type[Message], Handler] = {
            CallDispatcher: self._on_call,
            PollCalls: self._on_poll,
        }

    def _queue(
        self, message: CallDispatcher | PollCalls, sender: Address, now: float
    ) -> _Queue | None:
        """Return the queue of a request, or None after refusing the request."""
        handler = self._leader
        if not handler.admits(message, sender):
            return None
        if (queue := self._queues.get(message.queue)) is None:
            if problem := name_problem(message.queue, "queue"):
                handler.refuse(message, sender, problem)
                return None
            if self._bytes > _BYTES_MAX:
                handler.ask_to_retry(message, sender)
                return None
            queue = self._queues[message.queue] = _Queue(now)
            self._bytes += _QUEUE_BYTES
            self._timer.set(min(self._timer.at, now + _KEPT_S))
        queue.heard_at = now
        return queue

    def _on_call(self, message: CallDispatcher, sender: Address, now: float) -> None:
        if (queue := self._queue(message, sender, now)) is None:
            return
        call = message.call
        caller = queue.callers.get(call.worker)
        if caller is not None and call.number < caller.call.number:
            return
        if caller is None or call.number > caller.call.number:
            self._forget(queue, call.worker)
            if not self._has_room(call):
                self._send(sender, CallIs(message.request, CallState.ANSWERED, b""))
                return
            caller = _Caller(call, message.request, sender, now)
            queue.unreceived[call.worker] = call
            self._bytes += _CALLER_BYTES + len(call.body)
        caller.request, caller.address, caller.heard_at = message.request, sender, now
        queue.callers.pop(call.worker, None)
        queue.callers[call.worker] = caller
        if caller.is_answered:
            self._reply(caller, CallState.ANSWERED, caller.call.body)
        elif self._must_replace(queue, now) or call.worker == queue.dispatcher:
            self._appoint(queue, caller, now)
        else:
            self._expire_at(queue, min(queue.expires_at, now + queue.timeout_s))
            self._reply(caller, CallState.PENDING, queue.status)
            if queue.unreceived and queue.open_poll is not None:
                self._send_calls(queue, *queue.open_poll)

    def _must_replace(self, queue: _Queue, now: float) -> bool:
        return now >= queue.expires_at and self._leads()

    def _appoint(self, queue: _Queue, caller: _Caller, now: float) -> None:
        if caller.call.worker != queue.dispatcher:
            # A large table takes long to load, and not every worker should begin that.
            is_loading = queue.dispatcher != NO_MEMBER and not queue.is_loaded
            timeout_s = 2 * queue.timeout_s if is_loading else queue.timeout_s
            queue.timeout_s = min(max(timeout_s, _START_S), _TIMEOUT_S_MAX)
            queue.dispatcher, queue.is_loaded = caller.call.worker, False
            self._expire_at(queue, now + queue.timeout_s)
            queue.poll_number = queue.open_poll = None
        self._forget(queue, caller.call.worker)
        self._reply(caller, CallState.APPOINTED)

    def _on_poll(self, poll: PollCalls, sender: Address, now: float) -> None:
        if len(poll.status) > _STATUS_BYTES_MAX:
            text = f"a status may have {_STATUS_BYTES_MAX:,} bytes, not {len(poll.status):,}"
            self._leader.refuse(poll, sender, text)
            return
        if (queue := self._queue(poll, sender, now)) is None:
            return
        is_current = poll.worker == queue.dispatcher
        if is_current and poll.number < (queue.poll_number or 0):
            return
        resigned, last_number = queue.resignation
        if poll.worker == resigned and poll.number < last_number:
            return
        # The replies of a replaced dispatcher are valid too.
        for reply in poll.replies:
            self._answer(queue, reply)
        is_vacant = queue.poll_number is None or now >= queue.expires_at
        is_readier = bool(poll.status) and not queue.is_loaded
        if poll.timeout_ms and (is_current or is_vacant or is_readier):
            self._renew(queue, poll, now)
            self._send_calls(queue, poll.request, sender)
            return
        self._send(sender, CallsAre(poll.request, False, bool(queue.callers), ()))
        if is_current:
            queue.resignation = poll.worker, poll.number
            queue.dispatcher, queue.expires_at = NO_MEMBER, -math.inf
            queue.poll_number, queue.open_poll, queue.is_loaded = None, None, False
            self._appoint_successor(queue, now)

    def _appoint_successor(self, queue: _Queue, now: float) -> None:
        """Appoint the waiting worker that has called last, if there is one."""
        pending = (each for each in reversed(queue.callers.values()) if not each.is_answered)
        if (successor := next(pending, None)) is not None:
            self._appoint(queue, successor, now)

    def _expire_at(self, queue: _Queue, time: float) -> None:
        queue.expires_at = time
        self._timer.set(min(self._timer.at, time))

    def _renew(self, queue: _Queue, poll: PollCalls, now: float) -> None:
        self._forget(queue, poll.worker)
        if poll.is_first or poll.worker != queue.dispatcher or queue.poll_number is None:
            pending = (each.call for each in queue.callers.values() if not each.is_answered)
            queue.unreceived = {each.worker: each for each in pending}
        for worker, number in poll.received:
            if (call := queue.unreceived.get(worker)) is not None and call.number == number:
                del queue.unreceived[worker]
        queue.dispatcher, queue.poll_number, queue.status = poll.worker, poll.number, poll.status
        queue.is_loaded, timeout_s = bool(poll.status), min(poll.timeout_ms / 1e3, _TIMEOUT_S_MAX)
        queue.timeout_s = timeout_s if queue.is_loaded else max(timeout_s, queue.timeout_s)
        self._expire_at(queue, now + queue.timeout_s if queue.callers else math.inf)

    def _send_calls(self, queue: _Queue, request: RequestId, dispatcher: Address) -> None:
        calls = first_calls(queue.unreceived.values())
        queue.open_poll = None if calls else (request, dispatcher)
        self._send(dispatcher, CallsAre(request, True, bool(queue.callers), calls))

    def _answer(self, queue: _Queue, reply: CallBody) -> None:
        caller = queue.callers.get(reply.worker)
        if caller is None or caller.is_answered or caller.call.number != reply.number:
            return
        self._bytes -= len(caller.call.body)
        caller.call = reply if self._has_room(reply) else reply._replace(body=b"")
        caller.is_answered = True
        self._bytes += len(caller.call.body)
        queue.unreceived.pop(reply.worker, None)
        self._reply(caller, CallState.ANSWERED, caller.call.body)

    def _has_room(self, call: CallBody) -> bool:
        return len(call.body) <= min(CALL_BYTES_MAX, _BYTES_MAX - self._bytes)

    def _reply(self, caller: _Caller, state: CallState, body: bytes = b"") -> None:
        self._send(caller.address, CallIs(caller.request, state, body))

    def _forget(self, queue: _Queue, worker: MemberId) -> None:
        queue.unreceived.pop(worker, None)
        if (caller := queue.callers.pop(worker, None)) is not None:
            self._bytes -= _CALLER_BYTES + len(caller.call.body)

    def _on_timer(self, now: float) -> None:
        """Forget silent workers, and replace silent dispatchers."""
        for name, queue in list(self._queues.items()):
            for worker, caller in list(queue.callers.items()):
                if caller.heard_at > now - _KEPT_S:
                    break
                self._forget(queue, worker)
            if not queue.callers and queue.heard_at <= now - _KEPT_S:
                del self._queues[name]
                self._bytes -= _QUEUE_BYTES
            elif self._must_replace(queue, now):
                self._appoint_successor(queue, now)
        assert self._queues or not self._bytes
        later = (each.expires_at for each in self._queues.values() if each.expires_at > now)
        self._timer.set(min([now + _KEPT_S, *later]) if self._queues else None)
