"""The leader's choice of the gateways that get hash slots: rule `most-capable-lead`. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct

from corfu.messages import MemberId, Reachability

_GRACE_S = 5.0
"""A gateway is excluded after it has been less capable for this long.

By then the others have reported a failure that affects them too.
"""

_PROBATION_S_MIN, _PROBATION_S_MAX = 4.0, 60.0
"""How long an excluded gateway must be as capable as the best. This doubles with each exclusion."""

_STABLE_S = 600.0
"""After this long without an exclusion, the probation is the shortest again."""


class _Capability(NamedTuple):
    """What a gateway can serve. A greater value is better, and earlier fields matter more."""

    reaches_units: bool
    minus_blocked_listeners: int
    reaches_archivers: bool


class _GatewayRank(Struct):
    """The leader's state for one gateway process."""

    member: MemberId
    is_excluded: bool
    is_behind: bool
    since: float
    """The time at which `is_behind` last changed."""
    probation_s: float = _PROBATION_S_MIN
    stable_at: float = 0.0

    def update(self, now: float, *, is_behind: bool) -> None:
        if is_behind != self.is_behind:
            self.is_behind, self.since = is_behind, now
        if is_behind and not self.is_excluded and now - self.since >= _GRACE_S:
            longer_s = min(2 * self.probation_s, _PROBATION_S_MAX)
            self.probation_s = _PROBATION_S_MIN if now >= self.stable_at else longer_s
            self.is_excluded = True
        elif self.is_excluded and not is_behind and now - self.since >= self.probation_s:
            self.is_excluded, self.stable_at = False, now + _STABLE_S


class GatewayRanking:
    """Compares the gateways of one protocol.

    Attributes:
        excluded: The member ids of the gateways that should have no slots, by name.
    """

    def __init__(self) -> None:
        self.excluded: dict[str, MemberId] = {}
        self._ranks: dict[str, _GatewayRank] = {}

    def update(self, reports: Mapping[str, Reachability], now: float) -> None:
        """Decide again, given the reports of all running gateways by name."""
        capabilities, known = _capabilities(reports), self._ranks
        best, self._ranks = max(capabilities.values(), default=None), {}
        for name, report in reports.items():
            if (rank := known.get(name)) is None or rank.member != report.member:
                # The report carries the decision of the previous leader.
                rank = _GatewayRank(report.member, report.is_excluded, report.is_excluded, now)
            rank.update(now, is_behind=capabilities[name] != best)
            self._ranks[name] = rank
        has_other = not all(each.is_excluded for each in self._ranks.values())
        self.excluded = {
            name: rank.member
            for name, rank in self._ranks.items()
            if rank.is_excluded and (rank.is_behind or has_other)
        }


def _capabilities(reports: Mapping[str, Reachability]) -> dict[str, _Capability]:
    found = {}
    for name, own in reports.items():
        blocked = own.blocked_listeners([each for each in reports.values() if each is not own])
        found[name] = _Capability(own.reaches_units, -len(blocked), own.reaches_archivers)
    return found
