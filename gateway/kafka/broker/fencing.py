"""The conditions that keep a former leader's batches out of the log (rule `claims-fence-tokens`).

Replay ignores a batch with an outdated fence, but native readers would get it. A lease cannot
prevent that append, because a suspended machine's clock may stop.
"""

from __future__ import annotations

from collections.abc import Sequence

from corfu.errors import ChangedError
from corfu.formats.conditions import Condition
from corfu.formats.labels import BATCH_COPY, BatchLabel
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
            self._no_claim = Condition(state.at, {state.streams.notes: None}, {}, self._refuse)
        return self._no_claim.as_of(state.at)

    def of_labels(self, labels: Sequence[BatchLabel]) -> Condition:
        """Like `of_batches`, but copies also require that their partitions get no other copy.

        An archiver writes copies without claiming their slots.
        """
        copies = (each for each in labels if each.flags & BATCH_COPY)
        if not (keys := {b"%d %d" % (each.generation, each.partition) for each in copies}):
            return self.of_batches()
        state = self._replayer.state
        written = {state.streams.pending: keys}
        return Condition(state.at, {state.streams.notes: None, **written}, written, self._refuse)

    async def _refuse(self, _snapshot: Offset, until: Offset, _deadline: float) -> Offset:
        """Fail the append once the state is new enough to validate its batches again."""
        await self._replayer.wait_until(until)
        raise ChangedError("another gateway may have taken over")
