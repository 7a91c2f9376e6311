"""The leader's record of the clients that hold offsets longest. No I/O.

It is built from the leader's grants and the units' replies, so it also has clients that are frozen,
dead or too old to report anything.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice

from msgspec import Struct, field

from corfu.messages import ProcessName, ReportClient, SlowClient
from corfu.sequencer.state.directory import Directory
from corfu.types import Address, Incarnation, Offset, Range, StreamId

from .open_tokens import OpenGrant

HELD_S_MIN = 0.02
"""An offset counts as held once it has been empty for this long after its grant."""

_PERIOD_S, _PERIODS = 30.0, 10
"""The figures cover this many periods, including the current one."""

_FILLED_S = 0.25
"""In the ranking, a filled offset counts as held for this long: the readers' default wait."""

_ABANDONED_S = 0.1
"""With several chains, a client takes surplus tokens and fills them at once. The junk of such a
grant counts only if it was seen empty for this long."""

_ABANDONED_MAX = 4096

_CLIENTS_MAX, _LISTED_MAX, _NAMES_MAX = 256, 10, 16_384
_STREAMS_MAX, _OFFSETS_MAX, _TEXT_MAX = 4, 16, 64

_GRANTS_MAX = 128
"""The most grants that are looked up for one reply of a unit."""


class _Period(Struct):
    """The figures of one client in one period; see `SlowClient`."""

    held_s: float = 0.0
    longest_s: float = 0.0
    filled: int = 0
    stall_ms: int = 0


class _Client(Struct):
    """A slow client. Its `held_s` includes the time up to `counted_until`."""

    address: Address
    seen_at: float = 0.0
    counted_until: float = -math.inf
    streams: tuple[StreamId, ...] = ()
    periods: dict[int, _Period] = field(default_factory=dict)

    def recent(self, now: float) -> dict[int, _Period]:
        first = now // _PERIOD_S - _PERIODS + 1
        return {number: each for number, each in self.periods.items() if number >= first}

    def current(self, now: float) -> _Period:
        if (number := int(now // _PERIOD_S)) not in self.periods:
            self.periods = self.recent(now) | {number: _Period()}
        return self.periods[number]

    def rank(self, now: float) -> float:
        periods = self.recent(now).values()
        return sum(max(each.held_s, _FILLED_S * bool(each.filled)) for each in periods)


class SlowClients:
    """Attributes empty and filled offsets to the clients that were granted them."""

    def __init__(self, open_tokens: Callable[[Offset, int], list[OpenGrant]]) -> None:
        """`open_tokens` is `Grants.open_tokens` of the current epoch."""
        self._open_tokens = open_tokens
        self._clients: OrderedDict[Incarnation, _Client] = OrderedDict()
        self._names: OrderedDict[Incarnation, ProcessName] = OrderedDict()
        self._held: dict[int, list[tuple[Offset, Incarnation]]] = {}
        """For each chain, the first held offset of each grant in the latest sample."""
        self._abandoned: OrderedDict[tuple[int, Offset], None] = OrderedDict()
        """The chain and start of the latest grants that were empty for `_ABANDONED_S`."""

    def on_report(self, message: ReportClient, sender: Address, now: float) -> None:
        """Record a client's process, and its stall if it reports one."""
        id_, given = message.request.client, message.process
        self._names[id_] = ProcessName(given.host[:_TEXT_MAX], given.program[:_TEXT_MAX], given.pid)
        self._names.move_to_end(id_)
        if len(self._names) > _NAMES_MAX:
            self._names.popitem(last=False)
        if message.stall_ms:
            period = self._client(id_, sender, now).current(now)
            period.stall_ms = max(period.stall_ms, message.stall_ms)

    def record_empty(self, chain: int, offsets: Iterable[Offset], at: float) -> bool:
        """Record the ascending offsets of a chain that were empty at time `at`.

        Returns True if any of them counts as held.
        """
        held = self._held[chain] = []
        next_offset = 0
        for offset in offsets:
            if offset < next_offset or not (grants := self._open_tokens(offset, 1)):
                continue
            start, end, _, id_, _, granted_at = grants[0]
            if at - granted_at < HELD_S_MIN:
                break
            next_offset = end if start <= offset else start
            if start <= offset:
                held.append((offset, id_))
                client = self._holder(grants[0], at)
                period = client.current(at)
                period.held_s += max(0.0, at - max(granted_at, client.counted_until))
                period.longest_s = max(period.longest_s, at - granted_at)
                client.counted_until = max(client.counted_until, at)
                if at - granted_at >= _ABANDONED_S:
                    self._abandoned[chain, start] = None
        while len(self._abandoned) > _ABANDONED_MAX:
            self._abandoned.popitem(last=False)
        return bool(held)

    def record_junk(self, junk: Iterable[Range], chain: int, chains: int, now: float) -> None:
        """Record the junk of one of `chains` chains. Call it once, before closing the offsets."""
        left = _GRANTS_MAX
        for at, stop in islice(junk, _GRANTS_MAX):
            for grant in self._open_tokens(at, min(left, stop - at)):
                left -= 1
                may_be_surplus = 1 < chains <= grant[1] - grant[0]
                if may_be_surplus and (chain, grant[0]) not in self._abandoned:
                    continue
                start, end = max(at, grant[0]), min(stop, grant[1])
                if count := len(range(start + (chain - start) % chains, end, chains)):
                    self._holder(grant, now).current(now).filled += count

    def count(self, now: float) -> int:
        """Return the number of recently slow clients, and forget the others."""
        while self._clients and not next(iter(self._clients.values())).recent(now):
            self._clients.popitem(last=False)
        return len(self._clients)

    def slowest(self, directory: Directory, now: float) -> tuple[SlowClient, ...]:
        """Return the clients that have recently held offsets longest."""
        recent = [id_ for id_, client in reversed(self._clients.items()) if client.recent(now)]
        ids = sorted(recent, key=lambda id_: -self._clients[id_].rank(now))[:_LISTED_MAX]
        names = directory.stream_names(each for id_ in ids for each in self._clients[id_].streams)
        return tuple(self._describe(id_, names, now) for id_ in ids)

    def _describe(self, id_: Incarnation, names: dict[StreamId, str], now: float) -> SlowClient:
        client = self._clients[id_]
        periods = client.recent(now).values()
        offsets = sorted(at for held in self._held.values() for at, by in held if by == id_)
        return SlowClient(
            client.address,
            self._names.get(id_),
            tuple(sorted(names[each] for each in client.streams if each in names)),
            held_ms=round(1000 * sum(each.held_s for each in periods)),
            longest_ms=round(1000 * max(each.longest_s for each in periods)),
            filled=sum(each.filled for each in periods),
            stall_ms=max(each.stall_ms for each in periods),
            ago_ms=max(0, round(1000 * (now - client.seen_at))),
            offsets=tuple(offsets[:_OFFSETS_MAX]),
        )

    def _holder(self, grant: OpenGrant, now: float) -> _Client:
        _, _, streams, id_, address, _ = grant
        client = self._client(id_, Address(*address), now)
        newest_first = dict.fromkeys((*(streams or ())[:_STREAMS_MAX], *client.streams))
        client.streams = tuple(newest_first)[:_STREAMS_MAX]
        return client

    def _client(self, id_: Incarnation, address: Address, now: float) -> _Client:
        client = self._clients[id_] = self._clients.pop(id_, _Client(address))
        client.address, client.seen_at = address, now
        if len(self._clients) > _CLIENTS_MAX:
            self._clients.popitem(last=False)
        return client
