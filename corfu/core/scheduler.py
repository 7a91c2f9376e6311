"""Scheduler of a server's bulk work: a budget per event-loop turn, and fair queues beyond it.

Rule `bulk-work-yields`: probes, heartbeats, seals and appends are handled when they arrive. Bulk
work runs through this scheduler, which stops when the turn's budget is spent, so the socket is read
again within milliseconds. Handlers charge estimated microseconds instead of reading a clock, which
keeps the server deterministic.

To the protocol, a queued request is a request that the network delayed: every check is made when
it is served.
"""

from __future__ import annotations

import enum
import math
import operator
from collections import OrderedDict, deque
from collections.abc import Callable

from msgspec import Struct

from corfu.core.effects import Effect, Send
from corfu.messages import (
    GetGroup,
    GetHistory,
    GetHoles,
    GetSlowClients,
    GetState,
    GetStatus,
    ListAllKeys,
    ListGroups,
    ListRights,
    ListStreams,
    Message,
    Read,
    ReadDelayed,
    ReadFiltered,
    ReadKeyed,
    ReadLastOfKeys,
    ReadPartial,
)
from corfu.types import Address, Incarnation, RequestId

Job = Callable[[float], list[Effect]]
"""One step of bulk work, a few milliseconds at most. Takes the current time."""

_JOB_US = 50
"""Charged for every step, in addition to what its handler charges."""

CLIENT_REQUESTS_MAX = 64
"""Most queued requests of one kind from one client. Clients size their read windows by it."""

_CLIENT_FILLS_MAX = 4
"""The same for fills. They get no `ReadDelayed`, so in a longer queue they would all time out."""

REPLICA_INSPECTIONS: frozenset[type[Message]] = frozenset(
    {
        *(GetStatus, GetHistory, GetState, GetHoles, ListStreams, ListGroups, GetGroup),
        *(ListAllKeys, ListRights, GetSlowClients),
    }
)
"""Requests with long replies. They yield to tokens and Paxos: rule `bulk-work-yields`."""

_NOTICE_S_MIN = 0.02
"""A reader is notified of a longer expected wait, before it would retransmit."""

_WAIT_S_MIN = 0.1
_WAIT_S_MAX = 2.0
"""Bounds of the wait in a notice. The maximum limits how long a dead unit goes unnoticed."""

_ABANDONED_S = 2 * _WAIT_S_MAX
"""A queued request that was not retransmitted for this long is dropped: nobody awaits it."""

_REISSUED_S = 0.4
"""A client that gets no `ReadDelayed` gives up a Read after 0.5 s, and sends it with a new id.

The time here is shorter, because a busy unit may have received the first Read late.
"""

_DELAYED_S = 0.005
"""A request that was queued for this long shows that the server is overloaded."""

_CROSSED_S = 0.02
"""A scan or key lookup that arrives again this soon after its reply has crossed it in flight."""

_CROSSED_BUSY_S = 0.15
"""The same for any read under overload, when datagrams wait in the socket for several turns."""


class WorkKind(enum.Enum):
    """Kinds of bulk work. Kinds with queued work take turns."""

    FOLLOWERS = enum.auto()
    SHORT_READS = enum.auto()
    SCANS = enum.auto()
    FILTERED_SCANS = enum.auto()
    REPAIR = enum.auto()
    INSPECTION = enum.auto()
    SCRUB = enum.auto()
    FILLS = enum.auto()


_SCANS = (WorkKind.SCANS, WorkKind.FILTERED_SCANS)

_REQUESTS, _STEPS = operator.attrgetter("requests"), operator.attrgetter("steps")


class WorkLimits(Struct, frozen=True):
    """Bounds of a scheduler."""

    turn_us: int = 2000
    """Budget of one turn of the event loop, in estimated microseconds."""

    queued_max: int = 8192
    """Most queued requests of one kind. Further ones must be retransmitted."""

    loads_max: int = 16
    """Most requests of one kind that read from disk at once."""


