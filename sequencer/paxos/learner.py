"""The learner: chosen values, applied in slot order without gaps.

Pure. It keeps the state, and enough chosen values to help replicas that are behind.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from corfu.layout import Replica
from corfu.messages import ChosenValue
from corfu.sequencer.state.directory import Directory, DirectoryCommand
from corfu.sequencer.state.machine import apply
from corfu.sequencer.state.model import ACCEPTED, ApplyResult, ReplicaState, decode
from corfu.types import Slot

DIGEST_SLOTS = 1000
"""The state's digest is taken every so many slots, to be compared between replicas."""


class AppliedSlot(Struct, frozen=True):
    """One slot that was applied, in order: the chosen value, and what it did."""

    slot: Slot
    value: bytes
    outcome: ApplyResult


class Learner:
    """Applies chosen values. `applied`: every slot up to it is known chosen and applied."""

    def __init__(
        self, state: ReplicaState, directory: Directory, applied: Slot, keep_slots: int
    ) -> None:
        self.state = state
        self.directory = directory
        self.applied = applied
        self._take_digest()
        self._keep_slots = keep_slots
        self._kept: dict[Slot, bytes] = {}
        self._waiting: dict[Slot, bytes] = {}
        self.watch: Callable[[Slot, bytes, Directory], None] | None = None
        """The simulator's look at each slot, right after it was applied."""

    def value(self, slot: Slot) -> bytes | None:
        """Return the chosen value of a slot, if it is known and still kept."""
        return self._kept.get(slot, self._waiting.get(slot))

    def learn(self, slot: Slot, value: bytes) -> list[AppliedSlot]:
        """Note that `value` is chosen at `slot`; returns the slots that could be applied now.

        Raises:
            WireError: The value is no command that this version knows: it cannot go on.
        """
        if slot <= self.applied:
            return []
        self._waiting[slot] = value
        done: list[AppliedSlot] = []
        # Without gaps: a command's result depends on all commands before it.
        while (following := Slot(self.applied + 1)) in self._waiting:
            chosen = self._waiting.pop(following)
            replicas = self.state.replicas
            outcome = self._apply(following, chosen)
            self.applied = following
            if self.watch is not None:
                self.watch(following, chosen, self.directory)
            self._drop_waiting_if_reconfigured(replicas)
            self._kept[following] = chosen
            self._kept.pop(Slot(following - self._keep_slots), None)
            if following % DIGEST_SLOTS == 0:
                self._take_digest()
            done.append(AppliedSlot(following, chosen, outcome))
        return done

    def _apply(self, slot: Slot, value: bytes) -> ApplyResult:
        command = decode(value)
        if isinstance(command, DirectoryCommand):
            refusal = self.directory.execute(slot, command)
            return ACCEPTED if refusal is None else ApplyResult(accepted=False, reason=refusal)
        self.state, outcome = apply(self.state, command)
        return outcome

    def _take_digest(self) -> None:
        self.digest_slot, self.digest = self.applied, self.state.digest() ^ self.directory.digest

    def install(self, slot: Slot, state: ReplicaState, directory: Directory) -> None:
        """Take over state and directory as of `slot`, which is above what is applied."""
        assert slot > self.applied
        replicas = self.state.replicas
        self.state = state
        self.applied = slot
        self.directory = directory
        self._take_digest()
        self._kept.clear()
        self._waiting = {s: v for s, v in self._waiting.items() if s > slot}
        self._drop_waiting_if_reconfigured(replicas)

    def _drop_waiting_if_reconfigured(self, replicas: tuple[Replica, ...]) -> None:
        """Forget what waits behind a change of the members: it was counted with other votes.

        A leader counts votes for several slots at once. If a lower one turns out to be a change,
        which another leader had proposed and a later one found, then a majority of the old members
        has chosen nothing behind it: those slots are the new members' to choose.
        """
        if self.state.replicas != replicas:
            self._waiting.clear()

    def missed(self, from_slot: Slot, bytes_max: int) -> tuple[ChosenValue, ...] | None:
        """Return the first of the values from `from_slot` on; None if they are kept no more."""
        if from_slot > self.applied:
            return ()
        if from_slot not in self._kept:
            return None
        values: list[ChosenValue] = []
        size = 0
        for slot in range(from_slot, self.applied + 1):
            value = self._kept[Slot(slot)]
            size += len(value)
            if values and size > bytes_max:
                break
            values.append(ChosenValue(Slot(slot), value))
        return tuple(values)
