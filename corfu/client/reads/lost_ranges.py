"""Passes the long lost ranges that units record, after a power loss or a restore.

The layout does not show them, and a Read lists each of their offsets: rule `gaps-are-ranges`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from corfu.client.cluster import Cluster
from corfu.client.reads.gaps import LONG_LOSS_OFFSETS, gap_values
from corfu.formats.value import Value
from corfu.messages import GetLostEnd, LostEndIs
from corfu.ports import UnansweredError
from corfu.types import Offset, State

_LISTED_MAX = 1024
"""A scan asks a unit for the end of a lost range once it has received this many lost offsets."""

Values = AsyncGenerator[list[Value], None]


async def passing_lost_ranges(
    cluster: Cluster, scan: Callable[[Offset], Values], start: Offset, end: Offset | None
) -> Values:
    """Yield the lists of `scan(start)`, and continue with a new scan after each long lost range."""
    listed, listed_max = 0, _LISTED_MAX
    while end is None or start < end:
        async with aclosing(scan(start)) as lists:
            async for values in lists:
                yield values
                if not values or values[-1].state is not State.LOST:
                    continue
                listed += sum(value.state is State.LOST for value in values)
                if listed < listed_max:
                    continue
                until = await lost_until(cluster, last := values[-1].offset)
                rest = range(last + 1, until if end is None else min(end, until))
                if len(rest) >= LONG_LOSS_OFFSETS:
                    break
                listed_max = 2 * listed
            else:
                return
        yield gap_values(State.LOST, [rest])
        start, listed, listed_max = Offset(rest.stop), 0, _LISTED_MAX


async def lost_until(cluster: Cluster, offset: Offset) -> Offset:
    """Return the end of the lost range that contains an offset; `offset` if none is known."""
    segment, endpoint = cluster.layout.segment_of(offset), cluster.endpoint
    if not (chain := cluster.layout.chain_of(offset)):
        is_lost = segment.chains and not any(segment.chains)
        return segment.end if is_lost and segment.end is not None else offset
    request = GetLostEnd(endpoint.new_request(), offset)
    try:
        reply = await endpoint.ask(chain[-1].address, request, cluster.settings.unit_budget_s)
    except UnansweredError:
        # A unit of release 0.6 ignores the request. The next Read reports one that has failed.
        return offset
    return max(offset, reply.end) if isinstance(reply, LostEndIs) else offset