class _Request(Struct):
    """A request that is queued, running, or waiting for the disk."""

    message: Message
    sender: Address
    job: Job
    queued_at: float
    received_at: float
    """When it was last received."""
    was_delayed: bool = False
    suspended: int = 0
    """Number of its disk reads in progress."""


class _Queue:
    """Work of one kind: steps of started work first, then requests, round robin by client."""

    def __init__(self, kind: WorkKind) -> None:
        self.kind = kind
        self.steps: deque[tuple[_Request | None, Job]] = deque()
        self.clients: OrderedDict[Incarnation, OrderedDict[RequestId, _Request]] = OrderedDict()
        self.requests = 0
        self.suspended = 0
        self.interval_s = 0.0
        """Smoothed time between two requests leaving the queue."""
        self.popped_at = 0.0

    def pop(self, now: float) -> _Request:
        """Remove and return the oldest request of the client whose turn it is."""
        client, requests = self.clients.popitem(last=False)
        _, request = requests.popitem(last=False)
        if requests:
            self.clients[client] = requests
        self.requests -= 1
        self.interval_s += (now - self.popped_at - self.interval_s) / 64
        self.popped_at = now
        return request


class Suspended(Struct, frozen=True):
    """Handle of work that waits for the disk."""

    queue: _Queue
    request: _Request | None


