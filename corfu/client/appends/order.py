"""`AppendOrder`: keeps the entries from a client's queue in order, with many of them in flight.

Entries have serial numbers in the order of their calls. An entry is *placed* while it has a token
that it may have used. Three rules keep the log in the order of the serial numbers:

- `placed-in-order`: an entry is placed after all earlier ones, and above their offsets.
- `later-settled-first`: an entry that has lost its offset takes no other while a later entry is
  placed. All of them then take new tokens, as in go-back-N.
- `overtaken-fails`: it fails instead if a later entry may be in the log.

The units make the last case rare: they store an entry only after the predecessor that it names, so
the later entries lose their offsets too. They can do that only within one chain.
"""

from __future__ import annotations

import asyncio
import math
from bisect import insort
from collections.abc import Callable
from itertools import chain
from operator import attrgetter
from typing import NamedTuple

from corfu.client.appends.packing import GrantedToken, OutgoingEntry
from corfu.client.appends.pipelining import PipelineSupport
from corfu.client.appends.tokens import TokenFetcher, TokenFuture
from corfu.client.cluster import Cluster
from corfu.errors import NotAppendedError
from corfu.formats.entry_ids import DISTANCE_MAX
from corfu.types import Offset, Token

OVERTAKEN = "its offset was filled, and a later append of this log may be stored already"

_CHAIN_BYTES_MAX = 512 << 20
"""After this many bytes, a client lets its entries finish, and the leader chooses a chain again."""

_SILENT_FACTOR = 4.0
"""Multiples of the median write latency without progress, after which no further entry follows."""

_serial = attrgetter("serial")


class FastPathProgress(NamedTuple):
    """The entries from the queue that the fast path has in flight, and the last appended one."""

    in_flight: int
    appended_serial: int
    appended_offset: int
    chain_offset: int
    """An offset of the chain that the entries use."""


