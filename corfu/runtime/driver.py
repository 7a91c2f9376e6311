"""The driver, which runs a core over a link, a socket and a disk, also in the simulator.

It enforces rule `durable-first` for every core: a journal append is durable before any later
ordered message is sent (external synchrony). Otherwise it only routes messages, timers and effects.
Its only clock is the event loop's.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any, assert_never

from msgspec import structs

from corfu.cluster.addresses import is_loopback, is_name
from corfu.codec import Encoded, encode
from corfu.config import COMMIT_WAIT_COUNTER, RECEIVE_BUFFER_COUNTER
from corfu.core.effects import Effect, Fetch, Notify, Persist, Send, SendEncoded
from corfu.formats.entry_ids import predecessor_distance
from corfu.link import Link, LinkCounters
from corfu.link.access import ROLE_BY_FIELDS, Denial, KeyPolicy
from corfu.link.foreign_clusters import ForeignPeer
from corfu.link.path_mtu import REDUCED_PATHS_COUNTER
from corfu.link.path_segmentation import UNSEGMENTED_PATHS_COUNTER
from corfu.messages import (
    REPLIES,
    Count,
    CountsAre,
    Entries,
    Forward,
    GetCounts,
    GetServer,
    GetSpace,
    LookedUp,
    LookUp,
    Message,
    ReadDelayed,
    ServerIs,
    SpaceIs,
)
from corfu.messages.overloads import NamedRequest
from corfu.ports import (
    BufferedDatagrams,
    Datagrams,
    DeniedError,
    DiskOperation,
    DiskWorker,
    OtherClusterError,
    ReplyHandler,
    UnansweredError,
)
from corfu.runtime.address_book import AddressBook
from corfu.runtime.committer import COMMIT_BOUNDS_US, Committer
from corfu.runtime.cores import (
    CommitAwareCore,
    CommittingFastPathCore,
    Core,
    CountingCore,
    FastPathCore,
    FetchingCore,
    SchedulingCore,
)
from corfu.runtime.data_path import DataPath
from corfu.runtime.direct_udp import DirectDatagrams
from corfu.runtime.event_loop import wait_until_done
from corfu.runtime.load import GRACE_S, LoopDelay, TimeoutGrace
from corfu.runtime.loggers import LOG
from corfu.runtime.named_requests import NamedRequestSender
from corfu.runtime.resolver import Resolver, Servers, system_resolver
from corfu.runtime.sockets import granted_bytes
from corfu.types import Address, RequestId
from corfu.version import VERSION_COUNTER_PREFIX, installed_version

if TYPE_CHECKING:
    from corfu.fastpath._native import (
        DiskThread,
        Endpoint,
        FastPathHandler,
        RangeStream,
        ReplyPoller,
    )
    from corfu.link.handshake import Handshaker
    from corfu.runtime.socket_filter import SocketFilter

TIMER_SLACK_S = 0.0005
"""Added to every deadline, so that uvloop's rounding to milliseconds fires no timer early."""

TIMER_EARLY_S = 0.01
"""A timer is kept if the first deadline has moved later by at most this much since it was set."""

COALESCED_SLEEP_FRACTION_MIN = 0.8
"""Fraction of its duration after which `Driver.sleep_coalesced` may return early."""

_INTERCEPTED_TYPES = ROLE_BY_FIELDS | {GetServer, GetCounts, GetSpace, LookUp}

_INPUT_FIRST_S = 0.004
"""Queued bulk work waits while the socket has unread datagrams, but no longer than this."""

_DENIAL_LOG_INTERVAL_S = 60.0
"""Minimum interval between log lines about denials from other servers."""

_RESOLVE_POLL_S = 0.02
"""Interval at which a request polls for the result of a host name lookup."""

_LOOK_UP_S = 0.5
"""Timeout of a `LookUp`, which a replica ignores unless it can resolve the name."""


class _MultipartReply:
    """Progress of one `ask_parts` call: the number of replies, and whether the last arrived."""

    __slots__ = ("_on_reply", "ended", "received")

    def __init__(self, on_reply: ReplyHandler, ended: asyncio.Future[bool]) -> None:
        self._on_reply = on_reply
        self.ended = ended
        self.received = 0

    def add(self, message: Message) -> None:
        if not self.ended.done():
            self.received += 1
            if self._on_reply(message):
                self.ended.set_result(True)


