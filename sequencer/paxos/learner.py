"""The Paxos learner, which applies chosen values in slot order, without gaps.

No I/O. It holds the applied state, and enough recent values to let lagging replicas catch up.

It also extends the *hash chain* with each slot. The hash is a row of the directory, so snapshots
and images contain it, and a restart computes it again from the journal.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct
from xxhash import xxh3_64_intdigest

from corfu.cluster.features import ClusterFeature
from corfu.cluster.layout import Replica
from corfu.messages import AppliedHash, ChosenValue
from corfu.sequencer.state.commands import apply_command
from corfu.sequencer.state.directory import HASH_CHAIN, Directory, Kind
from corfu.sequencer.state.model import ApplyResult, ReplicaState, decode
from corfu.types import Slot

STATE_DIGEST_SLOTS = 1000
"""Interval at which the hash chain includes the state, which is too slow to encode at each slot."""


class AppliedSlot(Struct, frozen=True):
    """An applied slot, with its chosen value and the result of applying it."""

    slot: Slot
    value: bytes
    outcome: ApplyResult


class Learner:
    """Applies chosen values to the state and the directory, up to the slot `applied`."""

    def __init__(
        self, state: ReplicaState, directory: Directory, applied: Slot, keep_slots: int
    ) -> None:
        self.state = state
        self.directory = directory
        self.applied = applied
        self.reconfigured_at = Slot(0)
        """The slot of the last membership change that this process has applied or installed."""
        self._hashes = {applied: self._hash}
        """The hash at each slot of `_kept`, and at the slot before them."""
        self._keep_slots = keep_slots
        self._kept: dict[Slot, bytes] = {}
        self._waiting: dict[Slot, bytes] = {}
        self.watch: Callable[[Slot, bytes, Directory], None] | None = None
        """Hook for the simulator, called right after each slot is applied."""

    def value(self, slot: Slot) -> bytes | None:
        """Return the chosen value of a slot, if it is known and still retained."""
        return self._kept.get(slot, self._waiting.get(slot))

    @property
    def _hash(self) -> int:
        return self.directory.number(Kind.OWN, HASH_CHAIN)

    @property
    def applied_hash(self) -> AppliedHash:
        """The end of the hash chain. The hash is 0 until the chain begins."""
        return AppliedHash(self.applied, self._hashes[self.applied], self.state.active.epoch)

    def hash_at(self, slot: Slot) -> int | None:
        """Return the hash at a slot, if that is applied and still retained."""
        return self._hashes.get(slot)

    def learn(self, slot: Slot, value: bytes) -> list[AppliedSlot]:
        """Record that `value` is chosen at `slot`; return the slots applied as a result.

        Raises:
            WireError: The value is not a command that this version knows, so the replica cannot
                continue.
        """
        if slot <= self.applied:
            return []
        self._waiting[slot] = value
        done: list[AppliedSlot] = []
        # No gaps: a command's result depends on all commands before it.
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
            self._hashes.pop(Slot(following - self._keep_slots - 1), None)
            done.append(AppliedSlot(following, chosen, outcome))
        return done

    def _apply(self, slot: Slot, value: bytes) -> ApplyResult:
        self.state, outcome = apply_command(self.state, self.directory, slot, decode(value))
        # Replicas of release 0.6 write no such row, and all directories must be equal.
        if self.directory.is_enabled(ClusterFeature.RELEASE_0_7):
            self._extend_hash_chain(slot, value)
        self._hashes[slot] = self._hash
        return outcome

    def _extend_hash_chain(self, slot: Slot, value: bytes) -> None:
        """Hash a value with its effects, which also reveals a replica that applied it wrongly."""
        # The directory's digest includes the previous hash.
        seed = self.directory.digest
        if not self._hash or slot % STATE_DIGEST_SLOTS == 0:
            seed ^= self.state.digest()
        self.directory.put_number(Kind.OWN, HASH_CHAIN, xxh3_64_intdigest(value, seed) or 1)

    def install(self, slot: Slot, state: ReplicaState, directory: Directory) -> None:
        """Replace the state and directory with a snapshot as of `slot`, above `applied`."""
        assert slot > self.applied
        replicas = self.state.replicas
        self.state = state
        self.applied = slot
        self.directory = directory
        self._hashes = {slot: self._hash}
        self._kept.clear()
        self._waiting = {s: v for s, v in self._waiting.items() if s > slot}
        self._drop_waiting_if_reconfigured(replicas)

    def _drop_waiting_if_reconfigured(self, replicas: tuple[Replica, ...]) -> None:
        """Drop the values that wait behind a membership change, as their quorum is obsolete.

        A leader counts votes for several slots at once. A lower slot may turn out to hold a
        membership change that one leader proposed and a later one recovered. A majority of the old
        replicas has then chosen nothing after it: only the new replicas can decide those slots.
        """
        if self.state.replicas != replicas:
            self.reconfigured_at = self.applied
            self._waiting.clear()

    def missed(self, from_slot: Slot, bytes_max: int) -> tuple[ChosenValue, ...] | None:
        """Return about `bytes_max` of chosen values from `from_slot` on; None if discarded."""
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
