"""What a client knows of its cluster: the layout, the leader, how far the log goes.

Everything here is a hint but the layout itself, which is a fact about its epoch for ever. A
client never goes back an epoch: a replica that lags tells it nothing.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from types import ModuleType
from typing import Generic, Protocol, TypeVar

from msgspec import Struct

from corfu.addresses import format_tried
from corfu.client.settings import ClientSettings
from corfu.compression import EntryCodec
from corfu.errors import AccessError, UnavailableError, UsageError
from corfu.layout import Layout, problems
from corfu.messages import (
    GetLayout,
    GetTail,
    LayoutIs,
    Message,
    NotLeader,
    Rejected,
    ReportLatency,
    TailIs,
)
from corfu.ports import Clock, DeniedError, Network, OtherClusterError, UnansweredError
from corfu.runtime.event_loop import background_task
from corfu.runtime.loggers import LOG
from corfu.types import Address, ClusterId, Epoch, Offset

Spawn = Callable[[Coroutine[object, object, None]], object]
"""Starts a background task."""

T = TypeVar("T")

_SECOND_ASK_S = 0.05
"""How long one replica is asked alone for the layout."""

_LATE_S = 1.0
"""So long a replica that did not answer by then is passed over when the layout is asked for."""

_SEED_CHECK_S = 0.2
"""How long an address that was given, and is no member's, may take to say whose it is."""

_HOLE_WAIT_S_MAX = 10.0
"""However slow writers are said to be: well below the time that a read takes by default."""

_LATENCY_REPORT_S = 5.0
"""The leader hears this often how long the writes of a client take."""


class Endpoint(Network, Clock, Protocol):
    """Requests and time: all that a client needs of the world."""

    def greet(self, addresses: Iterable[Address]) -> None:
        """Keep the ways back from these addresses open, and from no others.

        Without it a firewall between them drops what they answer to a request to somebody else.
        """
        ...

    def place(self, to: Address) -> Address | None:
        """Return the numeric address of a process; None: its name was not found, or not yet."""
        ...


class Backoff(Struct):
    """Waiting times that double, each drawn from its upper half so that clients spread out."""

    ceiling_s: float
    """Of the next one."""
    max_s: float
    rng: random.Random

    def next_s(self) -> float:
        """Return the next time to wait, in seconds."""
        delay = self.ceiling_s * self.rng.uniform(0.5, 1.0)
        self.ceiling_s = min(self.ceiling_s * 2, self.max_s)
        return delay


class SharedRound(Generic[T]):
    """Lets callers share one run, but only a run that begins after they have asked.

    That is what makes a shared answer as good as an own one: it speaks of a moment within the
    time of each call that gets it.
    """

    def __init__(self, run: Callable[[], Coroutine[object, object, T]]) -> None:
        self._run = run
        self._running: asyncio.Task[T] | None = None
        self._next: asyncio.Task[T] | None = None

    async def join(self) -> T:
        """Return the result of the first run that begins from now on."""
        if self._next is None:
            self._next = background_task(asyncio.get_running_loop(), self._begin())
        # One caller's cancellation is no other caller's.
        return await asyncio.shield(self._next)

    def cancel(self) -> None:
        """End what runs; those who wait are cancelled."""
        for task in (self._running, self._next):
            if task is not None:
                task.cancel()

    async def _begin(self) -> T:
        if self._running is not None:
            await asyncio.wait({self._running})
        # From here on it is under way: who asks now waits for the next one.
        self._running, self._next = self._next, None
        return await self._run()


