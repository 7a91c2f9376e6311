"""Replicas with wrong clocks, for `corfu status` and the console. No I/O."""

from __future__ import annotations

from dataclasses import replace

from corfu.admin.admin_client import Counts
from corfu.health.summary import Health
from corfu.messages import CLOCK_AHEAD_COUNTER, CLOCK_BEHIND_COUNTER
from corfu.text.display import clock_difference_text


def with_wrong_clocks(health: Health, counts: Counts) -> Health:
    """Return `health` with a remark for each replica whose clock differs from the others'."""
    found = []
    for replica in health.replicas:
        own = counts.get(replica.address, {})
        if ahead_ms := own.get(CLOCK_AHEAD_COUNTER, 0) - own.get(CLOCK_BEHIND_COUNTER, 0):
            found.append(
                f"the clock of replica {replica.id} is {clock_difference_text(ahead_ms / 1000)} "
                "the other replicas' clocks: synchronize the clocks, for example with NTP"
            )
    return replace(health, remarks=(*health.remarks, *found))