class Scheduler:
    """Runs bulk work at once while the turn's budget lasts, and queues the rest.

    Attributes:
        has_work: True if `run` must be called in the next turn of the event loop.
        reads_delayed: Total of the requests that were queued.
        reads_dropped: Total of the requests dropped because a queue was full or they were
            abandoned.
        run_job: Calls a job with the current time. A unit replaces it, to read index pages.
    """

    def __init__(self, limits: WorkLimits) -> None:
        self.has_work = False
        self.reads_delayed = 0
        self.reads_dropped = 0
        self.run_job: Callable[[Job, float], list[Effect]] = operator.call
        self._limits = limits
        self._spent_us = 0.0
        self._queues = {kind: _Queue(kind) for kind in WorkKind}
        self._rotation = deque(self._queues.values())
        self._scan_queues = [self._queues[kind] for kind in _SCANS]
        self._running: Suspended | None = None
        self._loading: set[tuple[Message, Address]] = set()
        self._replied: OrderedDict[tuple[Message, Address], float] = OrderedDict()
        """Reads that were just answered, and until when a retransmission of each is ignored."""
        self._just_replied: list[_Request] = []

    @property
    def queued(self) -> int:
        """Number of requests that wait for their turn."""
        return sum(queue.requests for queue in self._rotation)

    @property
    def has_queued_work(self) -> bool:
        """True if a request or a step waits for its turn."""
        return any(map(_REQUESTS, self._rotation)) or any(map(_STEPS, self._rotation))

    @property
    def has_scans(self) -> bool:
        """True if scans are queued; the fast path must not let new ones overtake them."""
        return any(map(_REQUESTS, self._scan_queues))

    @property
    def is_congested(self) -> bool:
        """True if requests wait for their turn, or would have to wait for the disk."""
        return any(queue.requests or self.is_disk_busy(queue.kind) for queue in self._rotation)

    def wait_s(self, now: float) -> float:
        """Return for how long the oldest request that is next in its queue has waited."""
        heads = (next(iter(queue.clients.values())) for queue in self._rotation if queue.clients)
        return max((now - next(iter(head.values())).queued_at for head in heads), default=0.0)

    def charge(self, microseconds: float) -> None:
        """Count work against the budget of this turn."""
        self._spent_us += microseconds
        self.has_work = True

    def may_start(self, kind: WorkKind) -> bool:
        """Return True if this turn has budget left and this kind may begin another disk read."""
        return self._spent_us < self._limits.turn_us and not self.is_disk_busy(kind)

    def is_disk_busy(self, kind: WorkKind) -> bool:
        """Return True if this kind has as many disk reads in progress as it may."""
        return self._queues[kind].suspended >= self._limits.loads_max

    def submit(
        self, kind: WorkKind, message: Message, sender: Address, job: Job, now: float
    ) -> list[Effect]:
        """Serve a request now or queue it. A retransmission does not repeat the work."""
        queue, request = self._queues[kind], _Request(message, sender, job, now, now)
        if self._loading and (message, sender) in self._loading:
            return _notice(request, _WAIT_S_MIN)
        if (
            self._replied
            and isinstance(message, Read | ReadLastOfKeys)
            and now < self._replied.get((message, sender), -1.0)
        ):
            return []
        if not (queue.requests or queue.steps) and self.may_start(kind):
            return self._execute(queue, request, job, now)
        self.has_work = True
        return self._enqueue(queue, request, now)

    def submit_short(
        self, kind: WorkKind, message: Message, sender: Address, job: Job, now: float
    ) -> list[Effect]:
        """Like `submit`, for a request that may cost little more than a call of `run`.

        Such requests share a budget across turns, until they have spent half of it.
        """
        had_work = self.has_work
        effects = self.submit(kind, message, sender, job, now)
        if not (had_work or self.has_queued_work) and 2 * self._spent_us < self._limits.turn_us:
            self.has_work = False
            self._age_replies(now)
        return effects

    def step(self, kind: WorkKind, job: Job, now: float) -> list[Effect]:
        """Run a step that belongs to no request, now or in a later turn."""
        return self.resume(Suspended(self._queues[kind], None), job, now)

    def suspend(self) -> Suspended:
        """Record that the running work waits for the disk, until `release`.

        A write or short fill, which this scheduler did not start, counts as repair.
        """
        work = self._running or Suspended(self._queues[WorkKind.REPAIR], None)
        work.queue.suspended += 1
        if (request := work.request) is not None:
            request.suspended += 1
            self._loading.add((request.message, request.sender))
        return work

    def resume(self, work: Suspended, job: Job, now: float) -> list[Effect]:
        """Run the next step of suspended work, now or ahead of the queued requests of its kind."""
        if not work.queue.steps and self._spent_us < self._limits.turn_us:
            return self._execute(work.queue, work.request, job, now)
        work.queue.steps.append((work.request, job))
        self.has_work = True
        return []

    def release(self, work: Suspended) -> None:
        """Record that a disk read has been processed."""
        work.queue.suspended -= 1
        if (request := work.request) is not None:
            request.suspended -= 1
            if not request.suspended:
                self._loading.discard((request.message, request.sender))

    def run(self, now: float) -> list[Effect]:
        """Begin a turn: reset the budget and spend it on queued work."""
        self._spent_us, self.has_work = 0.0, False
        self._age_replies(now)
        effects: list[Effect] = []
        for _ in WorkKind if self.has_queued_work else ():
            queue = self._rotation[0]
            self._rotation.rotate(-1)
            while self._spent_us < self._limits.turn_us:
                if queue.steps:
                    effects += self._execute(queue, *queue.steps.popleft(), now)
                elif queue.requests and not self.is_disk_busy(queue.kind):
                    effects += self._serve_next(queue, now)
                else:
                    break
            else:
                # The next turn begins with the next kind.
                break
        return effects

    def _serve_next(self, queue: _Queue, now: float) -> list[Effect]:
        request = queue.pop(now)
        request.was_delayed = now - request.queued_at >= _DELAYED_S
        if now - request.received_at > _ABANDONED_S:
            self.reads_dropped += 1
            self.charge(2)
            return []
        return self._execute(queue, request, request.job, now)

    def _execute(
        self, queue: _Queue, request: _Request | None, job: Job, now: float
    ) -> list[Effect]:
        self.charge(_JOB_US)
        outer, self._running = self._running, Suspended(queue, request)
        effects = self.run_job(job, now)
        self._running = outer
        if effects and request is not None and self._may_be_crossed(queue.kind, request):
            self._just_replied.append(request)
            self._replied[request.message, request.sender] = math.inf
        return effects

    def _may_be_crossed(self, kind: WorkKind, request: _Request) -> bool:
        """Return True if a read was answered so late that its retransmission may be in flight."""
        message = request.message
        if request.suspended or not isinstance(message, Read | ReadLastOfKeys):
            return False
        if kind in _SCANS or isinstance(message, ReadLastOfKeys):
            return True
        # A Read with a longer wait is not retransmitted yet, and a follower renews it unchanged.
        is_retransmitted = message.wait_ms <= 1000 * _CROSSED_S
        return is_retransmitted and (request.was_delayed or self.has_scans)

    def _age_replies(self, now: float) -> None:
        """Start the crossing time of the last turn's replies, and forget those that are past it."""
        replied = self._replied
        for request in self._just_replied:
            crossed_s = _CROSSED_BUSY_S if request.was_delayed or self.has_scans else _CROSSED_S
            replied[request.message, request.sender] = now + crossed_s
        self._just_replied.clear()
        while replied and next(iter(replied.values())) <= now:
            replied.popitem(last=False)

    def _enqueue(self, queue: _Queue, request: _Request, now: float) -> list[Effect]:
        id_ = request.message.request
        requests = queue.clients.get(id_.client)
        if not queue.requests:
            queue.popped_at = now
        # Each other client is served once for each request of this client.
        ahead = len(queue.clients) * (1 + len(requests or ()))
        wait_s = queue.interval_s * min(ahead, queue.requests)
        if requests is not None and (known := requests.get(id_)) is not None:
            # A follower uses one id for all its Reads: the newest replaces the queued one.
            request.queued_at = known.queued_at
            requests[id_] = request
            return _notice(request, wait_s)
        if requests is not None and (old := _reissued(requests, request.message, now)):
            queue.clients[id_.client] = OrderedDict(
                (id_, request) if each is old else (key, each) for key, each in requests.items()
            )
        elif self._has_room(queue, len(requests or ())):
            queue.clients.setdefault(id_.client, OrderedDict())[id_] = request
            queue.requests += 1
            self.reads_delayed += 1
        else:
            self.reads_dropped += 1
            if isinstance(request.message, Read) and request.message.wait_ms:
                # Otherwise the client would assume that it is parked, and retransmit only later.
                return _notice(request, wait_s)
        return _notice(request, wait_s) if wait_s >= _NOTICE_S_MIN else []

    def _has_room(self, queue: _Queue, own: int) -> bool:
        """Return True if a client with `own` queued requests may add one.

        A full queue still accepts each client's first request, so nobody is starved.
        """
        if not own:
            return len(queue.clients) < self._limits.queued_max
        own_max = _CLIENT_FILLS_MAX if queue.kind is WorkKind.FILLS else CLIENT_REQUESTS_MAX
        return own < own_max and queue.requests < self._limits.queued_max


