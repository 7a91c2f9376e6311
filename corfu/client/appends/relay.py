"""Relayed appends: a small entry is sent to the leader together with its token request.

The leader forwards it to all units of the chain, which reply directly to the client. That takes one
and a half round trips. If a message is lost, the client sends the entry itself (`fan_out.py`).

A distant client relays single entries to save time. A client that keeps stalling relays all small
entries, because it then need not run between the grant and the write (`stalls.py`).

Until the leader replies, the entry may be stored at an offset that the client does not know. The
client therefore repeats the request until it gets a reply. If the epoch ends first, the client
fills every offset that the entry could have been given and searches them for it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from corfu.client.appends.packing import GrantedToken, OutgoingEntry, RelayRequest
from corfu.client.appends.round_trips import RoundTrips
from corfu.client.appends.shared_fills import SharedFills
from corfu.client.appends.stalls import TAIL_AGE_S, StallMonitor
from corfu.client.appends.tokens import TokenFetcher
from corfu.client.appends.write import Inconclusive, offset_state_in
from corfu.client.cluster import Cluster
from corfu.cluster.layout import Layout, Unit, overlap
from corfu.errors import AppendUnknownError, UnavailableError
from corfu.formats.entry_ids import predecessor_distance
from corfu.messages import (
    RELAY_BYTES_MAX,
    AlreadyWritten,
    AnyRelayAppend,
    Grant,
    MayHaveChanged,
    Message,
    Refused,
    Rejected,
    Relayed,
    Stored,
    WrongEpoch,
    relay_end,
)
from corfu.ports import UnansweredError
from corfu.types import Epoch, Offset, Range, State, Token, UnitId

_SILENT_RELAYS_MAX = 2
"""Consecutive relays without any unit's reply after which relaying stops for the epoch.

The units then probably cannot reach the client at the address that the leader sees, as happens
behind some firewalls.
"""

_STALLING_BYTES_S = 1 << 20
"""A stalling client that appends more than this per second writes its entries itself."""

_STALLING_BURST_BYTES = _STALLING_BYTES_S / 4

_STALLING_ACK_S = 0.05
"""A stalling client waits at least this long for the units, whose distance it cannot measure."""

_TAIL_AGE_S_MAX = 60.0
"""The bound of `tail_age_s_max`, because a single stall may have lasted for hours."""

_SearchProgress = dict[tuple[Offset, int], Offset]
"""The end of the searched offsets of each stripe, by its first offset and its number of chains."""


class _RelayBudget:
    """Rate limit of a stalling client's relays.

    Entries above the limit count too, so that a bulk producer relays nothing.
    """

    def __init__(self) -> None:
        self._used_bytes = self._counted_at = 0.0

    def admits(self, size: int, now: float) -> bool:
        """Count an entry, and return True if it is within the limit."""
        used = max(0.0, self._used_bytes - (now - self._counted_at) * _STALLING_BYTES_S)
        self._used_bytes, self._counted_at = min(used + size, 2 * _STALLING_BURST_BYTES), now
        return self._used_bytes <= _STALLING_BURST_BYTES


class _RelayReplies:
    """Replies to one `RelayAppend`, from the leader and from the units."""

    def __init__(self, entry: OutgoingEntry, layout: Layout, now: Callable[[], float]) -> None:
        self._entry = entry
        self._layout = layout
        self._now = now
        self.granted: GrantedToken | None = None
        """The entry's token, once any reply has revealed its offset."""
        self.sent: bool | None = None
        """Whether the leader relayed the entry. False means it never will; None, unknown."""
        self.write_times = (0, 0)
        """Write p99 in microseconds and lost tokens per mille, as reported by the leader."""
        self.stored: dict[UnitId, float] = {}
        """Units that have stored the entry durably, with the time of each reply."""
        self.leader_replied_at = 0.0
        """Time at which the leader's reply arrived."""

    @property
    def silent(self) -> bool:
        """Whether no reply has yet revealed what happened to the request."""
        return self.granted is None and self.sent is None

    @property
    def complete(self) -> bool:
        """Whether every unit of the chain, in the token's layout, has stored the entry."""
        if self.granted is None:
            return False
        chain = self._layout.chain_of(self.granted.token.offset)
        return all(unit.id in self.stored for unit in chain)

    def handle(self, message: Message) -> bool:
        """Record a reply. Return True if there is no need to wait for more."""
        epoch = self._layout.epoch
        match message:
            case Grant() | Relayed() if message.epoch == epoch:
                self.sent = isinstance(message, Relayed)
                self.write_times = message.write_p99_us, message.lost_permille
                self.leader_replied_at = self._now()
                self.set_offset(message.offset, message.window_end)
                return not self.sent or self.complete
            case Stored(_, named, offset, entry_id, unit) if (named, entry_id) == (
                epoch,
                self._entry.id,
            ):
                self.set_offset(offset)
                self.stored[unit] = self._now()
                return self.complete
            case AlreadyWritten() | Refused() | WrongEpoch():
                # A unit sent this, so the leader has relayed the entry to it.
                self._entry.last_error = f"a unit answered {type(message).__name__}"
                self.set_offset(message.offset)
            case MayHaveChanged() if message.epoch == epoch:
                self.sent, self._entry.refused_until = False, message.until
            case Rejected() if message.epoch == epoch:
                self.sent = False
                self._entry.last_error = f"the leader refused tokens: {message.reason.name}"
            case _:
                # A reply from another replica or about another epoch proves nothing.
                pass
        return True

    def set_offset(self, offset: Offset, window_end: Offset | None = None) -> None:
        """Record the offset of the entry's token."""
        if self.granted is None or window_end is not None:
            token = Token(self._layout.epoch, offset)
            self.granted = GrantedToken(token, self._layout, window_end or Offset(offset + 1))


