"""Processes of another cluster at an address where one of the own was expected.

Pure. A server refuses what they ask, so that they hear at once why nobody answers them; and who
gets such a refusal can tell which cluster is there instead.
"""

from __future__ import annotations

from typing import NamedTuple

from corfu.codec import NO_CLUSTER, Frame
from corfu.messages import (
    KINDS,
    REPLIES,
    PaxosMessage,
    Rejected,
    Rejection,
)
from corfu.types import Address, ClusterId, Epoch, RequestId

REFUSALS_GAP_S = 0.01
"""At most one refusal in this time: whoever floods a server with wrong requests gets no flood."""

_MET_MAX = 100
"""So many are told of; a process that met more has said enough."""

_ASKED = frozenset(
    number
    for number, message in KINDS.items()
    if message not in REPLIES and not issubclass(message, PaxosMessage)
)


class Stranger(NamedTuple):
    """Somebody of another cluster.

    Attributes:
        address: From where it spoke.
        cluster: Its cluster.
        request: What it answered.
        new: Nobody of that cluster was met at that host before.
    """

    address: Address
    cluster: ClusterId
    request: RequestId
    new: bool


class Strangers:
    """Those that one link has met; `waiting` are to be told of, with `take`."""

    def __init__(self) -> None:
        self._met: set[tuple[str, ClusterId]] = set()
        self.waiting: list[Stranger] = []
        self._refuse_from = 0.0

    def meet(self, frame: Frame, sender: Address, now: float) -> Rejected | None:
        """Note whose frame this is; return what to answer, if anything."""
        if frame.cluster == NO_CLUSTER or frame.kind not in KINDS:
            return None
        who = sender.host, frame.cluster
        new = who not in self._met and len(self._met) < _MET_MAX
        if new:
            self._met.add(who)
        answers = KINDS[frame.kind] in REPLIES
        if new or answers:
            self.waiting.append(Stranger(sender, frame.cluster, frame.request, new))
        if frame.kind not in _ASKED or now < self._refuse_from:
            return None
        self._refuse_from = now + REFUSALS_GAP_S
        return Rejected(frame.request, Epoch(0), Rejection.FOREIGN, "")

    def take(self) -> list[Stranger]:
        """Return and forget those met since the last call."""
        waiting, self.waiting = self.waiting, []
        return waiting