def _reissued(requests: dict[RequestId, _Request], new: Message, now: float) -> _Request | None:
    """Return the queued Read that a client has given up and sent again as `new`.

    The new one takes its place in the queue; otherwise only abandoned Reads would be served.
    """
    if isinstance(new, Read):
        for request in requests.values():
            old = request.message
            if now - request.queued_at >= _REISSUED_S and _is_same_range(old, new):
                return request
    return None


def _is_same_range(old: Message, new: Read) -> bool:
    if not isinstance(old, Read) or (old.offset, old.end) != (new.offset, new.end):
        return False
    if type(old) is not type(new):
        return False
    if isinstance(old, ReadKeyed) and isinstance(new, ReadKeyed) and old.keys != new.keys:
        return False
    if isinstance(old, ReadPartial) and isinstance(new, ReadPartial) and old.choice != new.choice:
        return False
    if isinstance(old, ReadFiltered) and isinstance(new, ReadFiltered):
        return (old.streams, old.slots) == (new.streams, new.slots)
    return True


def _notice(request: _Request, wait_s: float) -> list[Effect]:
    """Return the notice that tells a reader to wait instead of retransmitting or giving up."""
    message = request.message
    if not isinstance(message, Read):
        return []
    wait_ms = round(1000 * min(max(2 * wait_s, _WAIT_S_MIN), _WAIT_S_MAX))
    notice = ReadDelayed(message.request, message.epoch, message.offset, wait_ms)
    return [Send(request.sender, notice, ordered=False)]