class AppendOrder:
    """Decides when each of Python's entries from the queue is written, and with which token.

    An *exclusive* entry gets no token here. It is the only placed one, and takes its own. That is
    also the cheapest way for an entry that is alone.
    """

    def __init__(
        self,
        cluster: Cluster,
        tokens: TokenFetcher,
        support: PipelineSupport,
        *,
        is_exclusive: Callable[[OutgoingEntry], bool],
        fast_path_progress: Callable[[], FastPathProgress],
    ) -> None:
        """`is_exclusive` returns True for an entry that cannot be written beside others."""
        self._cluster = cluster
        self._tokens = tokens
        self._support = support
        self._is_exclusive = is_exclusive
        self._fast_path_progress = fast_path_progress
        self._waiting: list[OutgoingEntry] = []
        """The entries that are not placed, in order."""
        self._turns: dict[OutgoingEntry, asyncio.Future[BaseException | None]] = {}
        """What their tasks wait for: None once the entry is placed, or why it never will be."""
        self._requested: dict[OutgoingEntry, TokenFuture] = {}
        """The tokens that were requested for waiting entries."""
        self._placed: dict[OutgoingEntry, Token | None] = {}
        """The placed entries that later ones must follow. An exclusive one has None."""
        self._passed: set[OutgoingEntry] = set()
        """The placed entries whose chain is down. Later entries do not wait for them."""
        self._stored_serial = 0
        """The highest serial number of a finished entry that may be in the log."""
        self._stored_offset = -1
        """The highest offset of such an entry, or of a passed one."""
        self._is_draining = False
        """Whether no token is requested until the placed entries have finished."""
        self._has_own_placed = False
        """Whether an entry was placed here since `_placed` was last empty."""
        self._chain_bytes = 0
        self._progress_at = -math.inf
        """When an entry was last appended, or placed as the only one."""
        self._hold: asyncio.Future[None] | None = None

    @property
    def blocks_fast_path(self) -> bool:
        """Whether the fast path must wait. It may follow only entries that it has placed itself."""
        if self._waiting:
            return True
        return bool(self._placed) and (self._has_own_placed or not self._may_follow())

    @property
    def has_placed(self) -> bool:
        """Whether an entry is being written."""
        return bool(self._placed)

    @property
    def silent_s(self) -> float:
        """The time without progress after which no entry follows: its chain may be down."""
        usual_s = self._tokens.statistics.usual_s
        return max(self._cluster.settings.write_look_s, _SILENT_FACTOR * usual_s)

    def has_room(self) -> bool:
        """Return True if another entry could be written soon."""
        if not (self._waiting or self._placed or self._fast_path_progress().in_flight):
            return True
        chains = len(self._cluster.layout.open_segment.chains)
        return (
            self._may_follow()
            and (chains == 1 or self._chain_bytes < _CHAIN_BYTES_MAX)
            and not (self._waiting and self._is_exclusive(self._waiting[-1]))
        )

    def add(self, entry: OutgoingEntry) -> None:
        """Add a new entry, or one that the fast path has handed over. Call `advance` next."""
        assert entry.serial
        is_unsent = entry.granted is not None and entry.unsettled is None
        if is_unsent and any(each.serial < entry.serial for each in self._waiting):
            # Its predecessor has lost its offset.
            assert entry.granted is not None
            self._tokens.give_back(entry.granted)
            entry.granted = None
        if entry.offered:
            self._placed[entry] = None
        elif entry.granted is not None:
            if not self._placed:
                self._has_own_placed = self._is_draining = False
                self._progress_at = self._cluster.endpoint.now()
            self._placed[entry] = entry.granted.token
        elif (token := self._tokens.claim(entry)) is not None:
            self._enqueue(entry)
            self._watch(entry, token)
        elif entry.alone and (self._hold is None or self._hold.done()):
            self._placed[entry] = None
        else:
            self._enqueue(entry)

    async def wait(self, entry: OutgoingEntry) -> None:
        """Wait until an entry is placed. Unless it is exclusive, that sets `entry.granted`.

        Raises:
            NotAppendedError: Its deadline has passed, or it was overtaken.
            UsageError: The leader has refused one of its streams.
        """
        if (turn := self._turns.get(entry)) is not None and (error := await turn) is not None:
            raise error

    def requeue(self, entry: OutgoingEntry) -> None:
        """Let an entry wait again, after its offset is settled without it. Call `advance` next."""
        assert entry.unsettled is None
        assert entry.granted is None
        self._unplace(entry)
        self._enqueue(entry)
        self._drop_tokens()
        self._is_draining = True

    def remove(self, entry: OutgoingEntry, offset: Offset | None) -> None:
        """Remove a finished entry, which may be in the log at `offset`. Call `advance` next."""
        if offset is not None:
            self._stored_serial = max(self._stored_serial, entry.serial)
            self._stored_offset = max(self._stored_offset, offset)
            self._progress_at = self._cluster.endpoint.now()
        if self._turns.pop(entry, None) is None:
            self._unplace(entry)
        else:
            self._waiting.remove(entry)
            self._drop_token(entry)
        if offset is None and entry.granted is not None:
            self._tokens.give_back(entry.granted)

    def pass_stalled(self, entry: OutgoingEntry) -> None:
        """Let later entries pass one whose chain is down. Call `advance` next."""
        assert entry.unsettled is not None
        del self._placed[entry]
        self._passed.add(entry)
        self._stored_offset = max(self._stored_offset, entry.unsettled)

    def hold_until(self, done: asyncio.Future[None]) -> None:
        """Request no token until a future is done."""
        self._hold = done
        done.add_done_callback(lambda _: self.advance())

    def later_than(self, entry: OutgoingEntry) -> list[OutgoingEntry]:
        """Return the entries that follow one, in order."""
        later = (each for each in self._entries() if each.serial > entry.serial)
        return sorted(later, key=_serial)

    def needs_outcome(self, entry: OutgoingEntry) -> bool:
        """Return True if an earlier entry may have to know that this one is not in the log."""
        return bool(entry.serial and self._fast_path_progress().in_flight) or any(
            each.serial < entry.serial and not each.is_abandoned for each in self._entries()
        )

    def advance(self) -> None:
        """Place the entries that can be placed now, and request tokens for the others."""
        if not self._waiting or (self._hold is not None and not self._hold.done()):
            return
        progress = self._fast_path_progress()
        if progress.in_flight:
            return
        if progress.appended_serial:
            self._stored_serial = max(self._stored_serial, progress.appended_serial)
            self._stored_offset = max(self._stored_offset, progress.appended_offset)
        while self._waiting and self._place_first():
            pass
        self._is_draining &= bool(self._placed)
        if self._waiting and self._is_next(self._waiting[0]):
            self._request_tokens()

    def _entries(self) -> chain[OutgoingEntry]:
        return chain(self._placed, self._passed, self._waiting)

    def _enqueue(self, entry: OutgoingEntry) -> None:
        insort(self._waiting, entry, key=_serial)
        self._turns[entry] = asyncio.get_running_loop().create_future()

    def _unplace(self, entry: OutgoingEntry) -> None:
        self._placed.pop(entry, None)
        self._passed.discard(entry)

    def _may_follow(self) -> bool:
        """Return True if an entry may name the last placed one as its predecessor."""
        if not self._support.is_enabled or self._is_draining or None in self._placed.values():
            return False
        return not self._placed or self._cluster.endpoint.now() < self._progress_at + self.silent_s

    def _is_next(self, entry: OutgoingEntry) -> bool:
        """Rule `later-settled-first`. An entry that fails blocks the others until it is removed."""
        last_placed = max(map(_serial, chain(self._placed, self._passed)), default=0)
        return last_placed < entry.serial and not self._turns[entry].done()

    def _place_first(self) -> bool:
        """Place the first waiting entry and return True, or fail it, or leave it waiting."""
        entry = self._waiting[0]
        turn, token = self._turns[entry], self._requested.get(entry)
        if not turn.done() and (error := self._refusal(entry, token)) is not None:
            turn.set_result(error)
        if not self._is_next(entry):
            return False
        if token is None and not self._placed and self._is_exclusive(entry):
            self._drop_tokens()
            self._placed[entry] = None
            entry.set_predecessor(0)
        elif token is None or not token.done():
            return False
        else:
            granted = token.result()
            assert granted is not None
            if not self._place_at(entry, granted):
                self._drop_tokens()
                self._is_draining = True
                return not self._placed
        del self._waiting[0], self._turns[entry]
        turn.set_result(None)
        return True

    def _refusal(self, entry: OutgoingEntry, token: TokenFuture | None) -> BaseException | None:
        if entry.serial < self._stored_serial:
            return NotAppendedError(OVERTAKEN)
        has_reply = token is not None and token.done()
        if token is not None and has_reply and (error := token.exception()) is not None:
            return error
        is_late = token is not None and has_reply and token.result() is None
        if is_late or self._cluster.endpoint.now() >= entry.deadline:
            return NotAppendedError(f"not appended in time: {entry.last_error}")
        return None

    def _place_at(self, entry: OutgoingEntry, granted: GrantedToken) -> bool:
        """Rule `placed-in-order`. Return False if the token does not follow the earlier entries."""
        token, layout, distance = granted.token, self._cluster.layout, 0
        if token.epoch != layout.epoch or token.offset <= self._stored_offset:
            return False
        if self._placed:
            previous = self._placed[max(self._placed, key=_serial)]
            if previous is None or previous.epoch != token.epoch or not self._support.is_enabled:
                return False
            distance = token.offset - previous.offset
            if not 0 < distance <= DISTANCE_MAX or distance % len(layout.open_segment.chains):
                return False
        else:
            self._chain_bytes, self._progress_at = 0, self._cluster.endpoint.now()
        del self._requested[entry]
        self._placed[entry], self._has_own_placed = token, True
        self._chain_bytes += len(entry.body)
        entry.granted = granted
        entry.set_predecessor(distance)
        return True

    def _request_tokens(self) -> None:
        if self._placed and not self._may_follow():
            return
        now, wanted = self._cluster.endpoint.now(), []
        for entry in self._waiting if self._support.is_enabled else self._waiting[:1]:
            if entry not in self._requested and now < entry.deadline:
                if self._is_exclusive(entry):
                    break
                wanted.append(entry)
        if wanted:
            previous = self._placed[max(self._placed, key=_serial)] if self._placed else None
            is_first = previous is None and not self._requested
            tokens = self._tokens.request_in_order(wanted, previous, is_first=is_first)
            for entry, token in zip(wanted, tokens, strict=True):
                self._watch(entry, token)

    def _watch(self, entry: OutgoingEntry, token: TokenFuture) -> None:
        self._requested[entry] = token
        token.add_done_callback(lambda _: self.advance() if entry in self._requested else None)

    def _drop_token(self, entry: OutgoingEntry) -> None:
        if (token := self._requested.pop(entry, None)) is not None:
            self._tokens.drop(token)

    def _drop_tokens(self) -> None:
        for entry in list(self._requested):
            self._drop_token(entry)