class Driver:
    """Runs one core, and implements `Network` and `Clock` for the tasks of the same process.

    After `stop()` the driver starts no callback, send or disk operation, and tasks that await `ask`
    or `sleep` are not woken by it. The owner of such a task must cancel it.
    """

    def __init__(
        self,
        *,
        core: Core | None,
        link: Link,
        datagrams: Datagrams,
        worker: DiskWorker | None,
        loop: asyncio.AbstractEventLoop,
        on_fatal: Callable[[Exception], None] | None = None,
        fast_path: Endpoint | None = None,
        disk_thread: DiskThread | None = None,
        resolver: Resolver | None = None,
        servers: Servers | None = None,
        log: Callable[[str], None] | None = None,
        on_event: Callable[[Any], None] | None = None,
        handshaker: Handshaker | None = None,
        socket_filter: SocketFilter | None = None,
    ) -> None:
        """Create a driver that is idle until `start`.

        Args:
            core: The core, or None for a client, which handles only replies.
            link: The link, of which the driver must be the only user.
            datagrams: The socket. `start` begins listening on it, and `stop` closes it.
            worker: Executes the core's commits and fetches. The caller closes it after `stop`.
            loop: The event loop, whose `time()` is the clock.
            on_fatal: Called once, after `stop()`, with an exception from the core or the link. If
                None, the exception propagates from the loop's callback.
            fast_path: The Rust endpoint, through which all incoming datagrams pass. If None, the
                link handles everything.
            disk_thread: Executes the commits that the fast path starts. The caller closes it.
            resolver: Resolves host names. Defaults to the system resolver.
            servers: Returns the addresses of the cluster's servers. None in a client.
            log: Writes a line to the server log. None if the process has no operator.
            on_event: Receives the core's `Notify` events. None if the core emits none.
            handshaker: Encrypts and decrypts all datagrams. None without a key.
            socket_filter: Makes the kernel drop junk datagrams. None for no filtering.
        """
        self.link = link
        self.handshaker = handshaker
        self._filter = socket_filter
        self._next_denial_log_at = loop.time()
        self._committing_core = core if isinstance(core, CommittingFastPathCore) else None
        self._after_receive: Callable[[], None] = _no_op
        """Called after all received datagrams were handled, before any reply is sent."""
        if self._committing_core is not None:
            self._after_receive = self._run_after_fast_path
        self._handling = False
        """True while datagrams or a timer are being handled, which always ends in a flush."""
        self._needs_flush = False
        """True if the current handling has produced something to send or commit."""
        self._flush_fast_path: Callable[[], None] = lambda: self._send_with_fast_path([])
        """Sends the fast path's queued datagrams."""
        self.now: Callable[[], float] = loop.time
        """Returns the loop's time in seconds."""
        self.new_request = link.new_request
        """Returns a request id never used before, by this process or any other."""
        self._fast_path = fast_path
        self._final_counters: LinkCounters | None = None
        if fast_path is not None:
            link.use_fast_path(fast_path)
            fast_path.clock, fast_path.on_deadline = loop.time, self._on_transfer_deadline
        self._fast_path_core = core if isinstance(core, FastPathCore) else None
        if fast_path is not None and self._fast_path_core is not None:
            fast_path.handler = self._fast_path_core.active_handler
            link.watch_validations(fast_path.proven)
            link.reply_routes.on_change = lambda client, to: fast_path.set_reply_route(client, to)
        if fast_path is not None and handshaker is not None:
            fast_path.cipher, fast_path.on_events = handshaker.cipher, self._schedule_flush
        # The fast path handles nothing until the link has learned its cluster id.
        self._cluster_unknown = link.cluster is None
        self._core = core
        # Read now, because an upgrade may replace the files while this process is running.
        self._version = "" if core is None else installed_version()
        self._fetching_core = core if isinstance(core, FetchingCore) else None
        self._scheduling_core = core if isinstance(core, SchedulingCore) else None
        self._work_handle: asyncio.Handle | None = None
        self._loop_delay = LoopDelay()
        self._grace = TimeoutGrace(datagrams.has_input)
        self._commit_aware_core = core if isinstance(core, CommitAwareCore) else None
        journal = None if core is None else core.journal
        self._committer = None
        if journal is not None:
            assert worker is not None
            self._committer = Committer(
                journal,
                worker,
                loop,
                release=self._transmit,
                durable=None if self._commit_aware_core is None else self._on_durable,
                flush=self._flush,
                guarded=self._guarded,
                begin_fast_path=None
                if fast_path is None or self._committing_core is None
                else self._begin_fast_path_commit,
            )
        self._datagrams = datagrams
        self._disk_thread = disk_thread
        self._data_path: DataPath | None = None
        self._worker = worker
        self._loop = loop
        self._on_fatal = on_fatal
        resolver = resolver or system_resolver(loop, datagrams.address, servers)
        self.addresses = AddressBook(resolver, loop.time, self._on_address_change)
        self._names = self.addresses.names
        self._servers = servers
        self._kept_alive: tuple[Address, ...] = ()
        self.on_address_change: Callable[[], None] = _no_op
        """Called whenever a host name has a new address."""
        self.disk_counts: Callable[[], dict[str, int]] = dict
        """Returns the counters of a server's disk check."""
        self._log = log
        self._on_event = on_event
        self._asks: dict[RequestId, asyncio.Future[Message | ForeignPeer | Denial | None]] = {}
        self._asked_once: RequestId | None = None
        self._named_requests = NamedRequestSender(self, partial(self.ask, as_is=True), loop)
        self._multipart_replies: dict[RequestId, _MultipartReply] = {}
        self._started = self._stopped = False
        self._started_at = loop.time()
        self._drained: asyncio.Future[None] | None = None
        self._flush_handle: asyncio.Handle | None = None
        self._timer: asyncio.Handle | None = None
        # Tracked here because uvloop's handle for an already due timer does not store its time.
        self._timer_at = self._timer_set_at = 0.0
        self._link_resumes_at = -math.inf
        self._sleepers: dict[asyncio.Future[None], float] = {}

    @property
    def sends_dropped(self) -> int:
        """Number of messages dropped because too many were waiting for a commit."""
        return 0 if self._committer is None else self._committer.sends_dropped

    def counters(self) -> LinkCounters:
        """Return the combined counters of the link, the cipher and the fast path."""
        totals = self.link.counters
        if self.handshaker is not None:
            drops = {
                f"seal_{reason}": count for reason, count in self.handshaker.cipher.drops().items()
            }
            totals = structs.replace(totals, drops=totals.drops + Counter(drops))
        if self._fast_path is None or self._final_counters is not None:
            return self._final_counters or totals
        datagrams_in, bytes_in, frames_in, messages_in, lost, *sent = self._fast_path.counts()
        return structs.replace(
            totals,
            # The fast path sees all incoming datagrams; the link sees only those it declined.
            datagrams_in=datagrams_in,
            bytes_in=bytes_in,
            frames_in=totals.frames_in + frames_in,
            messages_in=totals.messages_in + messages_in,
            datagrams_out=totals.datagrams_out + sent[0],
            bytes_out=totals.bytes_out + sent[1],
            frames_out=totals.frames_out + sent[2],
            retransmits=totals.retransmits + sent[3],
            probes=totals.probes + sent[4],
            abandoned=totals.abandoned + sent[5],
            drops=totals.drops + Counter(evicted=lost),
        )

    def set_policy(self, policy: KeyPolicy) -> None:
        """Replace the key policy of a server that was opened with one."""
        assert self.handshaker is not None
        self.handshaker.set_policy(policy)
        if self._filter is not None:
            self._filter.set_policy(policy)

    def start(self) -> None:
        """Start listening, and schedule the pending work of the core and its journal."""
        assert not self._started
        self._started = True
        paths = self.link.paths
        paths.on_change = self._on_path_size
        if paths.raiser is not None:
            paths.raiser.unfragmented_bytes_max = self._datagrams.unfragmented_bytes_max
            paths.raiser.on_change = self._set_fast_path_size
        if isinstance(self._datagrams, BufferedDatagrams):
            self.link.receive_buffers.set_own(granted_bytes(self._datagrams.recv_buffer_bytes))
        if self._datagrams.segments:
            paths.segmentation.on_change = self._datagrams.set_segmentation
            paths.segmentation.send_probes = self._send_segmentation_probes
        if self._fast_path is not None:
            self._fast_path.set_base_size(paths.sizes.small)
            paths.take_large_sent = self._fast_path.take_large_sent
        if self._fast_path is None:
            self._datagrams.listen(self._on_datagram)
        elif isinstance(self._datagrams, DirectDatagrams):
            self._datagrams.attach_endpoint(
                self._fast_path, self._handle_declined, self._finish_receive, self._fail
            )
            self._flush_fast_path = self._datagrams.flush_callback()
            handler = None if self._committing_core is None else self._committing_core.fast_handler
            if self._disk_thread is not None and handler is not None:
                self._datagrams.watch_commits(
                    handler, self._disk_thread, self._on_fast_path_commit, self._fail
                )
            if self._committer is not None and self._fast_path_core is not None:
                self._data_path = self._datagrams.start_data_path(
                    self._on_pause, partial(self._guarded, self._finish_receive), self._fail
                )
                self._committer.concurrently = self._data_path.concurrently
        else:
            self._datagrams.listen(self._on_datagram_fast_path)
        self._schedule_flush()

    def stop(self) -> None:
        """Stop immediately, like a kill. Operations already submitted may still reach the disk."""
        self._stopped = True
        for handle in (self._flush_handle, self._timer, self._work_handle):
            if handle is not None:
                handle.cancel()
        if self._committer is not None:
            self._committer.stop()
        self._datagrams.close()

    def flush(self) -> None:
        """Send the queued messages now, which `stop` would drop. Never call this in a handler."""
        self._guarded(self._flush)

    def free_buffers(self) -> None:
        """Free the buffers of a stopped driver, which reference cycles would keep."""
        assert self._stopped
        self.link.free_buffers()
        if self._fast_path is not None and isinstance(self._datagrams, DirectDatagrams):
            self._final_counters = self.counters()
            self._fast_path = self._datagrams.detach_endpoint()
            self._flush_fast_path = _no_op
            self.link.use_fast_path(self._fast_path)
            self.link.paths.take_large_sent = self._fast_path.take_large_sent

    async def drain(self) -> None:
        """Shut down cleanly: stop receiving, commit, send deferred messages, write a clean mark."""
        if self._stopped:
            return
        assert self._drained is None
        self._drained = self._loop.create_future()
        if self._fast_path is not None:
            self._fast_path.handler = None
        if self._data_path is not None:
            self._data_path.thread.pause()
        if self._committer is not None:
            self._committer.finish()
        self._schedule_flush()
        await self._drained
        self.stop()

    # The `Network` and `Clock` ports.

    @property
    def address(self) -> Address:
        """The local address, as peers reach it."""
        return self._datagrams.address

    async def sleep(self, seconds: float) -> None:
        """Sleep for `seconds`."""
        await asyncio.sleep(seconds)

    async def sleep_coalesced(self, seconds: float) -> None:
        """Sleep for `seconds`, or slightly less if the process is awake for another reason.

        Use this for periodic tasks: a wake-up costs an idle process more than the work itself.
        """
        now = self._loop.time()
        sleeper: asyncio.Future[None] = self._loop.create_future()
        timer = self._loop.call_at(now + seconds, self._wake_sleepers, sleeper, now + seconds)
        self._sleepers[sleeper] = now + seconds * COALESCED_SLEEP_FRACTION_MIN
        try:
            await sleeper
        finally:
            timer.cancel()
            self._sleepers.pop(sleeper, None)

    def _wake_sleepers(
        self, due: asyncio.Future[None] | None = None, due_at: float = math.inf
    ) -> None:
        """Wake the sleeper that is due, and all others that have slept long enough."""
        now = self._loop.time()
        self._loop_delay.record(now - min(now, due_at), now)
        for sleeper, earliest in list(self._sleepers.items()):
            if sleeper is due or earliest <= now:
                del self._sleepers[sleeper]
                if not sleeper.done():
                    sleeper.set_result(None)

    def attach(self, handler: FastPathHandler, on_processed: Callable[[], None]) -> None:
        """Install a fast-path handler on an endpoint that has no core.

        `on_processed` is called after each batch of received datagrams, before anything is sent.
        """
        assert self._fast_path is not None
        self._fast_path.handler = handler
        self._after_receive = on_processed

    @property
    def datagrams(self) -> Datagrams:
        """The socket."""
        return self._datagrams

    @property
    def poller(self) -> ReplyPoller | None:
        """Polls for replies; None unless the socket is a real one, with the fast path."""
        return self._datagrams.poller if isinstance(self._datagrams, DirectDatagrams) else None

    def release(self, handler: FastPathHandler) -> None:
        """Send the handler's deferred messages that are ready, without waiting for a flush."""
        if not self._stopped:
            assert self._fast_path is not None
            self._fast_path.release(handler, self._loop.time())
            self._flush_fast_path()
            paths = self.link.paths
            if paths.raiser and not paths.is_scheduled and self._fast_path.has_large_sent:
                # A client that only appends may not flush for seconds.
                self._arm_timer()

    def resolve(self, to: Address) -> Address | None:
        """Return the numeric form of an address, or None if its host name is not resolved (yet).

        Names are resolved off the event loop, and again every few seconds while they are in use.
        """
        return self.addresses.resolve(to)

    def _on_address_change(self) -> None:
        if self._kept_alive and not self._stopped:
            self.keep_alive(self._kept_alive)
            self.on_address_change()

    def look_up_at(
        self,
        replicas: tuple[Address, ...],
        name: Address,
        found: Callable[[tuple[Address, ...]], None],
    ) -> None:
        """Ask replicas for a server's numeric address. Call `found` once, as a `Resolver` does."""
        if self._stopped:
            return
        reply: asyncio.Future[Message | ForeignPeer | Denial | None] = self._loop.create_future()

        def on_reply(_: object) -> None:
            match reply.result():
                case LookedUp(_, address):
                    found((address,))
                case _:
                    found(())

        reply.add_done_callback(on_reply)
        is_asked = False
        for at in filter(None, map(self.resolve, replicas if self.link.cluster else ())):
            message = LookUp(self.new_request(), *name)
            if self.link.ask(at, message, self._loop.time(), _LOOK_UP_S):
                self._asks[message.request], is_asked = reply, True
        if not is_asked:
            reply.set_result(None)
        self._schedule_flush()

    def _answer_look_up(self, message: LookUp, sender: Address, now: float) -> None:
        # Clients must not be able to make a server look up arbitrary names.
        name = Address(message.host, message.port)
        if self._servers is not None and is_name(name) and name in self._servers():
            at = self.resolve(name)
            if at is not None and (is_loopback(sender) or not is_loopback(at)):
                self.link.send(sender, LookedUp(message.request, at), now)

    def window_bytes(self, to: Address) -> int:
        """Return the congestion window for requests to an address."""
        at = self._names.numeric.get(to) or self.resolve(to) or to
        return self.link.window_usage(at, self._loop.time())[1]

    async def is_port_closed(self, to: Address) -> bool:
        """Return True if the host reports that no process listens at an address."""
        at = self.resolve(to)
        return at is not None and await self._datagrams.is_port_closed(at)

    def send(self, to: Address, message: Message) -> None:
        """Send once, best effort, without waiting for any commit."""
        if not self._stopped:
            self._transmit(Send(to, message, ordered=False))
            self._schedule_flush()

    def keep_alive(self, addresses: Iterable[Address]) -> None:
        """Keep firewalls open for replies from exactly these addresses, by sending keepalives."""
        if not self._stopped:
            self._kept_alive = tuple(addresses)
            resolved = filter(None, map(self.resolve, self._kept_alive))
            self.link.keep_alive(resolved, self._loop.time())
            self._schedule_flush()

    def is_unreached(self, server: Address) -> bool:
        """Return True if a server gets keepalives, and has never acknowledged one."""
        at = self.resolve(server)
        return server in self._kept_alive and (at is None or at in self.link.unreached())

    async def ask(
        self, to: Address, message: Message, budget_s: float, *, as_is: bool = False
    ) -> Message:
        """Send a request, retransmit it with backoff, and return the first reply to it.

        Unless `as_is` is set, a server of release 0.6 gets a `NamedRequest` in its old form.

        Raises:
            AccessError: The role of this process's key does not allow the request. Nothing was
                sent.
            DeniedError: The server rejects this process's key, or requires one.
            OtherClusterError: The address belongs to another cluster.
            UnansweredError: No reply within `budget_s` seconds, or too many requests are in flight.
                The request may have been executed.
        """
        if isinstance(message, NamedRequest) and not as_is:
            return await self._named_requests.ask(to, message, budget_s)
        if self.handshaker is not None:
            self.handshaker.check(message)
        request = message.request
        # A timeout sets the result to None. If it set an exception and the task was cancelled,
        # asyncio would log that the exception was never retrieved.
        future: asyncio.Future[Message | ForeignPeer | Denial | None] = self._loop.create_future()
        at = self._names.numeric.get(to) or self.addresses.destination(to)
        if at is None:
            started_at = self._loop.time()
            at = await self._wait_resolved(to, budget_s)
            budget_s = max(0.0, budget_s - (self._loop.time() - started_at))
        if not self._stopped:
            if not self.link.ask(at, message, self._loop.time(), budget_s):
                raise UnansweredError("too many requests are in flight; retry later")
            self._asks[request] = future
            self._schedule_flush()
        try:
            reply = await future
        finally:
            if self._asks.get(request) is future:
                del self._asks[request]
                # The loop may have been closed while a log was still open; then nothing can be
                # sent.
                if not (self._stopped or self._loop.is_closed()):
                    self.link.cancel(request, self._loop.time())
                    self._schedule_flush()
        if reply is None:
            self._note_unanswered(at)
            raise UnansweredError(f"no answer from {to} within {budget_s} s")
        if isinstance(reply, Message):
            if self._names.unanswered:
                # A server with several addresses may have replied from another one.
                self._names.record_response(at)
            return reply
        if isinstance(reply, ForeignPeer):
            raise OtherClusterError(to, reply.cluster)
        raise DeniedError(reply.text, certain=reply.certain)

    def _note_unanswered(self, server: Address) -> None:
        if self.handshaker is not None:
            self.handshaker.unanswered(server, self._loop.time())
            self._schedule_flush()

    def ask_once(
        self, to: Address, wire: Encoded, *, is_delayed: bool = False
    ) -> asyncio.Future[object]:
        """Send a short request once, and return a future of its reply. Call `abandon` later."""
        future = self._loop.create_future()
        at = self._names.numeric.get(to) or self.addresses.destination(to)
        if at is not None and not self._stopped:
            self._asks[wire.request], self._asked_once = future, wire.request
            if self._fast_path is not None and self._fast_path.send_request(at, wire):
                if not is_delayed:
                    self._flush_fast_path()
            else:
                self.link.send_request(at, wire, self._loop.time())
                self._schedule_flush()
        return future

    def abandon(self, request: RequestId) -> None:
        """Stop expecting a reply to `ask_once`."""
        self._asks.pop(request, None)

    @property
    def can_stream(self) -> bool:
        """True if this endpoint has the fast path, and no stream is attached to it."""
        return self._fast_path is not None and self._fast_path.stream is None

    def run_stream(self, stream: RangeStream | None) -> None:
        """Attach a stream and send its Reads that are due. None detaches it."""
        assert self._fast_path is not None
        self._fast_path.run_stream(stream)
        if stream is not None and not self._stopped:
            self._flush_fast_path()

    def cancel_transfer(self, request: RequestId) -> None:
        """Stop sending a long request that the fast path has handed over."""
        if self._fast_path is not None and not self._stopped:
            self._fast_path.cancel_transfer(request)
            self._schedule_flush()

    async def _wait_resolved(self, to: Address, budget_s: float) -> Address:
        """Wait until the host name is resolved, and return the numeric address.

        Raises:
            UnansweredError: The name was not resolved within `budget_s` seconds.
        """
        until = self._loop.time() + budget_s
        while (at := self.addresses.destination(to)) is None:
            remaining_s = until - self._loop.time()
            if remaining_s <= 0:
                raise UnansweredError(f"no address is known for the name {to.host}")
            await asyncio.sleep(min(remaining_s, _RESOLVE_POLL_S))
        return at

    async def ask_parts(
        self, to: Address, message: Message, budget_s: float, gap_s: float, on_reply: ReplyHandler
    ) -> bool:
        """Send a request like `ask`, and pass each reply to `on_reply` until it returns True.

        Raises:
            UnansweredError: No reply within `budget_s` seconds; see `ask`.
        """
        request = message.request
        parts = self._multipart_replies[request] = _MultipartReply(
            on_reply, self._loop.create_future()
        )
        try:
            # The first reply stops the retransmissions. Like all others, it goes to `on_reply`.
            await self.ask(to, message, budget_s)
            grace = TimeoutGrace(self._datagrams.has_input)
            while not parts.ended.done():
                received, due = parts.received, self._loop.time() + gap_s
                await wait_until_done(parts.ended, gap_s)
                silent = parts.received == received and not self.is_receiving(to, request, gap_s)
                if silent and not grace.applies(self._loop.time() - due):
                    break
            return parts.ended.done() and parts.ended.result()
        finally:
            del self._multipart_replies[request]

    def is_receiving(self, to: Address, request: RequestId, within_s: float) -> bool:
        """Return True if a large reply is arriving from `to`: the next part, or one ahead of it."""
        at, now = self.resolve(to), self._loop.time()
        return at is not None and now < self.link.reply_fragment_at(at, request, now) + within_s

    # Effects.

    def run(self, effects: Sequence[Effect]) -> None:
        """Execute effects in order. Ordered sends wait for the commit that covers them."""
        if not self._stopped:
            self._execute(effects)
            self._schedule_flush()

    def _execute(self, effects: Sequence[Effect]) -> None:
        committer = self._committer
        for effect in effects:
            match effect:
                case Send() | SendEncoded():
                    if committer is None or not effect.ordered:
                        self._transmit(effect)
                    else:
                        committer.send_when_durable(effect)
                case Persist():
                    # Nothing to do: the journal tracks appends. `send_when_durable` asks it which
                    # commit a later send needs, and the final flush starts that commit.
                    assert committer is not None
                case Fetch():
                    self._fetch(effect)
                case Notify():
                    assert self._on_event is not None
                    self._on_event(effect.event)
                case _:
                    assert_never(effect)

    def _on_durable(self) -> None:
        assert self._commit_aware_core is not None
        now = self._loop.time()
        if self._fast_path is not None and self._committing_core is not None:
            handler = self._committing_core.fast_handler
            if handler is not None:
                self._fast_path.release(handler, now)
        effects = self._commit_aware_core.durable(now)
        if effects:
            self.run(effects)

    def _begin_fast_path_commit(self) -> tuple[DiskOperation, ...]:
        """Let the fast path start a commit; return the operations that it leaves to the worker."""
        core, fast_path = self._committing_core, self._fast_path
        assert core is not None
        assert fast_path is not None
        handler = None if self._drained is not None else core.active_handler()
        if handler is not None:
            fast_path.commit(handler, self._loop.time())
        return core.take_commit_operations()

    def _on_fast_path_commit(self) -> None:
        assert self._committer is not None
        if not self._stopped:
            self._committer.on_fast_path_commit()

    def _transmit(self, send: Send | SendEncoded) -> None:
        at = self._names.numeric.get(send.to) or self.addresses.destination(send.to)
        if at is None:
            # Drop it like a lost datagram: the request will be retransmitted.
            return
        now = self._loop.time()
        if isinstance(send, SendEncoded):
            self._transmit_parts(at, send, now)
        elif send.burst:
            self._transmit_reply(at, encode(send.message), now)
        elif not self._forwards_with_fast_path(at, send.message):
            self.link.send(at, send.message, now)

    def _forwards_with_fast_path(self, at: Address, message: Message) -> bool:
        """Queue the Forward of an entry with a predecessor among those of the fast path.

        The link's datagrams leave last, so its successors would all have to wait at the next unit.
        """
        return (
            type(message) is Forward
            and self._fast_path is not None
            and predecessor_distance(message.entry_id) > 0
            and self._fast_path.send_request(at, encode(message))
        )

    def _transmit_parts(self, at: Address, send: SendEncoded, now: float) -> None:
        if self._fast_path is not None and self._fast_path.send_parts(at, send.reply, now):
            self._flush_fast_path()
        else:
            for wire in send.reply.messages():
                self.link.send_reply(at, wire, now)

    def _transmit_reply(self, at: Address, wire: Encoded, now: float) -> None:
        if self._fast_path is not None and self._fast_path.send_reply(at, wire, now):
            self._flush_fast_path()
        else:
            self.link.send_reply(at, wire, now)

    def _fetch(self, fetch: Fetch) -> None:
        assert self._worker is not None
        assert self._fetching_core is not None
        core, ticket = self._fetching_core, fetch.ticket

        def done(data: bytes | None) -> None:
            self._guarded(lambda: self.run(core.fetched(ticket, data, self._loop.time())))

        self._worker.fetch(fetch.name, fetch.position, fetch.length, done, fresh=fetch.fresh)

    # Events.

    def _on_datagram(self, datagram: bytes, sender: Address) -> None:
        if self._stopped or self._drained is not None:
            return
        try:
            now = self._loop.time()
            if self.handshaker is None:
                self._handle_datagram(datagram, sender, now)
            elif decrypted := self.handshaker.cipher.decrypt(datagram, sender, now):
                for frames in decrypted:
                    self._handle_datagram(frames, sender, now)
            elif not self.handshaker.cipher.has_events:
                if self._filter is not None:
                    self._filter.poll(now)
                return
            self._schedule_flush()
        except Exception as error:  # noqa: BLE001 - reported; the process ends
            self._fail(error)

    def _on_datagram_fast_path(self, datagram: bytes, sender: Address) -> None:
        """Equivalent of the Rust `ReadCallback` for sockets that deliver one datagram at a time."""
        if self._stopped:
            return
        fast_path = self._fast_path
        assert fast_path is not None
        fast_path.receive(datagram, sender)
        try:
            more = fast_path.process(self._loop.time(), self._handle_declined)
            if more is not None:
                self._flush_fast_path()
            if more:
                self._finish_receive()
        except Exception as error:  # noqa: BLE001 - reported; the process ends
            self._fail(error)

    def _handle_declined(self, declined: bytes | Entries, sender: Address, now: float) -> bool:
        """Handle input that the fast path declined. Return True if processing should continue."""
        if self._drained is None:
            self._handling = True
            if isinstance(declined, Entries):
                self._deliver(declined, sender, now)
                # A reply alone needs no flush, because it can only move deadlines later.
                self._needs_flush = self._needs_flush or self.link.has_outgoing
                return not self._stopped
            needed_flush, frames = self._needs_flush, self.link.counters.frames_in
            was_asking, self._needs_flush = self._asked_once in self._asks, True
            self._handle_datagram(declined, sender, now)
            is_answered = was_asking and self._asked_once not in self._asks
            if is_answered and self.link.counters.frames_in == frames + 1:
                # The link keeps nothing for `ask_once`, so its reply alone needs no flush.
                self._needs_flush = needed_flush or self.link.has_outgoing
            if self._cluster_unknown and self.link.cluster is not None:
                assert self._fast_path is not None
                self._fast_path.cluster = self.link.cluster
                self._cluster_unknown = False
        return not self._stopped

    def _handle_datagram(self, datagram: bytes, sender: Address, now: float) -> None:
        for message, origin in self.link.receive(datagram, sender, now):
            self._deliver(message, origin, now)
        if self.link.foreign_peers.unreported:
            self._report_foreign_peers(now)

    def _report_foreign_peers(self, now: float) -> None:
        for peer in self.link.foreign_peers.take():
            future = self._asks.pop(peer.request, None)
            if future is not None and not future.done():
                self.link.complete(peer.request, now)
                future.set_result(peer)
            local_cluster = self.link.cluster
            if peer.new and self._log is not None and local_cluster is not None:
                self._log(
                    f"{peer.address} belongs to cluster {peer.cluster.hex()}, and this "
                    f"server to {local_cluster.hex()}: one of them was formatted with a wrong "
                    "--cluster-id, or was given an address of the other cluster"
                )

    def _send_segmentation_probes(self, to: Address, segments: list[bytes], single: bytes) -> None:
        probes = [(each, to) for each in (*segments, single)]
        if self.handshaker is not None:
            probes = self.handshaker.cipher.encrypt(probes, self._loop.time())
        # The cipher returns nothing during a handshake, or for a revoked key.
        if probes:
            *segments, single = (data for data, _ in probes)
            self._datagrams.send_probes(to, segments, single)

    def _set_fast_path_size(self, to: Address, size: int | None) -> None:
        if self._fast_path is not None:
            self._fast_path.set_path_size(to, size)

    def _on_path_size(self, to: Address, size: int | None) -> None:
        self._set_fast_path_size(to, size)
        sizes = self.link.paths.sizes
        wire_bytes = sizes.limit(to) + sizes.overhead_bytes
        log = self._log or (LOG.info if size is None else LOG.warning)
        if size is None:
            log(f"datagrams to {to} may have {wire_bytes:,} bytes again")
        else:
            log(
                f"the path to {to} drops large datagrams, so they are limited to {wire_bytes:,} "
                "bytes: check the MTU along that path"
            )

    def _report_denials(self) -> None:
        """Fail a client's denied requests. A server keeps retrying and logs the denial instead."""
        now = self._loop.time()
        for denial, requests in self.link.take_denials():
            if self._core is None and self._log is None:
                for request in requests:
                    if (future := self._asks.get(request)) is not None and not future.done():
                        future.set_result(denial)
            elif self._log is not None and now >= self._next_denial_log_at:
                self._next_denial_log_at = now + _DENIAL_LOG_INTERVAL_S
                keyless = f"{denial.server} requires keys: start this server with --key cluster.key"
                reason = keyless if self.handshaker is None else denial.text
                self._log(f"another server refuses this one: {reason}")

    def _finish_receive(self) -> None:
        """Run the post-receive hook and flush, after all received datagrams were handled."""
        self._handling = True
        self._after_receive()
        self._handling = False
        if self._core is not None:
            # Flush now instead of at the end of the turn: there is nothing more to batch.
            self._needs_flush = False
            self._flush()
        elif (
            self._needs_flush
            or self.link.denials
            or (self.handshaker and self.handshaker.cipher.has_events)
        ):
            # Flush later: the tasks that just received replies run first, and may send more.
            self._needs_flush = False
            self._schedule_flush()

    def _run_after_fast_path(self) -> None:
        assert self._committing_core is not None
        if self._data_path is not None and self._data_path.thread.is_running:
            # It would have handed over if it had left any work.
            return
        effects = self._committing_core.after_fast_path(self._loop.time())
        if effects:
            self.run(effects)

    def _deliver(self, message: Message, sender: Address, now: float) -> None:
        if self._stopped:
            return
        if self._names.unanswered:
            self._names.record_response(sender)
        if type(message) in REPLIES:
            if type(message) is ReadDelayed:
                self.link.on_read_delayed(message, sender, now)
                self._schedule_flush()
                return
            future = self._asks.pop(message.request, None)
            parts = (
                self._multipart_replies.get(message.request) if self._multipart_replies else None
            )
            if parts is not None:
                parts.add(message)
            if future is not None:
                self.link.complete(message.request, now)
                if not future.done():
                    future.set_result(message)
                return
            if parts is not None:
                return
        if self._core is None:
            return
        if type(message) in _INTERCEPTED_TYPES:
            self._handle_intercepted(self._core, message, sender, now)
        else:
            self._execute(self._core.handle(message, sender, now))

    def _handle_intercepted(
        self, core: Core, message: Message, sender: Address, now: float
    ) -> None:
        if type(message) is GetServer:
            reply = ServerIs(message.request, compiled=self._fast_path is not None)
            self.link.send(sender, reply, now)
        elif type(message) is GetCounts:
            since_ms = round((now - self._started_at) * 1000)
            with nullcontext() if self._data_path is None else self._data_path.concurrently:
                counts = self._counts()
            self.link.send(sender, CountsAre(message.request, since_ms, counts), now)
        elif type(message) is LookUp:
            self._answer_look_up(message, sender, now)
        elif type(message) is GetSpace:
            self.link.send(sender, SpaceIs(message.request, self._allocation_error()), now)
        elif (
            admitted := message
            if self.handshaker is None
            else self.handshaker.admit(message, sender)
        ):
            self._execute(core.handle(admitted, sender, now))

    def _counts(self) -> tuple[Count, ...]:
        """Return this process's counters for `GetCounts`. They are maintained in any case."""
        totals = structs.asdict(self.counters())
        drops: Counter[str] = totals.pop("drops")
        totals |= {f"dropped_{reason}": count for reason, count in sorted(drops.items())}
        totals["sends_dropped"] = self.sends_dropped
        totals[REDUCED_PATHS_COUNTER] = len(self.link.paths.sizes.reduced)
        totals[UNSEGMENTED_PATHS_COUNTER] = len(self.link.paths.segmentation.suspended)
        totals[VERSION_COUNTER_PREFIX + self._version] = 1
        totals["loop_delay_us"] = round(1e6 * self._loop_delay.recent_s(self._loop.time()))
        totals["compiled"] = int(self._fast_path is not None)
        if isinstance(self._datagrams, BufferedDatagrams):
            totals[RECEIVE_BUFFER_COUNTER] = granted_bytes(self._datagrams.recv_buffer_bytes)
        if self._core is not None and self._core.journal is not None:
            totals["commits"] = self._core.journal.commits_done
            totals["commit_us"] = self._commit_us()
            totals |= self._commit_times()
        totals |= self.disk_counts()
        if isinstance(self._core, CountingCore):
            totals |= self._core.counts(self._loop.time())
        return tuple(Count(name, value) for name, value in totals.items())

    def _commit_us(self) -> int:
        """Return the recent commit latency in microseconds, which is how long appends wait."""
        if self._disk_thread is not None and self._disk_thread.took_us:
            return self._disk_thread.took_us
        return 0 if self._committer is None else round(self._committer.took_s * 1e6)

    def _commit_times(self) -> dict[str, int]:
        """Return the cumulative histogram of commit latencies, and their total."""
        assert self._committer is not None
        total_us, counts = self._committer.total_us, self._committer.counts
        if self._disk_thread is not None:
            # Each commit is executed by either the disk worker or the fast path's thread.
            direct_us, direct = self._disk_thread.times()
            total_us += direct_us
            counts = [sum(both) for both in zip(counts, direct, strict=True)]
        bounds = (*COMMIT_BOUNDS_US, "inf")
        within = zip(bounds, accumulate(counts), strict=True)
        return {
            "commit_total_us": total_us,
            COMMIT_WAIT_COUNTER: round(1e6 * self._committer.wait_s),
            **{f"commit_within_us_{bound}": count for bound, count in within},
        }

    def _allocation_error(self) -> str:
        """Return the reason why no new journal file can be allocated, or "" if one can."""
        journal = None if self._core is None else self._core.journal
        error = None if journal is None else journal.spare_refused
        return "" if error is None else error.strerror or str(error)

    def _timer_fired(self) -> None:
        self._timer = None
        self._guarded(self._tick)

    def _tick(self) -> None:
        now = self._loop.time()
        self._handling = True
        self._loop_delay.record(now - max(self._timer_at, self._timer_set_at), now)
        deadline = self.link.deadline
        is_due = deadline is not None and deadline <= now
        if is_due and self._grace.applies(now - self._timer_at, unsent=self.link.has_outgoing):
            self._link_resumes_at = now + GRACE_S
        elif is_due and now >= self._link_resumes_at:
            for request in self.link.tick(now):
                future = self._asks.pop(request, None)
                if future is not None and not future.done():
                    future.set_result(None)
        core = self._core
        if core is not None and core.deadline is not None and core.deadline <= now:
            self.run(core.tick(now))
        self._handling = self._needs_flush = False
        self._flush()

    def _schedule_flush(self) -> None:
        """Schedule a flush for the end of this loop turn, to batch its sends and syncs."""
        if self._handling:
            # `_finish_receive` or `_tick` will flush.
            self._needs_flush = True
            return
        if self._flush_handle is None and self._started and not self._stopped:
            self._flush_handle = self._loop.call_soon(self._run_scheduled_flush)

    def _run_scheduled_flush(self) -> None:
        try:
            if not self._stopped:
                self._flush()
        except Exception as error:  # noqa: BLE001 - reported; the process ends
            self._fail(error)
        # Cleared last: this flush has also covered any flush requested while it ran.
        self._flush_handle = None

    def _on_pause(self) -> None:
        """Make sure that a flush resumes the data path, also if one is running now."""
        if not self._handling:
            self._loop.call_soon(self._guarded, self._flush)

    def _commit_beside_data_path(self, committer: Committer, data_path: DataPath) -> None:
        """Do the committer's work, and then let the data path continue."""
        assert self._fast_path_core is not None
        thread, shares_journal = data_path.thread, self._committing_core is not None
        if not (shares_journal and thread.is_running):
            committer.work()
        may_run = self._drained is None and (not shares_journal or committer.can_follow)
        data_path.run(self._fast_path_core.active_handler() if may_run else None)
        if shares_journal and thread.is_running:
            committer.follow(thread.await_commits)

    def _flush(self) -> None:
        committer = self._committer
        if committer is not None and self._data_path is not None:
            self._commit_beside_data_path(committer, self._data_path)
        elif committer is not None:
            committer.work()
        if (
            self._drained is not None
            and not self._drained.done()
            and (committer is None or committer.finished)
        ):
            self._drained.set_result(None)
        datagrams = self.link.outgoing()
        if self._fast_path is not None:
            self._send_with_fast_path(datagrams)
        else:
            if self.handshaker is not None:
                datagrams = self.handshaker.outgoing(datagrams, self._loop.time())
            if datagrams:
                self._datagrams.send(datagrams)
        if self.link.denials:
            self._report_denials()
        if self._filter is not None:
            self._filter.poll(self._loop.time())
        if self._sleepers and min(self._sleepers.values()) <= self._loop.time():
            self._wake_sleepers()
        scheduling = self._scheduling_core
        if (
            scheduling is not None
            and scheduling.has_work
            and self._work_handle is None
            # The commit that releases the backlog ends in another flush.
            and not (committer is not None and committer.is_backlogged)
        ):
            self._schedule_work()
        self._arm_timer()

    def _schedule_work(self, queued_since: float | None = None) -> None:
        if self._drained is None and not self._stopped:
            work = partial(self._work, self._loop.time(), queued_since)
            self._work_handle = self._loop.call_soon(self._guarded, work)

    def _work(self, due_at: float, queued_since: float | None) -> None:
        """Give the core one turn for bulk work: rule `bulk-work-yields`.

        The budget is renewed only when the socket is empty, or queued work has waited long enough.
        Otherwise requests would queue in the socket, ahead of probes and with their duplicates.
        """
        assert self._scheduling_core is not None
        now, self._work_handle = self._loop.time(), None
        self._loop_delay.record(now - due_at, now)
        if queued_since is None and self._scheduling_core.has_queued_work:
            queued_since = now
        is_overdue = queued_since is not None and now - queued_since >= _INPUT_FIRST_S
        if not is_overdue and self._datagrams.has_input():
            self._schedule_work(queued_since)
            return
        self._handling = True
        if self._fast_path is not None:
            # The fast path continues with the followers that it had no budget for.
            self._fast_path.process(now, self._handle_declined)
        self._execute(self._scheduling_core.work(now))
        self._finish_receive()

    def _send_with_fast_path(self, datagrams: list[tuple[bytes, Address]]) -> None:
        """Send the fast path's queued datagrams, followed by `datagrams`."""
        assert self._fast_path is not None
        # A direct socket collects the fast path's datagrams itself.
        direct = isinstance(self._datagrams, DirectDatagrams)
        if not direct:
            datagrams = self._fast_path.outgoing() + datagrams
        if self.handshaker is not None:
            datagrams = self.handshaker.outgoing(datagrams, self._loop.time())
        if datagrams or direct:
            self._datagrams.send(datagrams)
        if self.handshaker is not None and self.handshaker.cipher.has_events:
            # Handle the cipher events raised while the direct socket was encrypting. A data-path
            # thread may add more at any time, and signals those itself.
            self._datagrams.send(self.handshaker.outgoing([], self._loop.time()))

    def _on_transfer_deadline(self, due: float) -> None:
        if not self._stopped:
            self.link.schedule_fast_path(due)
            self._arm_timer()

    def _arm_timer(self) -> None:
        """Set the timer for the earliest deadline of the link and the core."""
        paths = self.link.paths
        if not paths.is_scheduled and (
            paths.sizes.large_sent or (self._fast_path and self._fast_path.has_large_sent)
        ):
            paths.schedule(self._loop.time())
        deadline = self.link.deadline
        if deadline is not None and deadline < self._link_resumes_at:
            deadline = self._link_resumes_at
        if self._core is not None and self._drained is None:
            due = self._core.deadline
            if due is not None and (deadline is None or due < deadline):
                deadline = due
        if deadline is None:
            return
        if self._timer is not None:
            # A timer that fires slightly early is cheaper than a new timer for each message, but
            # one that fires much too early wakes an idle process needlessly.
            if 0 <= deadline + TIMER_SLACK_S - self._timer_at <= TIMER_EARLY_S:
                return
            self._timer.cancel()
        self._timer_at, self._timer_set_at = deadline + TIMER_SLACK_S, self._loop.time()
        self._timer = self._loop.call_at(self._timer_at, self._timer_fired)

    # Failures.

    def _guarded(self, step: Callable[[], None]) -> None:
        """Run `step` unless the driver has stopped. An exception is fatal."""
        if self._stopped:
            return
        try:
            step()
        except Exception as error:  # noqa: BLE001 - reported; the process ends
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self.stop()
        if self._on_fatal is None:
            raise error
        self._on_fatal(error)


def _no_op() -> None:
    """Default of the hooks that only a fast-path handler needs."""
