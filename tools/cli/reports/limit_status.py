"""The usage of the cluster's hard limits, for `corfu status` and the console."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from corfu.admin.admin_client import Counts
from corfu.cluster.limits import ClusterLimit, Usage, usage_in
from corfu.health.summary import Health

LimitUsage = Mapping[ClusterLimit, Usage]


def with_limits(health: Health, counts: Counts) -> Health:
    """Return `health` with a remark for each limit that is nearly reached."""
    remarks = [
        f"the cluster has {usage.used:,} {limit.title}, which is "
        f"{100 * usage.used // usage.maximum} % of the limit of {usage.maximum:,}: {limit.remedy}"
        for limit, usage in usage_in(health.leader_counts(counts)).items()
        if usage.is_high
    ]
    return replace(health, remarks=(*health.remarks, *remarks))


def limits_json(usage: LimitUsage) -> dict[str, object]:
    """Return the usage of each limit as JSON values."""
    return {
        limit.label: {"used": each.used, "max": each.maximum, "warning": each.is_high}
        for limit, each in usage.items()
    }