class RelayWriter:
    """Appends entries through the leader, when that is faster or the client keeps stalling."""

    def __init__(
        self,
        cluster: Cluster,
        tokens: TokenFetcher,
        round_trips: RoundTrips,
        stalls: StallMonitor,
        before_send: Callable[[OutgoingEntry], None],
    ) -> None:
        """`before_send` removes an entry's abandoned calls."""
        self._before_send = before_send
        self._cluster = cluster
        self._endpoint = cluster.endpoint
        self._tokens = tokens
        self._round_trips = round_trips
        self._stalls = stalls
        self._budget = _RelayBudget()
        self._fills = SharedFills(cluster)
        self._epoch = Epoch(0)
        self._silent_relays = 0
        # Smoothed delay between the leader's reply and the last unit's, and its variation.
        self._lag_s = 0.0
        self._lag_variation_s = 0.0

    @property
    def tail_age_s_max(self) -> float:
        """The age of the known tail up to which new entries are relayed.

        Rule `relay-from-recent-tail`: the search for an unanswered relay begins at that tail, and
        is inconclusive if the offsets there have been trimmed or evicted meanwhile.
        """
        delay_s = self._round_trips.max_rtt_s + self._stalls.longest_s
        return min(TAIL_AGE_S + 4 * delay_s, _TAIL_AGE_S_MAX)

    def prefers(self, entry: OutgoingEntry, *, has_backlog: bool) -> bool:
        """Return True if an entry without a token should be relayed, although others must wait.

        A stalling client relays only one entry in each stall, which does not suffice for a backlog.
        """
        is_small = len(entry.body) <= RELAY_BYTES_MAX
        return self._stalls.relays and is_small and (entry.is_retry or not has_backlog)

    def _is_tail_recent(self) -> bool:
        return self._endpoint.now() - self._cluster.tail_seen_at <= self.tail_age_s_max

    def _is_faster(self, entry: OutgoingEntry) -> bool:
        """Return True if the entry should be relayed to save a round trip."""
        if not self._round_trips.has_distant_unit:
            return False
        if self._stalls.relays or not self._tokens.may_relay(entry):
            return False
        if entry.refused_until is not None:
            # The leader would refuse the same condition again. `TokenFetcher` checks the log.
            return False
        if not (entry.alone and entry.granted is None and self._round_trips.should_relay(entry)):
            return False
        if self._endpoint.now() >= entry.deadline:
            # Send nothing after the deadline, so that the entry is certainly not appended.
            return False
        self._reset_if_new_epoch()
        return self._silent_relays < _SILENT_RELAYS_MAX and self._is_tail_recent()

    def _reset_if_new_epoch(self) -> None:
        """Reset the failure count and delay estimates if the epoch has changed."""
        epoch = self._cluster.layout.epoch
        if epoch != self._epoch:
            self._epoch, self._silent_relays = epoch, 0
            self._lag_s, self._lag_variation_s = (
                self._round_trips.max_rtt_s,
                self._round_trips.max_rtt_s / 4,
            )

    async def append(self, entry: OutgoingEntry) -> Offset | None:
        """Relay an entry if that is useful, and return its offset.

        Returns None if the entry must be appended with an ordinary write, using the token that it
        may have been granted by now.

        Raises:
            AppendUnknownError: The deadline passed before the outcome was known.
            NotAppendedError: The entry's condition has failed.
        """
        # If the fast path has already sent the entry, repeat the same request.
        relay, entry.relay_request = entry.relay_request, None
        if relay is None and self._is_faster(entry):
            relay = self._new_request(is_stalling=False)
        if relay is not None and (offset := await self._relay(entry, relay)) is not None:
            return offset
        if self._stalls.relays and self._is_tail_recent():
            return await self.append_if_stalling(entry)
        return None

    async def append_if_stalling(self, entry: OutgoingEntry) -> Offset | None:
        """Like `append`, but relay only while this client keeps stalling.

        The known tail must be recent, as it is for a retry, whose entry has just had a token.
        """
        while self._stalls.relays and entry.granted is None:
            await self._tokens.check_refusal(entry)
            if not self._admits(entry):
                break
            offset = await self._relay(entry, self._new_request(is_stalling=True))
            if entry.refused_until is None:
                return offset
        return None

    def _admits(self, entry: OutgoingEntry) -> bool:
        now = self._endpoint.now()
        size = len(entry.body) + (0 if entry.condition is None else len(entry.condition.hashes))
        return (
            self._stalls.relays
            and self._cluster.leader is not None
            and now < entry.deadline
            and size <= RELAY_BYTES_MAX
            and self._budget.admits(size, now)
            and self._tokens.may_relay(entry)
        )

    def _new_request(self, *, is_stalling: bool) -> RelayRequest:
        cluster = self._cluster
        return RelayRequest(
            self._endpoint.new_request(),
            cluster.layout,
            cluster.tail,
            is_stalling,
            self._endpoint.now(),
        )

    async def _relay(self, entry: OutgoingEntry, relay: RelayRequest) -> Offset | None:
        endpoint, cluster = self._endpoint, self._cluster
        self._before_send(entry)
        assert entry.calls
        assert not predecessor_distance(entry.id)
        message = self._tokens.relay_message(entry, relay)
        replies = _RelayReplies(entry, relay.layout, endpoint.now)
        # From now on the entry may be stored at this offset or a higher one.
        entry.unsettled, entry.offered = relay.first, True
        entry.last_error = "the leader did not answer"
        began = endpoint.now()
        budget_s = min(cluster.settings.replica_budget_s, entry.deadline - began)
        gap_s = self._lag_s + 4 * self._lag_variation_s
        if relay.is_stalling:
            gap_s = max(gap_s, _STALLING_ACK_S)
        try:
            if cluster.leader is not None and budget_s > 0:
                with contextlib.suppress(UnansweredError):
                    await endpoint.ask_parts(
                        cluster.leader, message, budget_s, gap_s, replies.handle
                    )
            if replies.silent:
                with self._fills.searching():
                    await self._resolve_token(entry, message, replies)
        finally:
            self._tokens.answered(message.request)
        granted = replies.granted
        if granted is not None:
            cluster.saw(granted.token.offset, relay.asked_at)
        if replies.sent is False:
            # The leader did not relay the entry, so no unit has it.
            entry.unsettled, entry.offered, entry.granted = None, False, granted
            return None
        assert granted is not None
        entry.unsettled = granted.token.offset
        if replies.complete:
            self._record_success(replies)
            self._tokens.statistics.add(endpoint.now() - began, junked=False)
            entry.unsettled = None
            return granted.token.offset
        self.record_timeout(any_unit_replied=bool(replies.stored))
        # A reply was lost or late. Wait longer next time, but cap the wait at the duration of a
        # whole append, or every loss would increase it further.
        max_s = max(self._round_trips.max_rtt_s, self._tokens.statistics.usual_s) / 4
        self._lag_variation_s = min(2 * self._lag_variation_s, max_s)
        entry.granted = granted
        return None

    def record_timeout(self, *, any_unit_replied: bool) -> None:
        """Record that not all units replied in time, and whether any unit did."""
        self._reset_if_new_epoch()
        is_reachable = any_unit_replied or self._stalls.relays
        self._silent_relays = 0 if is_reachable else self._silent_relays + 1

    def _record_success(self, replies: _RelayReplies) -> None:
        self._silent_relays = 0
        if replies.sent:
            self._cluster.learn_write_times(*replies.write_times)
            if not self._cluster.latency_report_pending:
                self._cluster.schedule_latency_report(lambda: self._tokens.statistics.usual_s)
            # Smoothed like round-trip times (RFC 6298, section 2).
            lag_s = max(0.0, max(replies.stored.values()) - replies.leader_replied_at)
            self._lag_variation_s += (abs(lag_s - self._lag_s) - self._lag_variation_s) / 4
            self._lag_s += (lag_s - self._lag_s) / 8

    async def _resolve_token(
        self, entry: OutgoingEntry, message: AnyRelayAppend, replies: _RelayReplies
    ) -> None:
        """Repeat the request until the token is known, or search for the entry in a new epoch.

        Rule `ungranted-is-unsettled`: the leader may have relayed the entry and then crashed.
        """
        cluster, backoff = self._cluster, self._cluster.backoff()
        searched: _SearchProgress = {}
        while (now := self._endpoint.now()) < entry.deadline:
            if cluster.layout.epoch > message.epoch:
                found = await self._search_by_filling(entry, message, searched)
                if isinstance(found, Inconclusive):
                    entry.last_error = found.text
                elif found is None:
                    replies.sent = False
                    return
                else:
                    # A token of an older epoch makes the writer settle the offset without writing.
                    replies.set_offset(found)
                    return
            else:
                until = min(entry.deadline, now + 2 * cluster.settings.replica_budget_s)
                try:
                    replies.handle(await cluster.ask_leader(message, until, "append"))
                except UnavailableError as error:
                    entry.last_error = str(error)
                if not replies.silent:
                    return
            if not await cluster.refresh():
                await self._endpoint.sleep(backoff.next_s())
        raise AppendUnknownError(
            f"time ran out while the leader may have written the entry: {entry.last_error}"
        )

    async def _search_by_filling(
        self, entry: OutgoingEntry, message: AnyRelayAppend, searched: _SearchProgress
    ) -> Offset | Inconclusive | None:
        """Fill every offset that the entry could have been given, and search them for it.

        Returns the offset that may hold the entry, None if none does, or `Inconclusive` if a fill
        failed. The result of a fill is final, so the next attempt continues from `searched`.
        """
        layout = self._cluster.layout
        end = Offset(min(relay_end(message), layout.first_offset))
        for start, stop, head in _chain_ranges(layout, message.offset, end):
            if head is None:
                # The chain was abandoned, so its contents are lost.
                return start
            chains = len(layout.segment_of(start).chains)
            at = searched.get((start, chains), start)
            while at < stop:
                reply = await self._fills.fill(layout, head, at, stop)
                if isinstance(reply, Inconclusive):
                    return reply
                for held in reply.held:
                    may_be_entry = held.entry_id == entry.id or held.state is State.LOST
                    if may_be_entry and at <= held.offset < stop:
                        return held.offset
                # Trimmed offsets form a prefix, so checking the first offset is enough.
                first = offset_state_in(reply, Offset(at + (start - at) % chains))
                if first is not None and first.offset < stop and first.state is State.TRIMMED:
                    return first.offset
                at = searched[start, chains] = reply.end
        return None


def _chain_ranges(
    layout: Layout, start: Offset, end: Offset
) -> Iterator[tuple[Offset, Offset, Unit | None]]:
    """Split a range by segment and chain. Yield the start, end and head of each part."""
    for segment in layout.segments:
        first, stop = overlap(segment, Range(start, end))
        for place in range(len(segment.chains)):
            at = Offset(first + place)
            if at < stop:
                chain = layout.chain_of(at)
                yield at, stop, chain[0] if chain else None
