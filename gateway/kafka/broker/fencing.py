"""The conditions that keep a former leader's batches out of the log (rule `claims-fence-tokens`).

Replay ignores a batch with an outdated fence, but native readers would get it. A lease cannot
prevent that append, because a suspended machine's clock may stop.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial

from corfu.errors import ChangedError
from corfu.formats.conditions import Condition
from corfu.formats.labels import BATCH_COPY, BatchLabel
from corfu.gateway.kafka.state.conflicts import Resource, ResourceKind
from corfu.types import Offset

from .replay import StateReplayer


class Fencing:
    """Builds the conditions of one gateway's entries."""

    def __init__(self, replayer: StateReplayer) -> None:
        self._replayer = replayer
        self._no_claim: Condition | None = None

    def of_claim(self) -> Condition:
        """Return the condition of an entry with `ClaimSlots`. No other entry marks its stream."""
        return Condition.always({self._replayer.state.streams.notes: ()})

    def of_batches(self) -> Condition:
        """Return the condition that no claim follows the present state."""
        state = self._replayer.state
        if self._no_claim is None:
            refuse = partial(self._refuse, ())
            self._no_claim = Condition(state.at, {state.streams.notes: None}, {}, refuse)
        return self._no_claim.as_of(state.at)

    def of_labels(self, labels: Sequence[BatchLabel]) -> Condition:
        """Like `of_batches`, but copies also require that their partitions get no other copy.

        An archiver writes copies without claiming their slots.
        """
        if not (copies := [each for each in labels if each.flags & BATCH_COPY]):
            return self.of_batches()
        state, passed = self._replayer.state, self._replayer.deferred.open.values()
        topics: set[Resource] = {(ResourceKind.STREAM, each.topic) for each in copies}
        # Replay passes open offsets, one of which may hold the other copy.
        snapshot = min(
            (each.offset for each in passed if each.resources & topics), default=state.at
        )
        written = {state.streams.pending: {b"%d %d" % (e.generation, e.partition) for e in copies}}
        refuse = partial(self._refuse, topics)
        return Condition(snapshot, {state.streams.notes: None, **written}, written, refuse)

    async def _refuse(
        self, resources: Collection[Resource], _snapshot: Offset, _until: Offset, _deadline: float
    ) -> Offset:
        """Fail the append once the state is new enough to validate its batches again."""
        await self._replayer.catch_up(lambda: resources)
        raise ChangedError("another gateway may have taken over")
