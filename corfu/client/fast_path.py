"""The compiled path of a client's appends, as Python sees it.

It does what is plain by itself; here it is given what it lacks (time, ids, what is known of the
cluster), and who waits is told what became of his records. What it hands over, `Appender` goes on
with. It never calls Python while it works: it is asked, after each look at what has arrived.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from types import ModuleType
from typing import TYPE_CHECKING, NamedTuple, Protocol

from corfu.client.cluster import Cluster, Endpoint
from corfu.client.directory import DirectoryClient
from corfu.client.packing import AnyRecord, Call, EntrySize, GrantedToken, positions_from
from corfu.client.settings import ClientSettings
from corfu.client.tokens import TokenFetcher
from corfu.config import BURST_BYTES_MAX, LinkSettings
from corfu.labels import new_record
from corfu.layout import Layout
from corfu.types import EntryId, Epoch, Offset, Position, RequestId, Token

if TYPE_CHECKING:
    from corfu.fastpath._native import Client, FastPathHandler, _Call

_WRITE_BYTES = 24
"""What a Write has beside its entry."""

_IDS = 64
"""Ids for entries that are made at once."""

_TRANSFERS_MIN, _TRANSFERS_MAX = 32, 4096
"""So many long entries are transferred after a burst has failed. A failure costs as much time as
the least of these gains."""

_TIMER_SLACK_S = 0.0005
"""uvloop rounds timers to milliseconds."""


class FastPathEndpoint(Endpoint, Protocol):
    """An endpoint that has the compiled path."""

    def attach(self, handler: FastPathHandler, after_poll: Callable[[], None]) -> None:
        """Let a role take what arrives and is plain; `after_poll` is called after each look."""
        ...

    def new_request(self, count: int = 1) -> RequestId:
        """Return the first of so many request ids in a row."""
        ...

    def release(self, handler: FastPathHandler) -> None:
        """Let leave what a role holds back."""
        ...


class FastPathBinding(NamedTuple):
    """The compiled module, and an endpoint that has it."""

    native: ModuleType
    endpoint: FastPathEndpoint
    link: LinkSettings


class PendingLoad(NamedTuple):
    """Bytes queued; entries in flight, and their bytes."""

    queued: int
    entries: int
    bytes: int


class Handover(NamedTuple):
    """An entry to go on with, or several that one request is to get tokens for.

    A `request` is under way: with a token it is a Write, so the entry may be in the log. So it may
    be if it was `relayed`: it left with the request, for this offset or a later one; and whether a
    unit has said that it has it.
    """

    entries: list[tuple[EntryId, bytes, list[Call]]]
    granted: GrantedToken | None
    request: RequestId | None
    relayed: tuple[Offset, bool] | None
    layout: Layout


def supports_fast_path(settings: ClientSettings) -> bool:
    """Tell whether anything is plain with these settings: entries as they are, in one burst."""
    fits = settings.entry_bytes_target + _WRITE_BYTES <= BURST_BYTES_MAX
    return settings.compression.codec is None and fits


def _is_long(body: bytes) -> bool:
    return _WRITE_BYTES + len(body) > BURST_BYTES_MAX


class LongBursts:
    """Says which long entries travel in one burst, not as a transfer: rule `long-burst-first`."""

    def __init__(self) -> None:
        self._penalty = 0
        """Doubles with each burst that fails, and wears off by one with each that is tried."""
        self._transfers = 0
        """So many of the next ones are transferred."""

    def take(self) -> bool:
        """Tell whether the next one does."""
        if self._transfers:
            self._transfers -= 1
            return False
        self._penalty = max(0, self._penalty - 1)
        return True

    def failed(self) -> None:
        """Note that one had no answer in time. Those that were under way together count once."""
        if not self._transfers:
            self._transfers = self._penalty = min(
                _TRANSFERS_MAX, 2 * self._penalty + _TRANSFERS_MIN
            )


class FastPathAppender:
    """Gives the compiled client what it needs, and its answers to who waits for them."""

    def __init__(
        self,
        compiled: FastPathBinding,
        cluster: Cluster,
        tokens: TokenFetcher,
        directory: DirectoryClient,
        *,
        here: Callable[[], bool],
        new_ids: Callable[[int], bytes],
        wall_us: Callable[[], int],
        wake: Callable[[float], None],
        on_completed: Callable[[Offset, bool], None],
        handed_over: Callable[[list[Handover], list[Call]], None],
        otherwise: Callable[..., object],
        failed: Callable[[Exception], None],
    ) -> None:
        """Make one that is shut.

        Args:
            compiled: The compiled path.
            cluster: What is known of the cluster.
            tokens: Has requests for tokens of its own, and what is reported with them.
            directory: Has the ids of streams.
            here: Whether the caller runs in the event loop of the log.
            new_ids: Returns so many ids for entries.
            wall_us: Microseconds since 1970.
            wake: Sees to it that `pump` is called after so many seconds.
            on_completed: Is called when entries have ended, with the last one's offset and whether more
                is queued.
            handed_over: Takes what is to be gone on with, and the calls that were queued.
            otherwise: `Log.submit`, for what is not plain.
            failed: Is called, once, if the compiled path has broken.
        """
        settings, link = cluster.settings, compiled.link
        self._endpoint = compiled.endpoint
        self._cluster = cluster
        self._tokens = tokens
        self._names = directory.names
        self._new_ids = new_ids
        self._wall_us = wall_us
        self._on_completed = on_completed
        self._wake_later = wake
        self._handed_over = handed_over
        self._session = compiled.endpoint.new_request().client
        self.client: Client = compiled.native.Client(
            (
                settings.ordered,
                settings.entry_bytes_target,
                settings.entries_in_flight_max,
                settings.bytes_in_flight_max,
                settings.tokens_per_request_max,
                settings.linger_s,
                settings.gather_s,
                settings.queue_bytes_max,
            ),
            (
                link.retransmit_s_initial,
                link.retransmit_s_min,
                link.retransmit_s_max,
                link.window_bytes_initial,
                link.window_bytes_min,
                link.window_bytes_max,
            ),
            self._session,
            timeout_s=settings.timeout_s,
            streams=directory.known,
            shapes=directory.shapes,
            in_loop=here,
            create_future=self._create_future,
            clock=compiled.endpoint.now,
            pump=self.pump,
            wake=self._wake,
            fallback=otherwise,
            failed=failed,
        )
        self._fast_handler = self.client.handler()
        self._loop: asyncio.AbstractEventLoop | None = None
        """That of the log, known once anything can be plain."""
        self._layouts: dict[int, Layout] = {}
        """Those of what is in flight, by epoch."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._bursts = LongBursts()
        self.known = False
        """Whether so much is known of the cluster that something can be plain."""
        compiled.endpoint.attach(self._fast_handler, self._after_poll)
        tokens.oldest_fast_path_request = self.client.oldest

    def accepts(self, bulk: EntrySize) -> bool:
        """Tell whether records may go this way: it is open, and they leave in one burst."""
        fits = _WRITE_BYTES + bulk.entry_bytes <= BURST_BYTES_MAX
        return self.client.open and fits

    async def append(self, records: tuple[AnyRecord, ...], deadline: float) -> tuple[Position, ...]:
        """Append records as `Appender.append` does; no positions: a stream is not known yet."""
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        if not self.client.append(records, deadline, future):
            return ()
        try:
            first = await future
        except asyncio.CancelledError:
            self.client.withdraw(future)
            raise
        return positions_from(first, len(records))

    def begin_entry(self, body: bytes, deadline: float, future: asyncio.Future[Position]) -> bool:
        """Let a complete entry leave, if it may go this way; tell whether it does."""
        client = self.client
        if not client.open or (_is_long(body) and not (client.is_near() and self._bursts.take())):
            return False
        if not client.put_entry(self._new_ids(1), body, deadline, future):
            return False
        self.pump()
        return True

    def look(self) -> None:
        """Take over what is known of the cluster."""
        self._loop = asyncio.get_running_loop()
        layout, leader = self._cluster.layout, self._cluster.leader
        segment = layout.open_segment
        heads = [layout.unit(chain[0]).address for chain in segment.chains]
        if not self.load.entries:
            self._layouts.clear()
        self._layouts[layout.epoch] = layout
        self.known = self.client.update_cluster(layout.epoch, leader, segment.start, heads)
        self._hand_over()

    def pump(self) -> None:
        """Make entries of all that may leave now, and ask for a token for each."""
        client, now = self.client, self._endpoint.now()
        oldest = min(self._tokens.pending, default=None)
        while (asked := client.pump(now, self._wall_us(), oldest)) is None:
            first = self._endpoint.new_request(2 * _IDS)
            client.refill(self._new_ids(_IDS), first.sequence)
        if asked:
            self._endpoint.release(self._fast_handler)
        if client.needs_attention(self._timer_at):
            self._service()

    def _create_future(self) -> asyncio.Future[Position]:
        assert self._loop is not None
        return self._loop.create_future()

    def _wake(self, delay_s: float) -> None:
        if delay_s > 0:
            self._wake_later(delay_s)
        else:
            # One turn later: what is queued in the same turn goes together.
            asyncio.get_running_loop().call_soon(self.pump)

    def hand_over_calls(self) -> None:
        """Give up what is queued: something comes behind it that is not plain."""
        self.client.hand_over_calls()
        self._hand_over()

    def end(self) -> None:
        """Give up everything."""
        self.client.hand_over_all()
        self._hand_over()

    def close(self) -> None:
        """End the timer."""
        if self._timer is not None:
            self._timer.cancel()

    @property
    def load(self) -> PendingLoad:
        """What has no verdict yet."""
        return PendingLoad(*self.client.load())

    def _after_poll(self) -> None:
        completed = self.client.resolve_completed()
        if completed is not None:
            offset, p99_us, lost_permille, queued = completed
            self._cluster.saw(Offset(offset))
            self._cluster.learn_write_times(p99_us, lost_permille)
            if not self._cluster.latency_report_pending:
                self._cluster.schedule_latency_report(lambda: self.client.median_s)
            self._on_completed(Offset(offset), queued)
        if self.client.needs_attention(self._timer_at):
            self._service()

    def _service(self) -> None:
        """Go on with what was given up, or is due before the timer."""
        self._hand_over()
        self._arm()

    def _hand_over(self) -> None:
        """Hand over what the compiled path has given up."""
        given, calls = self.client.handed_over()
        if not given and not calls:
            return
        # How long to wait for the answers that it did not get.
        self._tokens.statistics.usual_s = self.client.median_s
        handed_over = []
        for epoch, sequence, token, relayed, entries in given:
            granted = None
            if token is not None:
                own = Token(Epoch(epoch), Offset(token[0]))
                granted = GrantedToken(own, self._layouts[epoch], Offset(token[1]))
                if sequence is not None and _is_long(entries[0][1]):
                    self._bursts.failed()
            request = None if sequence is None else RequestId(self._session, sequence)
            handed_over.append(
                Handover(
                    [(EntryId(id_), body, self._calls(own)) for id_, body, own in entries],
                    granted,
                    request,
                    None if relayed is None else (Offset(relayed[0]), relayed[1]),
                    self._layouts[epoch],
                )
            )
        self._handed_over(handed_over, self._calls(calls))

    def _calls(self, given: list[_Call]) -> list[Call]:
        calls = []
        for fields, deadline, future, began in given:
            records = [
                each if isinstance(each, bytes) else new_record(self._names[each[0]], *each[1:])
                for each in fields
            ]
            calls.append(Call(records, deadline, future, began))
        return calls

    def _arm(self) -> None:
        """Let the timer fire no later than something is due."""
        deadline = self.client.deadline
        if deadline is None or self._timer_at <= deadline:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = deadline
        delay_s = max(0.0, deadline - self._endpoint.now()) + _TIMER_SLACK_S
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._tick)

    def _tick(self) -> None:
        self._timer, self._timer_at = None, math.inf
        if self.client.tick(self._endpoint.now()):
            self._endpoint.release(self._fast_handler)
        self._hand_over()
        self._arm()
