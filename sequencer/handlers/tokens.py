"""Token granting: assigns offsets to clients, from a window that Paxos has reserved.

No I/O. `Grants` records what was granted, and at what rate. `TokenHandler` decides which requests
wait or are rejected, and when to reserve more. A handler serves one epoch, in the process that
activated it. It exists only in memory, so a restarted process can never grant from the same window.
Source: CORFU, NSDI 2012, section 3.3 (the sequencer); the window makes it safe to lose the counter.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct

from corfu.config import TOKENS_PER_REQUEST_MAX, WINDOW_OFFSETS_MAX
from corfu.formats.conditions import PURGE_FENCE, Condition, RowHashes, stream_hashes
from corfu.messages import (
    TABLE_WAS_DROPPED,
    TOKEN_STREAMS_MAX,
    Deliver,
    GetToken,
    GetTokenIf,
    Grant,
    MayHaveChanged,
    Rejected,
    Rejection,
    Relayed,
    RowsLocked,
    TokenRange,
)
from corfu.refusals import copy_refusal, released_refusal
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.deleted_streams import released_streams
from corfu.sequencer.state.directory import Directory, Kind
from corfu.sequencer.state.dropped_tables import DroppedTable
from corfu.sequencer.state.mirror_copies import ProtectedCopy, protected_copies
from corfu.sequencer.units.planner import NO_OUTAGE
from corfu.types import Address, Epoch, Offset, RequestId, StreamId

from .capacity import FullChain
from .conditions import is_drop_marker, is_well_formed, named_streams, plain_writes
from .grants import GrantFields, Grants
from .row_locks import RowLocks

if TYPE_CHECKING:
    from corfu.fastpath._native import FastPathHandler

_RANGES_MAX = 64
"""The most grants in a reply to `GetTokenStreams`."""


class TokenReply(Struct, frozen=True):
    """A message to send in response to a token request, and its destination."""

    to: Address
    message: Grant | MayHaveChanged | Rejected | Relayed | Deliver | RowsLocked


class TokenHandler:
    """Handles the token requests of one epoch, granting each offset once, in ascending order.

    The offsets of chains that accept no appends are skipped. No client ever gets them, and they
    stay unwritten until the leader fills them with junk.
    """

    def __init__(self, grants: Grants, settings: SequencerSettings) -> None:
        """Create a handler for the epoch and window of `grants`, which it uses exclusively."""
        self.grants = grants
        self.epoch: Epoch = grants.epoch
        """The epoch in which it grants tokens."""
        self._first = grants.next
        self._passed_over = 0
        self._named_until = Offset(0)
        self._fences: deque[Offset] = deque(maxlen=_RANGES_MAX)
        """The offsets that the last purges have skipped."""
        self._fast_handler = grants.handler()
        self._settings = settings
        self._waiting: OrderedDict[RequestId, tuple[GetToken, Address, float]] = OrderedDict()
        self._wanted = 0
        self._ran_out = False
        self.locks = RowLocks(grants)
        self._dropped: set[int] = set()
        self._released: dict[StreamId, str] = {}
        self._renames_seen: int | None = None
        self._copies: dict[StreamId, ProtectedCopy] = {}
        self._copy_rows: dict[bytes, bytes] = {}
        self._with_plain_writers: set[StreamId] = set()
        self.outage = NO_OUTAGE
        """The chains that accept no appends."""
        self.full_chain: FullChain | None = None
        """The chain whose reserve must take no more junk (rule `reserve-stops-tokens`)."""
        self.after_wait: Callable[[TokenReply, float], list[TokenReply]] = lambda reply, _: [reply]
        """Returns the messages to send for the reply to a request that has waited."""

    @property
    def next(self) -> Offset:
        """The first offset not yet granted."""
        return self.grants.next

    @property
    def issued(self) -> int:
        """The number of offsets granted to clients."""
        return self.next - self._first - self._passed_over

    @property
    def window_end(self) -> Offset:
        """The end of the window; no offset at or above it is granted."""
        return self.grants.window_end

    def active_handler(self) -> FastPathHandler | None:
        """Return the fast-path handler; None while Python must handle every request."""
        is_unusual = self._waiting or self.outage.chains or self.full_chain
        return None if is_unusual else self._fast_handler

    def handle(
        self,
        request: GetToken,
        sender: Address,
        now: float,
        *,
        paused: bool,
        ignores_locks: bool = False,
    ) -> list[TokenReply]:
        """Handle a token request; return the replies that are due, possibly none yet.

        Args:
            request: The request.
            sender: The client's address.
            now: The current time.
            paused: A new layout is pending, so the request must wait.
            ignores_locks: The request has waited for a paused stream, and must not wait again.
        """
        if not 1 <= request.count <= TOKENS_PER_REQUEST_MAX:
            return [self._reject(request, sender, Rejection.MALFORMED, "count")]
        # A token is valid only in its own epoch.
        if request.epoch != self.epoch:
            return [self._reject(request, sender, Rejection.WRONG_EPOCH, "")]
        grants = self.grants
        known = grants.cached_grant(request.request)
        if known is not None:
            return [self._answer(request, sender, known)]
        if grants.is_forgotten(request.request):
            # A second grant would leave a hole that no client fills. So would a first grant for a
            # waiting request that its client has given up.
            waiting = self._waiting.pop(request.request, None)
            if waiting is not None:
                self._wanted -= waiting[0].count
            return [self._reject(request, sender, Rejection.TOO_OLD, "")]
        if request.request in self._waiting or self.locks.is_delayed(request.request):
            return []
        is_full = self.full_chain and not self.full_chain.admits(named_streams(request))
        if (self.outage.is_total or (is_full and not is_drop_marker(request))) and not paused:
            return [self._reject_for_outage(request, sender)]
        if isinstance(request, GetTokenIf) and (refusal := self._admit(request, sender, now)):
            return [refusal]
        if not ignores_locks and self.locks.delays(request, sender, now):
            return []
        grants.record_request(request, now)
        if not self._waiting and not paused and self._has_room(request.count):
            return [self._grant(request, sender, now)]
        if len(self._waiting) >= self._settings.waiting_max:
            return [self._reject(request, sender, Rejection.BUSY, "too many wait")]
        # The window ran out while the next one was still being chosen.
        self._ran_out = self._ran_out or (grants.reserving and not paused)
        self._waiting[request.request] = (request, sender, now + self._settings.waiting_s)
        self._wanted += request.count
        return [] if paused else self.serve(now)

    def serve(self, now: float) -> list[TokenReply]:
        """Grant to the waiting requests in order of arrival, while the window lasts."""
        answers: list[TokenReply] = []
        while self._waiting:
            request, sender, until = next(iter(self._waiting.values()))
            if now >= until:
                answers.append(self._reject(request, sender, Rejection.BUSY, "no window in time"))
            elif self.outage.is_total:
                answers.append(self._reject_for_outage(request, sender))
            elif self._has_room(request.count):
                # `now` may be the start of a reservation, and no grant may predate its request.
                arrived_at = until - self._settings.waiting_s
                answers.append(self._grant(request, sender, max(now, arrived_at)))
            else:
                break
            self._waiting.popitem(last=False)
            self._wanted -= request.count
        return [each for answer in answers for each in self.after_wait(answer, now)]

    def serve_locks(self, now: float, *, paused: bool) -> list[TokenReply]:
        """Return the replies to lock requests, and to token requests that locks have delayed."""
        answers: list[TokenReply] = []

        def resume(
            request: GetToken, sender: Address, at: float, *, ignores_locks: bool = False
        ) -> None:
            answers.extend(
                self.handle(request, sender, at, paused=paused, ignores_locks=ignores_locks)
            )

        replies = self.locks.serve(now, resume, partial(resume, ignores_locks=True))
        answers.extend([TokenReply(*each) for each in replies])
        return [each for answer in answers for each in self.after_wait(answer, now)]

    @property
    def deadline(self) -> float | None:
        """When the oldest waiting request times out."""
        return next(iter(self._waiting.values()))[2] if self._waiting else None

    def window_wanted(self, now: float, *, is_early: bool = False) -> int | None:
        """Return the size of the window that `reserve` would add, or None if none is due."""
        grants = self.grants
        if grants.reserving:
            return None
        # Offsets that are skipped before the next grant do not count as room.
        size = grants.window(now) + self.outage.chain_count
        left = grants.window_end - grants.next
        return None if left - self._wanted > (size if is_early else size // 2) else size

    def reserve(self, now: float, *, is_early: bool = False) -> Offset | None:
        """Return the next window end to propose; None if enough is left or one is in flight.

        The next window is reserved when half of the current one is left, so that no client waits
        for it. With `is_early`, both that limit and the new end are half a window further away.
        """
        grants = self.grants
        if (size := self.window_wanted(now, is_early=is_early)) is None:
            return None
        grants.reserving = True
        if self._ran_out:
            # The measured rate is limited by the window and underestimates demand. Without
            # doubling, windows would never grow.
            size = min(2 * size, WINDOW_OFFSETS_MAX // 2)
            grants.window_min = size
        else:
            shorter = grants.window_min - grants.window_min // 8
            grants.window_min = max(self._settings.window_offsets_min, shorter)
        self._ran_out = False
        wanted = grants.next + self._wanted + size + (size // 2 if is_early else 0)
        return Offset(max(grants.window_end, min(wanted, grants.window_end + WINDOW_OFFSETS_MAX)))

    def reserved(self, until: Offset | None, now: float) -> list[TokenReply]:
        """Finish a reservation: `until` is the applied window end, or None if it failed."""
        self.grants.reserving = False
        # Only the applied result counts. The state machine rejects a reservation that was chosen
        # after an intent, and its offsets belong to the next epoch.
        if until is None:
            return []
        self.grants.window_end = max(self.grants.window_end, until)
        return self.serve(now)

    def stop(self) -> None:
        """Stop granting tokens. Waiting requests keep waiting."""
        self.grants.window_end = self.grants.next

    def close(self) -> list[Address]:
        """Stop granting tokens, drop all waiting requests, and return their senders."""
        self.stop()
        waiting = [sender for _, sender, _ in self._waiting.values()]
        self._waiting.clear()
        return waiting

    def waiting(self) -> list[tuple[GetToken, Address]]:
        """Return the waiting requests with their senders."""
        waiting = [(request, sender) for request, sender, _ in self._waiting.values()]
        return [*waiting, *self.locks.delayed()]

    def refuse_tables(self, latest_first: Iterable[DroppedTable]) -> None:
        """Grant no more tokens to requests that use these tables (rule `dropped-id-is-refused`)."""
        for each in latest_first:
            if self._dropped.issuperset(hashes := stream_hashes(each.table.id)):
                break
            self._dropped.update(hashes)
            self.grants.watch_dropped(list(hashes))

    def refuse_streams(self, directory: Directory) -> None:
        """Follow the streams of the rules `released-id-is-refused` and `copy-has-one-writer`."""
        if (directory.renames, directory.entries(Kind.COPY)) != (
            self._renames_seen,
            self._copy_rows,
        ):
            self._renames_seen, self._copy_rows = (
                directory.renames,
                {**directory.entries(Kind.COPY)},
            )
            self._released.update(released_streams(directory))
            self._copies = protected_copies(directory)
            self.grants.watch_released([*self._released, *self._copies])

    def expect_plain_writers(self, latest_first: Iterable[StreamId]) -> None:
        """Check the conditions on these guarded streams against plain tokens too."""
        for stream in latest_first:
            if stream in self._with_plain_writers:
                break
            self._with_plain_writers.add(stream)
            self.grants.add_guarded(stream, list(stream_hashes(stream)))

    def raise_purge_fence(self, request: RequestId, now: float) -> bool:
        """Refuse all dead letters with an earlier snapshot. Return False if the window is used up.

        Rule `purge-fences-letters`. The skipped offset lifts the mark above every snapshot so far.
        """
        if not self.grants.has_room(1):
            return False
        hashes = Condition.always({PURGE_FENCE: ()}).hashes
        write = GetTokenIf(request, self.epoch, 1, 0, 0, 0, 0, Offset(0), 0, hashes)
        self.grants.mark(write, self.next)
        self._fences.append(self.next)
        self.grants.skip(1, now)
        self._passed_over += 1
        return True

    def _stream_refusal(self, request: GetToken) -> str | None:
        """Return why a request may not write one of its streams; None if it may write all."""
        streams = named_streams(request)
        if (first := self.grants.find_released(request.request, streams)) is None:
            return None
        writes = frozenset[int]()
        if isinstance(request, GetTokenIf):
            writes = RowHashes.decode(request.reads, request.hashes).writes
        for stream in streams or (first,):
            if stream in self._released:
                return released_refusal(self._released[stream], stream)
            # Each commit of a mirror also writes its table.
            if (copy := self._copies.get(stream)) and stream_hashes(copy.table)[0] not in writes:
                return copy_refusal(copy.name, stream, copy.mirror)
        return None

    def _uses_dropped_table(self, request: GetTokenIf) -> bool:
        if not (self._dropped and self.grants.is_watched(request)):
            return False
        reads, writes = RowHashes.decode(request.reads, request.hashes)
        return not self._dropped.isdisjoint(reads | writes)

    def token_ranges(self, start: Offset) -> tuple[TokenRange, ...]:
        """Return the streams of the grants from `start`, as many as fit in one reply."""
        ranges: list[TokenRange] = []
        room = TOKEN_STREAMS_MAX
        for first, end, streams, *_ in self.grants.open_tokens(start, _RANGES_MAX):
            if (room := room - len(streams or ())) < 0:
                break
            ranges.append(TokenRange(first, end, streams))
        return tuple(ranges)

    def named_until(self, closed_until: Offset) -> Offset:
        """Return an offset below which each open token is known to be for existing streams only.

        Rule `creation-follows-tokens`. Each call continues where the previous one has ended.
        """
        until = max(self._named_until, closed_until)
        while True:
            match self.grants.open_tokens(until, 1):
                case [(first, end, streams, *_)] if first <= until and streams is not None:
                    until = end
                case _ if until in self._fences:
                    until = Offset(until + 1)
                case _:
                    self._named_until = until
                    return until

    def _has_room(self, count: int) -> bool:
        return self.grants.has_room(self.outage.next_range(self.next, count).end - self.next)

    def _admit(self, request: GetTokenIf, sender: Address, now: float) -> TokenReply | None:
        """Return the rejection of a conditional request that is invalid or too costly now."""
        if not is_well_formed(request):
            return self._reject(request, sender, Rejection.MALFORMED, "hashes")
        if request.snapshot > self.next:
            return self._reject(request, sender, Rejection.MALFORMED, "snapshot above the tail")
        if not self.grants.admits(request, now):
            return self._reject(request, sender, Rejection.BUSY, "too many conditions")
        return None

    def _grant(self, request: GetToken, sender: Address, now: float) -> TokenReply:
        offsets = self.outage.next_range(self.next, request.count)
        # Rule `checked-at-grant`: a request may have waited, while others were granted.
        if (self._released or self._copies) and (detail := self._stream_refusal(request)):
            return self._reject(request, sender, Rejection.MALFORMED, detail)
        if isinstance(request, GetTokenIf):
            if self._uses_dropped_table(request):
                return self._reject(request, sender, Rejection.MALFORMED, TABLE_WAS_DROPPED)
            if (until := self.grants.snapshot_needed(request)) > request.snapshot:
                self.locks.on_checked(request, now, is_granted=False)
                return TokenReply(sender, MayHaveChanged(request.request, self.epoch, until))
            self.grants.mark(request, offsets.start)
            self.locks.on_checked(request, now, is_granted=True)
        self.grants.mark_plain(plain_writes(request), offsets.end)
        if offsets.start > self.next:
            self._passed_over += offsets.start - self.next
            self.grants.skip(offsets.start - self.next, now)
        # The grant is short if a chain that accepts no appends intervenes. The client then requests
        # the rest.
        count = offsets.end - offsets.start
        granted = self.grants.grant(request.request, count, named_streams(request), sender, now)
        return self._answer(request, sender, granted)

    def _answer(self, request: GetToken, sender: Address, granted: GrantFields) -> TokenReply:
        return TokenReply(sender, Grant(request.request, self.epoch, *granted))

    def _reject_for_outage(self, request: GetToken, sender: Address) -> TokenReply:
        units = ", ".join(map(str, self.outage.missing))
        text = f"no chain takes appends; units that do not answer: {units}"
        if self.full_chain and not self.outage.is_total:
            text = self.full_chain.refusal
        return self._reject(request, sender, Rejection.NO_CHAINS, text)

    def _reject(
        self, request: GetToken, sender: Address, reason: Rejection, detail: str
    ) -> TokenReply:
        return TokenReply(sender, Rejected(request.request, self.epoch, reason, detail))