class Cluster:
    """The way to the replicas, and what was learned from them."""

    def __init__(
        self,
        endpoint: Endpoint,
        settings: ClientSettings,
        rng: random.Random,
        sequencers: tuple[Address, ...],
        on_cluster: Callable[[ClusterId], None] | None = None,
        native: ModuleType | None = None,
    ) -> None:
        assert sequencers
        self._on_cluster = on_cluster
        self.endpoint = endpoint
        self.settings = settings
        self.codec = EntryCodec(settings.compression, native)
        self.rng = rng
        self.trim_mark = Offset(0)
        self.tail = Offset(0)
        """Every offset below was granted: proves "below the tail", never "at or above"."""
        self.on_change: Callable[[], None] = lambda: None
        """Is called whenever another layout or another leader is known."""
        self.on_fatal_error: Callable[[UsageError], None] = lambda why: None
        """Is called when this cluster is gone or refuses this client, with the error to raise."""
        self.retries = 0
        """How often `retried` was called."""
        self.failovers = 0
        """How often another epoch took over."""
        self.write_p99_s = 0.0
        self.lost_permille = 0
        self.latency_report_pending = False
        """Whether `schedule_latency_report` has still to do what it was asked for last."""
        self._layout: Layout | None = None
        self._seeds = sequencers
        self._turn = rng.randrange(len(sequencers))
        self._leader: Address | None = None
        # Who did not answer, and until when it is asked only if there is no other: for one more
        # budget, in which the others elect somebody. It may be just slow, and lead still.
        self._silent: Address | None = None
        self._silent_until = 0.0
        self._late: Address | None = None
        self._late_until = 0.0
        self._keeps_all_alive = False
        self._silent_times = 0
        self._foreign_clusters: dict[Address, ClusterId] = {}
        """Replicas in whose place another cluster answers."""
        self._denials: dict[Address, DeniedError] = {}
        """Replicas that refuse this client."""
        self._refreshing = SharedRound(self._ask_layout)
        self._background: list[asyncio.Task[None]] = []
        self._tails = SharedRound(self._ask_tail)

    @property
    def layout(self) -> Layout:
        """The newest activated layout heard of."""
        assert self._layout is not None
        return self._layout

    @property
    def leader(self) -> Address | None:
        """Who has answered as the leader last; None: it does not any more."""
        return self._leader

    @property
    def replicas(self) -> tuple[Address, ...]:
        """All known addresses of replicas: the layout's, then those given that it lacks."""
        if self._layout is None:
            return self._seeds
        known = tuple(replica.address for replica in self._layout.replicas)
        return known + tuple(address for address in self._seeds if address not in known)

    def run_until_closed(self, work: Coroutine[object, object, None]) -> None:
        """Do something in the background."""
        self._background.append(background_task(asyncio.get_running_loop(), work))

    def close(self) -> None:
        """End the asks that are shared, and what runs in the background."""
        for task in self._background:
            task.cancel()
        self._refreshing.cancel()
        self._tails.cancel()

    def backoff(self) -> Backoff:
        """Return a fresh series of waiting times."""
        return Backoff(self.settings.backoff_s_min, self.settings.backoff_s_max, self.rng)

    def retried(self) -> None:
        """Note that an entry has to be written at another offset, or a read begun anew."""
        self.retries += 1

    def saw(self, offset: Offset) -> None:
        """Note that `offset` was granted."""
        self.tail = max(self.tail, Offset(offset + 1))

    async def open(self, timeout_s: float) -> None:
        """Get a first layout.

        Raises:
            UnavailableError: No replica told one in time.
            UsageError: The addresses are those of two clusters.
            AccessError: Most of them refuse this client, or all that answered in time.
        """
        deadline = self.endpoint.now() + timeout_s
        backoff = self.backoff()
        while self._layout is None:
            await self.refresh()
            if self._layout is None:
                late = self.endpoint.now() >= deadline
                if self._denials and (late or 2 * len(self._denials) > len(self._seeds)):
                    raise AccessError(str(next(iter(self._denials.values()))))
                if late:
                    tried = format_tried(self._seeds, self.endpoint.place)
                    raise UnavailableError(
                        f"no sequencer replica told an active layout within {timeout_s:g} s; "
                        f"tried {tried}"
                    )
                await self.endpoint.sleep(backoff.next_s())
        await self._check_seeds()

    async def _check_seeds(self) -> None:
        """Raise UsageError if somebody of another cluster is at an address that was given.

        A client that found that one first would append to another log.
        """
        members = {self._resolved(replica.address) for replica in self.layout.replicas}
        others = [seed for seed in self._seeds if self._resolved(seed) not in members]
        await asyncio.gather(*(self._ask_layout_of(other, _SEED_CHECK_S) for other in others))
        for other in others:
            foreign = self._foreign_clusters.get(self._resolved(other))
            if foreign is not None:
                raise UsageError(
                    f"the addresses are those of two clusters: {other} belongs to "
                    f"{foreign.hex()}, others to {self.layout.cluster.hex()}"
                )

    async def refresh(self) -> bool:
        """Ask one replica, another one each time, for a newer layout; tell if there was one.

        Another one each time, because the one asked before may be cut off from the rest.
        """
        before = self._layout
        await self._refreshing.join()
        return self._layout is not before

    async def ask_leader(
        self,
        message: Message,
        deadline: float,
        doing: str,
        budget_s: float | None = None,
        *,
        ask: Callable[[Address, Message, float], Awaitable[Message]] | None = None,
    ) -> Message:
        """Bring `message` to the leader, wherever it is; return its answer (never NotLeader).

        The request id stays the same: only one process grants in an epoch, so a token request
        asked at several replicas is still granted at most once.

        Args:
            message: The request.
            deadline: When to give up.
            doing: What for, in the error's text.
            budget_s: How long one replica may take; None: `replica_budget_s`.
            ask: Asks one replica, in place of the endpoint's `ask`.

        Raises:
            UnavailableError: No leader answered before `deadline`.
        """
        backoff = self.backoff()
        budget_s = budget_s or self.settings.replica_budget_s
        to = self._leader or self._leader_by_layout() or self._next_replica()
        if self._is_silent(to):
            to = self._next_replica()
        last_error = "no replica was asked"
        redirects = 0
        while (left := deadline - self.endpoint.now()) > 0:
            try:
                reply = await (ask or self.endpoint.ask)(
                    to, message, min(left, self._replica_budget_s(to, budget_s))
                )
            except (OtherClusterError, DeniedError) as error:
                last_error = str(error)
                self._record_refusal(to, error)
                self._set_leader(None)
                to = self._next_replica()
                await self.endpoint.sleep(backoff.next_s())
                continue
            except UnansweredError:
                last_error = f"replica {to} did not answer"
                self._silent_times = (
                    self._silent_times + 1 if self._resolved(to) == self._silent else 1
                )
                self._silent = self._resolved(to)
                self._silent_until = self.endpoint.now() + budget_s
                self._set_leader(None)
                silent, to = to, self._next_replica()
                LOG.info("%s: replica %s does not answer, asking %s", doing, silent, to)
                continue
            if self._denials:
                self._denials.pop(self._resolved(to), None)
            if self._foreign_clusters:
                self._foreign_clusters.pop(self._resolved(to), None)
            if self._resolved(to) == self._silent:
                self._silent = None
            if not isinstance(reply, NotLeader):
                # By its number: the compiled path knows no names.
                self._set_leader(self._resolved(to))
                return reply
            last_error = "the replicas that answered know no leader"
            self._set_leader(None)
            newer = self._layout is not None and reply.epoch > self._layout.epoch
            if newer and await self.refresh() and reply.leader is None:
                # Whoever has just made that epoch is about to grant; the next in turn may be dead.
                to = self._leader_by_layout() or self._next_replica()
                continue
            # The others name a dead leader until they have elected another one: to follow them
            # then would cost a whole budget each time.
            named = None if reply.leader is None or self._is_silent(reply.leader) else reply.leader
            if named is not None and named != to and redirects < 2:
                redirects += 1
                to = named
            else:
                redirects = 0
                to = self._next_replica()
                await self.endpoint.sleep(backoff.next_s())
        raise UnavailableError(f"{doing}: no leader answered in time: {last_error}")

    async def confirmed_tail(self, deadline: float) -> TailIs:
        """Return the tail, confirmed by a majority in a round begun after this call.

        Raises:
            UnavailableError: Nobody could confirm it before `deadline`.
        """
        while (left := deadline - self.endpoint.now()) > 0:
            try:
                async with asyncio.timeout(left):
                    reply = await self._tails.join()
            except TimeoutError:
                break
            if reply is not None:
                return reply
        raise UnavailableError("tail: no leader confirmed it in time")

    async def unconfirmed_tail(self, deadline: float) -> TailIs:
        """Return a tail that was true at some moment of this leader's term, unconfirmed."""
        backoff = self.backoff()
        while self.endpoint.now() < deadline:
            message = GetTail(self.endpoint.new_request(), False)
            reply = await self.ask_leader(message, deadline, "tail")
            if isinstance(reply, TailIs):
                self._learn_tail(reply)
                return reply
            await self.endpoint.sleep(backoff.next_s())
        raise UnavailableError("tail: no leader answered in time")

    def hole_wait_s(self) -> float:
        """Return how long a hole may stay empty before it is filled.

        Four times what slow writers take, and twice that while fills beat writers: else, under
        overload, every reader fills each offset before its writer comes and nobody gets on.
        """
        wait = max(self.settings.hole_timeout_s, 4 * self.write_p99_s)
        wait = 2 * wait if self.lost_permille > 10 else wait
        # A fill that beats a writer is harmless; a reader whose own time ends first learns nothing.
        # And one bad number must not make every reader wait for years at a hole.
        return max(self.settings.hole_timeout_s, min(wait, _HOLE_WAIT_S_MAX))

    def learn_write_times(self, p99_us: int, lost_permille: int) -> None:
        """Take over what the leader has heard from all writers."""
        self.write_p99_s = p99_us / 1e6
        self.lost_permille = lost_permille

    def schedule_latency_report(self, usual_s: Callable[[], float]) -> None:
        """Have the leader told, in some seconds, how long writes take by then: `ReportLatency`."""
        self.latency_report_pending = True
        asyncio.get_running_loop().call_later(_LATENCY_REPORT_S, self._report_latency, usual_s)

    def _report_latency(self, usual_s: Callable[[], float]) -> None:
        self.latency_report_pending = False
        leader = self._leader or self._leader_by_layout()
        if leader is not None and (median_us := int(usual_s() * 1e6)):
            self.endpoint.send(leader, ReportLatency(self.endpoint.new_request(), median_us))

    def _set_leader(self, leader: Address | None) -> None:
        if leader != self._leader:
            self._leader = leader
            self.on_change()

    def _leader_by_layout(self) -> Address | None:
        if self._layout is None:
            return None
        id_ = self._layout.leader.replica
        return next((r.address for r in self._layout.replicas if r.id == id_), None)

    def _resolved(self, replica: Address) -> Address:
        return self.endpoint.place(replica) or replica

    def _is_silent(self, replica: Address) -> bool:
        silent = self._silent is not None and self.endpoint.now() < self._silent_until
        return silent and self._resolved(replica) == self._silent

    def _replica_budget_s(self, replica: Address, budget_s: float) -> float:
        """Return how long a replica may take: one that was silent a quarter at first, then more."""
        if self._silent is None or self._resolved(replica) != self._silent:
            return budget_s
        return budget_s * 2.0 ** min(0, self._silent_times - 3)

    def _next_replica(self) -> Address:
        """Return the next replica in turn; one that is silent or late only if there is no other."""
        replicas = self.replicas
        for _ in replicas:
            self._turn = (self._turn + 1) % len(replicas)
            late = self._resolved(replicas[self._turn]) == self._late
            late = late and self.endpoint.now() < self._late_until
            if not late and not self._is_silent(replicas[self._turn]):
                break
        return replicas[self._turn]

    async def _ask_layout(self) -> None:
        """Ask one replica, and soon another one beside it: the first may be what has failed."""
        loop, budget_s = asyncio.get_running_loop(), self.settings.replica_budget_s
        asks: set[asyncio.Task[None]] = set()
        try:
            for wait_s in (_SECOND_ASK_S, None):
                replica = self._next_replica()
                ask = self._ask_layout_of(replica, budget_s)
                asks.add(background_task(loop, ask))
                done, _ = await asyncio.wait(
                    asks, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    return
                if wait_s is not None:
                    # After a failure this one is asked again soon, and would cost as much again.
                    self._late = self._resolved(replica)
                    self._late_until = self.endpoint.now() + _LATE_S
        finally:
            for each in asks:
                each.cancel()

    async def _ask_layout_of(self, replica: Address, budget_s: float) -> None:
        epoch = Epoch(0) if self._layout is None else self._layout.epoch
        message = GetLayout(self.endpoint.new_request(), epoch)
        try:
            reply = await self.endpoint.ask(replica, message, budget_s)
        except (OtherClusterError, DeniedError) as error:
            self._record_refusal(replica, error)
            return
        except UnansweredError:
            return
        self._foreign_clusters.pop(self._resolved(replica), None)
        self._denials.pop(self._resolved(replica), None)
        if isinstance(reply, LayoutIs):
            self._learn_layout(reply)

    def keep_alive_all_units(self) -> None:
        """Keep the ways back open from the units in the middle of chains, too, from now on."""
        if not self._keeps_all_alive:
            self._keeps_all_alive = True
            self._update_keep_alives()

    def _update_keep_alives(self) -> None:
        self.endpoint.greet(_reply_sources(self.layout, middle=self._keeps_all_alive))

    def _record_refusal(self, replica: Address, error: OtherClusterError | DeniedError) -> None:
        """Note that a replica will not serve this client. One alone may just lag behind."""
        if isinstance(error, OtherClusterError):
            self._record_foreign_cluster(replica, error.cluster)
            return
        self._denials[self._resolved(replica)] = error
        certain = sum(each.certain for each in self._denials.values())
        if error.certain and self._layout is not None and 2 * certain > len(self._layout.replicas):
            self.on_fatal_error(AccessError(str(error)))

    def _record_foreign_cluster(self, replica: Address, cluster: ClusterId) -> None:
        """Note that another cluster is at an address; this one is gone if most of it is."""
        self._foreign_clusters[self._resolved(replica)] = cluster
        replicas = self.layout.replicas
        if 2 * sum(
            self._resolved(each.address) in self._foreign_clusters for each in replicas
        ) > len(replicas):
            self.on_fatal_error(
                UsageError(
                    f"another cluster, {cluster.hex()}, is where {self.layout.cluster.hex()} "
                    "was, to which this log belongs: open the log anew"
                )
            )

    def _learn_layout(self, reply: LayoutIs) -> None:
        self.trim_mark = max(self.trim_mark, reply.trim_mark)
        layout, current = reply.layout, self._layout
        if layout is None or problems(layout):
            return
        # Never back an epoch: a lagging replica's layout could call a granted offset ungranted.
        if current is not None and (
            layout.epoch <= current.epoch or layout.cluster != current.cluster
        ):
            return
        if current is None and self._on_cluster is not None:
            self._on_cluster(layout.cluster)
        self._layout = layout
        if current is not None:
            self.failovers += 1
            chains = layout.open_segment.chains
            LOG.info(
                "epoch %d: replica %d leads, chains %s",
                *(layout.epoch, layout.leader.replica, [list(chain) for chain in chains]),
            )
        self._update_keep_alives()
        self._leader = reply.leader
        # Everything below T was granted or will never be: it is below the tail.
        self.tail = max(self.tail, layout.first_offset)
        self.on_change()

    async def _ask_tail(self) -> TailIs | None:
        """One round; None if it led to nothing and should be begun again."""
        deadline = self.endpoint.now() + 2 * self.settings.replica_budget_s
        epoch_before = self.layout.epoch
        message = GetTail(self.endpoint.new_request(), True)
        try:
            reply = await self.ask_leader(message, deadline, "tail")
        except UnavailableError:
            return None
        if isinstance(reply, TailIs):
            self._learn_tail(reply)
            if reply.epoch > self.layout.epoch:
                await self.refresh()
            # An answer of an older epoch than the one known before the question is stale.
            return reply if reply.epoch >= epoch_before else None
        if isinstance(reply, Rejected):
            await self.refresh()
        await self.endpoint.sleep(self.backoff().next_s())
        return None

    def _learn_tail(self, reply: TailIs) -> None:
        self.tail = max(self.tail, reply.tail)
        self.trim_mark = max(self.trim_mark, reply.trim_mark)
        self.learn_write_times(reply.write_p99_us, reply.lost_permille)


def _reply_sources(layout: Layout, *, middle: bool) -> tuple[Address, ...]:
    """Return the addresses of all replicas, heads and tail units, and perhaps of those between."""
    chains = [chain for segment in layout.segments for chain in segment.chains if chain]
    ends = {id_ for chain in chains for id_ in (chain[0], chain[-1])}
    units = tuple(unit.address for unit in layout.units if middle or unit.id in ends)
    return tuple(replica.address for replica in layout.replicas) + units
