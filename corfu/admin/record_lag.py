"""Counts the lag of groups in records, without delaying or failing the rest of a report."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence

from corfu.backlog.counter import CountProblem
from corfu.backlog.statistics import RecordLag, group_lag
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.messages import QUEUE_GROUP_SUFFIX, GroupSummary

NOT_COUNTED = RecordLag(0, CountProblem.UNFINISHED)

_GRACE_S = 4.0
"""How long a request may outlast the time for a count."""


def time_shares(
    log: LogClient, groups: Sequence[GroupSummary], seconds: float
) -> Iterator[tuple[GroupSummary, float]]:
    """Yield each group with the seconds for its count. Short backlogs leave time for long ones."""
    until = log.internals.now() + seconds
    for done, group in enumerate(sorted(groups, key=lambda each: each.lag_offsets)):
        yield group, (until - log.internals.now()) / min(2, len(groups) - done)


async def record_lag(log: LogClient, group: GroupSummary, seconds: float) -> RecordLag:
    """Count a group's lag for about `seconds`. An error becomes the result's problem."""
    if not group.lag_offsets and not group.name.endswith(QUEUE_GROUP_SUFFIX):
        return RecordLag(0)
    if seconds <= 0:
        return NOT_COUNTED
    try:
        async with asyncio.timeout(seconds + _GRACE_S):
            lag = await group_lag(log.internals, group.name, log.internals.now() + seconds)
    except TimeoutError:
        return RecordLag(0, "the cluster did not respond in time")
    except CorfuError as error:
        return RecordLag(0, str(error))
    return lag or RecordLag(0, "the group was removed")


async def record_lags(
    log: LogClient, groups: Sequence[GroupSummary], seconds: float
) -> dict[str, RecordLag]:
    """Count the lag of some groups, for about `seconds` in total."""
    shares = time_shares(log, groups, seconds)
    return {group.name: await record_lag(log, group, share) for group, share in shares}


def lag_fields(lag: RecordLag) -> dict[str, object]:
    """Return a lag as JSON values."""
    return {"lag_records": lag.records, "count_problem": lag.problem or None}


def count_text(count: int, problem: str) -> str:
    """Format a count, which is a lower bound if there is a problem."""
    return f"{count:,}+" if problem else f"{count:,}"
