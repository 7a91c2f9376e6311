"""The state and lag of a cluster's mirrors, for commands, the console and the metrics.

Loading a mirror's table would read every commit, including the copied records. The last version of
its state row is therefore searched for backwards from the tail.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from typing import NamedTuple

from msgspec import msgpack, to_builtins

from corfu.api.backend import KEPT
from corfu.client.log_client import LogClient
from corfu.messages import MIRROR_PREFIX, PURGE_S_MAX, GuardedInfo
from corfu.places import EARLIEST
from corfu.stream_records import StreamRecord
from corfu.text.display import duration_text
from corfu.types import Offset, Position

from .positions import scan_kept
from .state import DIFFERENCES_KEY, HEARTBEAT_S, STATE_KEY, MirrorState, decode_state, state_table

_FIRST_WINDOW_OFFSETS = 4

_NOT_COMPARED = (
    "policies, parked jobs, Kafka groups and Pulsar's metadata may be missing: no comparison with "
    "the source is stored. If a running mirror stores none, upgrade it"
)


class MirrorStatus(NamedTuple):
    """A mirror at the Unix time `now`. `state` is None if it was not found in time."""

    name: str
    state: MirrorState | None
    now: float

    @property
    def phase(self) -> str:
        """One of "first_copy", "following", "promoted" and "unknown"."""
        if self.state is None:
            return "unknown"
        if self.state.promoted_at is not None:
            return "promoted"
        return "following" if self.state.caught_up_at else "first_copy"

    @property
    def lag_s(self) -> float | None:
        """An upper bound on the age of the oldest record that is not copied, while following."""
        if self.state is None or self.phase != "following":
            return None
        return round(max(0.0, self.now - self.state.caught_up_at), 1)

    @property
    def is_late(self) -> bool:
        """Whether it has missed two heartbeats."""
        return (self.lag_s or 0) > 2 * HEARTBEAT_S

    @property
    def erasure_problem(self) -> str:
        """Why the copies may have records that the source has erased, or ""."""
        if self.state is None or self.phase == "promoted":
            return ""
        if (self.lag_s or 0) > PURGE_S_MAX:
            return f"its copies may have erased records, because it {self.progress}, or promote it"
        if self.phase == "first_copy" and self.now - self.state.copied_at > PURGE_S_MAX:
            return (
                "its copies may have erased records, because its first copy has stopped: check "
                "that it is running with this release, or promote it"
            )
        return self.state.erasure_problem

    @property
    def progress(self) -> str:
        """The phase and the lag, as text."""
        if (state := self.state) is not None and state.last_lag_s is not None:
            return (
                f"promoted {duration_text(state.last_lag_s)} after it last caught up: later "
                "records of the source may be missing"
            )
        if self.lag_s is not None:
            return f"last caught up {duration_text(self.lag_s)} ago" + (
                ": check that it is running" if self.is_late else ""
            )
        return {
            "promoted": "promoted",
            "first_copy": "has not caught up yet",
            "unknown": "no recent commit: see corfu mirror show",
        }[self.phase]

    def as_json(self) -> dict[str, object]:
        """Return what `corfu mirror show -o json` prints."""
        state = self.state
        spec = dict.fromkeys(("streams", "groups", "prefix", "source_prefix"))
        return {
            "name": self.name,
            "source": state and state.source,
            **(spec if state is None else to_builtins(state.spec)),
            "cursor": state and str(state.cursor),
            "phase": self.phase,
            "lag_s": self.lag_s,
            "last_lag_s": state and state.last_lag_s,
            "gap": (state and state.gap) or None,
            "is_promoted": self.phase == "promoted",
        }


class _StateSearch:
    """Finds the last state row of one mirror. A cancelled search continues at the next call."""

    def __init__(self, log: LogClient, table: GuardedInfo) -> None:
        self.state: MirrorState | None = None
        self.is_complete = False
        """Whether a search has ended, so that a missing `state` means that there is none."""
        self._log = log
        self._table = table
        self._low = self._high = self._end = table.start
        """No row in `[_high, _end)` is a state, and `[_low, _high)` remains to be searched."""
        self._has_found = False

    async def advance(self, tail: Offset) -> None:
        """Update `state` to the last row below `tail`."""
        await self._search()
        self._low, self._high, self._has_found = self._end, max(self._end, tail), False
        self._end = self._high
        await self._search()
        self.is_complete = True

    async def _search(self) -> None:
        """Read growing windows until one has a row, and then bisect the rest of that window."""
        while self._low < self._high:
            start = Offset((self._low + self._high) // 2)
            if not self._has_found:
                width = max(_FIRST_WINDOW_OFFSETS, self._end - self._high)
                start = Offset(max(self._low, self._high - width))
            if (record := await self._any_state(start, self._high)) is None:
                self._high = start
            else:
                self.state, self._has_found = decode_state(record.data or b""), True
                self._low = Offset(record.position.offset + 1)

    async def _any_state(self, start: Offset, end: Offset) -> StreamRecord | None:
        wanted = {self._table.id: self._table.name}
        batches = self._log.internals.scanner.select_streams(
            wanted, start, end, EARLIEST, on_lost="skip", rules=KEPT
        )
        async with aclosing(batches):
            async for batch in batches:
                if states := [each for each in batch.records if each.key == STATE_KEY]:
                    return states[-1]
        return None


class MirrorMonitor:
    """Reads the status of the mirrors that write to a cluster. Calls must not overlap."""

    def __init__(self, log: LogClient) -> None:
        self.log = log
        self._searches: dict[str, _StateSearch] = {}

    async def poll(self, budget_s: float | None = None) -> list[MirrorStatus]:
        """Return all mirrors by name, with what is known of them after `budget_s`.

        Raises:
            UnavailableError: The cluster did not answer.
        """
        log, searches = self.log, self._searches
        for each in await log.guarded.list_all(log.internals.deadline(None)):
            name = each.name.removeprefix(MIRROR_PREFIX)
            if name != each.name and "." not in name and name not in searches:
                searches[name] = _StateSearch(log, each)
        tail = await log.tail()
        for search in searches.values():
            with suppress(TimeoutError):
                async with asyncio.timeout(budget_s and budget_s / len(searches)):
                    await search.advance(tail)
        return [
            MirrorStatus(name, search.state, log.internals.wall_time())
            for name, search in sorted(searches.items())
            if search.state is not None or not search.is_complete
        ]


async def mirror_states(log: LogClient) -> dict[str, MirrorState]:
    """Return the states of the mirrors that write to a cluster, or once did."""
    statuses = await MirrorMonitor(log).poll()
    return {each.name: each.state for each in statuses if each.state is not None}


async def read_differences(log: LogClient, name: str, state: MirrorState) -> list[str]:
    """Return how a mirror's copies differed from the source when it last compared them."""
    found = [_NOT_COMPARED]
    if state.differences_from is not None:
        start, table = Position(state.differences_from, 0), state_table(log, name).name
        async with aclosing(scan_kept(log, [table], start, await log.tail())) as scan:
            async for records in scan:
                if rows := [each.data for each in records if each.key == DIFFERENCES_KEY]:
                    found = msgpack.decode(rows[-1] or b"", type=list[str])
                    break
    if state.erasure_problem and state.promoted_at is None:
        found.append(state.erasure_problem)
    if state.gap:
        found.append(f"the mirror has stopped at a gap, and lacks all later records: {state.gap}")
    if not state.caught_up_at:
        found.append("the mirror has never caught up, so records and consumers are missing")
    return found
