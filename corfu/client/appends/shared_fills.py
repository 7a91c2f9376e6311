"""Range fills that are shared by a client's concurrent searches for relayed entries.

When an epoch ends, all unanswered relays are searched for in nearly the same offsets. The result of
a fill is final, so one reply serves all of them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict, deque
from collections.abc import Iterator

from corfu.client.appends.write import Inconclusive, describe_reply
from corfu.client.cluster import Cluster
from corfu.cluster.layout import Layout, Unit
from corfu.messages import Fill, Filled
from corfu.ports import UnansweredError
from corfu.types import Epoch, Offset, UnitId

_REPLIES_MAX = 64
"""Number of replies that are kept for each head."""


class _HeadFills:
    """The recent results of the fills at one head in one epoch."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.replies: deque[Filled] = deque(maxlen=_REPLIES_MAX)
        self.failure: Inconclusive | None = None


class SharedFills:
    """Sends one range fill at a time to each head, and reuses the replies."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._heads: defaultdict[tuple[Epoch, UnitId], _HeadFills] = defaultdict(_HeadFills)
        self._searches = 0

    @contextlib.contextmanager
    def searching(self) -> Iterator[None]:
        """Keep the replies until the last concurrent search has ended."""
        self._searches += 1
        try:
            yield
        finally:
            self._searches -= 1
            if not self._searches:
                self._heads.clear()

    async def fill(
        self, layout: Layout, head: Unit, start: Offset, end: Offset
    ) -> Filled | Inconclusive:
        """Fill a prefix of `[start, end)`. The reply may also cover offsets outside that range."""
        assert self._searches
        fills = self._heads[layout.epoch, head.id]
        earlier_failure = fills.failure
        async with fills.lock:
            for reply in fills.replies:
                if reply.offset <= start < reply.end:
                    return reply
                if start < reply.offset:
                    end = min(end, reply.offset)
            if fills.failure is not None and fills.failure is not earlier_failure:
                # Otherwise the waiting searches would time out one after another.
                return fills.failure
            result = await self._ask(layout, head, start, end)
            if isinstance(result, Filled):
                fills.replies.append(result)
            else:
                fills.failure = result
            return result

    async def _ask(
        self, layout: Layout, head: Unit, start: Offset, end: Offset
    ) -> Filled | Inconclusive:
        endpoint = self._cluster.endpoint
        fill = Fill(endpoint.new_request(), layout.epoch, start, end, False)
        try:
            reply = await endpoint.ask(head.address, fill, self._cluster.settings.unit_budget_s)
        except UnansweredError:
            return Inconclusive(f"unit {head.id} did not answer a fill of {start}", silent=True)
        if isinstance(reply, Filled) and reply.epoch == layout.epoch and start < reply.end:
            return reply
        return Inconclusive(describe_reply(reply, head.id, after=len(layout.chain_of(start)) > 1))
