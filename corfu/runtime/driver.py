"""The driver: runs a core over a link, a socket and a disk, in production and in the simulator.

It keeps rule `durable-first` for every core: what a core appended to its journal is durable before
any later ordered send leaves (external synchrony). All else is plumbing. It reads no clock but the
loop's.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any, assert_never

from msgspec import structs

from corfu.codec import encode
from corfu.effects import Effect, Fetch, Notify, Persist, Send, SendEncoded
from corfu.link import Link, LinkCounters
from corfu.link.access import ROLE_BY_FIELDS, Denial, KeyPolicy
from corfu.link.foreign_clusters import ForeignPeer
from corfu.messages import (
    REPLIES,
    Count,
    CountsAre,
    Entries,
    GetCounts,
    GetServer,
    GetSpace,
    Message,
    ReadDelayed,
    ServerIs,
    SpaceIs,
)
from corfu.name_cache import NameCache
from corfu.ports import (
    Datagrams,
    DeniedError,
    DiskOperation,
    DiskWorker,
    OtherClusterError,
    ReplyHandler,
    UnansweredError,
)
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
from corfu.runtime.direct_udp import DirectDatagrams
from corfu.runtime.load import GRACE_S, LoopDelay, TimeoutGrace
from corfu.runtime.resolver import Resolver, system_resolver
from corfu.runtime.sockets import family_of
from corfu.types import Address, RequestId

if TYPE_CHECKING:
    from corfu.fastpath._native import DiskThread, Endpoint, FastPathHandler
    from corfu.link.handshake import Handshaker
    from corfu.runtime.socket_filter import SocketFilter

TIMER_SLACK_S = 0.0005
"""uvloop rounds timers to milliseconds; so none fires before its deadline."""

TIMER_EARLY_S = 0.01
"""A timer may fire so long before the first deadline, which has moved since it was set."""

COALESCED_SLEEP_FRACTION_MIN = 0.8
"""The least part of its time that a doze lasts."""

_INTERCEPTED_TYPES = ROLE_BY_FIELDS | {GetServer, GetCounts, GetSpace}

_INPUT_FIRST_S = 0.004
"""Queued bulk work waits while the socket has unread datagrams, but no longer than this."""

_DENIAL_LOG_INTERVAL_S = 60.0
"""How often a server logs that others refuse it."""

_RESOLVE_POLL_S = 0.02
"""How often a request that waits for a name looks whether it was found."""


@cache
def _installed_version() -> str:
    # Here: clients need not load it.
    from importlib.metadata import PackageNotFoundError, version

    try:
        return version("corfu-log")
    except PackageNotFoundError:
        return "unknown"


class _MultipartReply:
    """The replies of one `ask_parts`: how many came, and whether the last one did."""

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
    """Runs one core, and is the `Network` and the `Clock` of the procedures beside it.

    After `stop()` nothing happens any more: no callback, no datagram, no disk operation is begun,
    and what awaits `ask` or `sleep` stays so. Who started such a task cancels it.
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
        log: Callable[[str], None] | None = None,
        on_event: Callable[[Any], None] | None = None,
        handshaker: Handshaker | None = None,
        socket_filter: SocketFilter | None = None,
    ) -> None:
        """Make a driver; `start` begins.

        Args:
            core: The core; None for a client: then only replies are taken.
            link: The link; the driver is its only user.
            datagrams: The socket, listened to from `start` on and closed by `stop`.
            worker: For the core's journal and fetches; the caller closes it, after `stop`.
            loop: Where everything runs; its `time()` is the clock.
            on_fatal: Called, once and after `stop()`, with what the core or the link raised.
                None: it is raised out of the loop's callback.
            fast_path: The compiled way in and out, for all that arrives; None: the link's alone.
            disk_thread: Carries out the commits that the core's role begins; the caller closes it.
            resolver: Looks up the names of hosts; None: the system does.
            log: Takes a line for an operator; None: nobody looks after this process.
            on_event: Takes what the core tells its process; None: it tells nothing.
            handshaker: Seals all that leaves and opens all that arrives; None: there is no key.
            socket_filter: Lets the kernel drop junk; None: it drops none.
        """
        self.link = link
        self.handshaker = handshaker
        self._filter = socket_filter
        self._next_denial_log_at = loop.time()
        self._committing_core = core if isinstance(core, CommittingFastPathCore) else None
        self._after_receive: Callable[[], None] = _no_op
        """Called when all that has arrived was handled, before any answer leaves."""
        if self._committing_core is not None:
            self._after_receive = self._run_after_fast_path
        self._handling = False
        """Something that arrived, or a timer, is being handled: a flush follows by itself."""
        self._needs_flush = False
        """What was handled meanwhile has something to send or to commit."""
        self._flush_fast_path: Callable[[], None] = lambda: self._send_with_fast_path([])
        """Sends what the compiled path has to send."""
        self.now: Callable[[], float] = loop.time
        """Returns the loop's time in seconds."""
        self.new_request = link.new_request
        """Returns a request id never used before, by this process or any other."""
        self._fast_path = fast_path
        if fast_path is not None and isinstance(core, FastPathCore):
            fast_path.handler = core.active_handler
            link.watch_validations(fast_path.proven)
        if fast_path is not None and handshaker is not None:
            fast_path.cipher, fast_path.on_events = handshaker.cipher, self._schedule_flush
        # Until the link has learned its cluster nothing is plain.
        self._cluster_unknown = link.cluster is None
        self._core = core
        # Now: an upgrade may replace the files while this process goes on.
        self._version = "" if core is None else _installed_version()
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
        self._worker = worker
        self._loop = loop
        self._on_fatal = on_fatal
        self._names = NameCache()
        self._resolver = resolver or system_resolver(loop, family_of(datagrams.address))
        self._log = log
        self._on_event = on_event
        self._asks: dict[RequestId, asyncio.Future[Message | ForeignPeer | Denial | None]] = {}
        self._multipart_replies: dict[RequestId, _MultipartReply] = {}
        self._started = self._stopped = False
        self._started_at = loop.time()
        self._drained: asyncio.Future[None] | None = None
        self._flush_handle: asyncio.Handle | None = None
        self._timer: asyncio.Handle | None = None
        # uvloop's handle of a timer that is due at once does not know its time.
        self._timer_at = self._timer_set_at = 0.0
        self._link_resumes_at = -math.inf
        self._sleepers: dict[asyncio.Future[None], float] = {}

    @property
    def sends_dropped(self) -> int:
        """Sends dropped because too many waited for their commit."""
        return 0 if self._committer is None else self._committer.sends_dropped

    def counters(self) -> LinkCounters:
        """Return what the link has counted, and with it the compiled path."""
        totals = self.link.counters
        if self.handshaker is not None:
            drops = {
                f"seal_{reason}": count for reason, count in self.handshaker.cipher.drops().items()
            }
            totals = structs.replace(totals, drops=totals.drops + Counter(drops))
        if self._fast_path is None:
            return totals
        datagrams_in, bytes_in, frames_in, messages_in, lost, *sent = self._fast_path.counts()
        return structs.replace(
            totals,
            # All that arrives passes there; the link has only seen what was left to it.
            datagrams_in=datagrams_in,
            bytes_in=bytes_in,
            frames_in=totals.frames_in + frames_in,
            messages_in=totals.messages_in + messages_in,
            datagrams_out=totals.datagrams_out + sent[0],
            bytes_out=totals.bytes_out + sent[1],
            frames_out=totals.frames_out + sent[2],
            retransmits=totals.retransmits + sent[3],
            drops=totals.drops + Counter(evicted=lost),
        )

    def set_policy(self, policy: KeyPolicy) -> None:
        """Have a server that was opened with a policy follow another one from now on."""
        assert self.handshaker is not None
        self.handshaker.set_policy(policy)
        if self._filter is not None:
            self._filter.set_policy(policy)

    def start(self) -> None:
        """Listen, and do what the core and its journal want done."""
        assert not self._started
        self._started = True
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
        else:
            self._datagrams.listen(self._on_datagram_fast_path)
        self._schedule_flush()

    def stop(self) -> None:
        """Stop at once, as a kill does. What the worker has begun may still reach the disk."""
        self._stopped = True
        for handle in (self._flush_handle, self._timer, self._work_handle):
            if handle is not None:
                handle.cancel()
        if self._committer is not None:
            self._committer.stop()
        self._datagrams.close()

    async def drain(self) -> None:
        """Take no more messages; commit what is appended, send what waited, mark it clean; stop."""
        if self._stopped:
            return
        assert self._drained is None
        self._drained = self._loop.create_future()
        if self._fast_path is not None:
            self._fast_path.handler = None
        if self._committer is not None:
            self._committer.finish()
        self._schedule_flush()
        await self._drained
        self.stop()

    # The ports of procedures.

    @property
    def address(self) -> Address:
        """The own address, as peers reach it."""
        return self._datagrams.address

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        await asyncio.sleep(seconds)

    async def sleep_coalesced(self, seconds: float) -> None:
        """Wait for `seconds`, or a little less, to go on when the process is awake anyway.

        For what is done again and again: to wake up costs an idle process more than the work.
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
        """Let go on who has dozed long enough: the one that is due, and others with it."""
        now = self._loop.time()
        self._loop_delay.record(now - min(now, due_at), now)
        for sleeper, earliest in list(self._sleepers.items()):
            if sleeper is due or earliest <= now:
                del self._sleepers[sleeper]
                if not sleeper.done():
                    sleeper.set_result(None)

    def attach(self, handler: FastPathHandler, on_processed: Callable[[], None]) -> None:
        """Let a role take what arrives and is plain, for an endpoint without a core.

        `on_processed` is called after each look at what has arrived, before anything leaves.
        """
        assert self._fast_path is not None
        self._fast_path.handler = handler
        self._after_receive = on_processed

    def release(self, handler: FastPathHandler) -> None:
        """Let leave, at once, what a role holds back."""
        if not self._stopped:
            assert self._fast_path is not None
            self._fast_path.release(handler, self._loop.time())
            self._flush_fast_path()

    def resolve(self, to: Address) -> Address | None:
        """Return the numeric address of a process; None: its name was not found, or not yet.

        Names are looked up beside the loop, and again when nobody answers where they led.
        """
        at = self._names.resolve(to)
        if at is not to and self._names.claim_lookup(to, self._loop.time()):
            self._resolver(to, partial(self._names.record_lookup, to))
        return at

    async def is_port_closed(self, to: Address) -> bool:
        """Return True if the host reports that no process listens at an address."""
        at = self.resolve(to)
        return at is not None and await self._datagrams.is_port_closed(at)

    def send(self, to: Address, message: Message) -> None:
        """Send once, best effort, without waiting for any commit."""
        if not self._stopped:
            self._transmit(Send(to, message, ordered=False))
            self._schedule_flush()

    def greet(self, addresses: Iterable[Address]) -> None:
        """Keep the ways back from these addresses open, and from no others; see `Link.keep_alive`."""
        if not self._stopped:
            resolved = [at for to in addresses if (at := self.resolve(to)) is not None]
            self.link.keep_alive(resolved, self._loop.time())
            self._schedule_flush()

    async def ask(self, to: Address, message: Message, budget_s: float) -> Message:
        """Send a request, repeat it with backoff, return the first reply with its request id.

        Raises:
            AccessError: The own key's role does not allow it; nothing was sent.
            DeniedError: The server refuses the own key, or wants one.
            OtherClusterError: A process of another cluster is there.
            UnansweredError: No reply within `budget_s` seconds, or too many requests wait. The
                request may have been executed.
        """
        if self.handshaker is not None:
            self.handshaker.check(message)
        request = message.request
        # Its result is None if time ran out: an exception that a cancelled task never takes from
        # its future would be reported as lost.
        future: asyncio.Future[Message | ForeignPeer | Denial | None] = self._loop.create_future()
        at = self._names.numeric.get(to) or self.resolve(to)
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
                # A loop that was closed under a log that nobody closed: nothing leaves any more.
                if not (self._stopped or self._loop.is_closed()):
                    self.link.cancel(request, self._loop.time())
                    self._schedule_flush()
        if reply is None:
            if self.handshaker is not None:
                self.handshaker.unanswered(at, self._loop.time())
                self._schedule_flush()
            raise UnansweredError(f"no answer from {to} within {budget_s} s")
        if isinstance(reply, Message):
            return reply
        if isinstance(reply, ForeignPeer):
            raise OtherClusterError(to, reply.cluster)
        raise DeniedError(reply.text, certain=reply.certain)

    async def _wait_resolved(self, to: Address, budget_s: float) -> Address:
        """Wait until a name is found.

        Raises:
            UnansweredError: It is not, within `budget_s` seconds.
        """
        until = self._loop.time() + budget_s
        while (at := self.resolve(to)) is None:
            remaining_s = until - self._loop.time()
            if remaining_s <= 0:
                raise UnansweredError(f"no address is known for the name {to.host}")
            await asyncio.sleep(min(remaining_s, _RESOLVE_POLL_S))
        return at

    async def ask_parts(
        self, to: Address, message: Message, budget_s: float, gap_s: float, on_reply: ReplyHandler
    ) -> bool:
        """Send a request as `ask` does, and hand each reply to `on_reply` until it returns True.

        Raises:
            UnansweredError: No reply at all within `budget_s` seconds; see `ask`.
        """
        request = message.request
        parts = self._multipart_replies[request] = _MultipartReply(
            on_reply, self._loop.create_future()
        )
        try:
            # The first reply ends the repeating; it and all others go to `on_reply`.
            await self.ask(to, message, budget_s)
            grace = TimeoutGrace(self._datagrams.has_input)
            while not parts.ended.done():
                received, due = parts.received, self._loop.time() + gap_s
                await asyncio.wait({parts.ended}, timeout=gap_s)
                silent = parts.received == received and not self._is_receiving_transfer(to, gap_s)
                if silent and not grace.applies(self._loop.time() - due):
                    break
            return parts.ended.done() and parts.ended.result()
        finally:
            del self._multipart_replies[request]

    def _is_receiving_transfer(self, to: Address, within_s: float) -> bool:
        """Tell whether a long answer arrives from there: a part may be that, or wait behind it."""
        at, now = self.resolve(to), self._loop.time()
        return at is not None and now < self.link.large_reply_at(at, now) + within_s

    # Effects.

    def run(self, effects: Sequence[Effect]) -> None:
        """Carry out effects in order; sends wait for the commit that covers them."""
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
                    # Nothing to do: the journal knows what was appended. `send_when_durable` asks
                    # it how long a later send waits, and the flush at the end writes it.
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
        """Let the role begin a commit, if it may; return what it leaves to the worker."""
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
        at = self._names.numeric.get(send.to) or self.resolve(send.to)
        if at is None:
            # Lost, as any datagram may be: the request is retransmitted.
            return
        now = self._loop.time()
        if isinstance(send, Send) and not send.burst:
            self.link.send(at, send.message, now)
            return
        wire = encode(send.message) if isinstance(send, Send) else send.wire
        if send.burst and self._fast_path is not None and self._fast_path.send_reply(at, wire, now):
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
        """Do what `ReadCallback` does, for datagrams that come one by one."""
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
        """Take what the compiled path did not handle; return whether that is to go on."""
        if self._drained is None:
            self._handling = True
            if isinstance(declined, Entries):
                self._deliver(declined, sender, now)
                # An answer alone calls for no flush: whatever waits for time now waits longer.
                self._needs_flush = self._needs_flush or self.link.has_outgoing
                return not self._stopped
            self._needs_flush = True
            self._handle_datagram(declined, sender, now)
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
        for stranger in self.link.foreign_peers.take():
            future = self._asks.pop(stranger.request, None)
            if future is not None and not future.done():
                self.link.complete(stranger.request, now)
                future.set_result(stranger)
            local_cluster = self.link.cluster
            if stranger.new and self._log is not None and local_cluster is not None:
                self._log(
                    f"{stranger.address} belongs to cluster {stranger.cluster.hex()}, and this "
                    f"server to {local_cluster.hex()}: one of them was formatted with a wrong --cluster, or "
                    "was given an address of the other cluster"
                )

    def _report_denials(self) -> None:
        """End a program's requests. A server goes on asking, and tells its operator."""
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
        """Go on after all that has arrived was done."""
        self._handling = True
        self._after_receive()
        self._handling = False
        if self._core is not None:
            # At once, not at the end of the turn: nothing more is there to leave with it.
            self._needs_flush = False
            self._flush()
        elif (
            self._needs_flush
            or self.link.denials
            or (self.handshaker and self.handshaker.cipher.has_events)
        ):
            # Those who were answered now have their turn, and may have more to send.
            self._needs_flush = False
            self._schedule_flush()

    def _run_after_fast_path(self) -> None:
        assert self._committing_core is not None
        effects = self._committing_core.after_fast_path(self._loop.time())
        if effects:
            self.run(effects)

    def _deliver(self, message: Message, sender: Address, now: float) -> None:
        if self._stopped:
            return
        if self._names.found_any:
            self._names.record_response(sender, now)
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
            self.link.send(sender, CountsAre(message.request, since_ms, self._counts()), now)
        elif type(message) is GetSpace:
            self.link.send(sender, SpaceIs(message.request, self._allocation_error()), now)
        elif (
            admitted := message
            if self.handshaker is None
            else self.handshaker.admit(message, sender)
        ):
            self._execute(core.handle(admitted, sender, now))

    def _counts(self) -> tuple[Count, ...]:
        """Return the totals of this process. All of them are counted anyway."""
        totals = structs.asdict(self.counters())
        drops: Counter[str] = totals.pop("drops")
        totals |= {f"dropped_{reason}": count for reason, count in sorted(drops.items())}
        totals["sends_dropped"] = self.sends_dropped
        totals[f"version_{self._version}"] = 1
        totals["loop_delay_us"] = round(1e6 * self._loop_delay.recent_s(self._loop.time()))
        totals["compiled"] = int(self._fast_path is not None)
        if self._core is not None and self._core.journal is not None:
            totals["commits"] = self._core.journal.commits_done
            totals["commit_us"] = self._commit_us()
            totals |= self._commit_times()
        if isinstance(self._core, CountingCore):
            totals |= self._core.counts(self._loop.time())
        return tuple(Count(name, value) for name, value in totals.items())

    def _commit_us(self) -> int:
        """Return how many microseconds a commit took lately: what appends wait for at this disk."""
        if self._disk_thread is not None and self._disk_thread.took_us:
            return self._disk_thread.took_us
        return 0 if self._committer is None else round(self._committer.took_s * 1e6)

    def _commit_times(self) -> dict[str, int]:
        """Return how many commits took no longer than each bound, and how long all took."""
        assert self._committer is not None
        total_us, counts = self._committer.total_us, self._committer.counts
        if self._disk_thread is not None:
            # Each commit is carried out by one of the two.
            direct_us, direct = self._disk_thread.times()
            total_us += direct_us
            counts = [sum(both) for both in zip(counts, direct, strict=True)]
        bounds = (*COMMIT_BOUNDS_US, "inf")
        within = zip(bounds, accumulate(counts), strict=True)
        return {
            "commit_total_us": total_us,
            **{f"commit_within_us_{bound}": count for bound, count in within},
        }

    def _allocation_error(self) -> str:
        """Return why no new journal file can be made; "" if one can."""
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
        """Flush at the end of this loop turn: what comes until then leaves and syncs together."""
        if self._handling:
            # `_finish_receive` or `_tick` follows, and flushes.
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
        # Only now: what woke the driver meanwhile has left with this flush.
        self._flush_handle = None

    def _flush(self) -> None:
        committer = self._committer
        if committer is not None:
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
        if scheduling is not None and scheduling.has_work and self._work_handle is None:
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
        """Send what the compiled path has to send, then these."""
        assert self._fast_path is not None
        # A direct socket takes the former by itself.
        direct = isinstance(self._datagrams, DirectDatagrams)
        if not direct:
            datagrams = self._fast_path.outgoing() + datagrams
        if self.handshaker is not None:
            datagrams = self.handshaker.outgoing(datagrams, self._loop.time())
        if datagrams or direct:
            self._datagrams.send(datagrams)
        if self.handshaker is not None and self.handshaker.cipher.has_events:
            # Of what the direct socket has just sealed.
            self._send_with_fast_path([])

    def _arm_timer(self) -> None:
        """Let the timer fire no later than the first deadline."""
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
            # One that fires a little early costs less than a new one for each message; one that
            # fires much too early wakes an idle process for nothing.
            if 0 <= deadline + TIMER_SLACK_S - self._timer_at <= TIMER_EARLY_S:
                return
            self._timer.cancel()
        self._timer_at, self._timer_set_at = deadline + TIMER_SLACK_S, self._loop.time()
        self._timer = self._loop.call_at(self._timer_at, self._timer_fired)

    # Failures.

    def _guarded(self, step: Callable[[], None]) -> None:
        """Run a callback's work: not after `stop`, and an exception ends it all."""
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
    """What follows from what was taken, where nobody wants to know of it."""
