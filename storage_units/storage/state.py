"""The state of a storage unit: its identity, epoch, layout, marks and chain positions.

Rules about individual offsets belong to the store and the handlers.
"""

from __future__ import annotations

from bisect import bisect_right

from msgspec import Struct, field

from corfu.cluster.layout import Layout, Segment, Unit
from corfu.formats import schema
from corfu.journal.format import JournalRecord
from corfu.messages import SealedIncarnation
from corfu.types import (
    Address,
    ClusterId,
    Epoch,
    Incarnation,
    Offset,
    Range,
    SyncMode,
    UnitId,
)

from .records import RecordKind


class ChainPosition(Struct, frozen=True):
    """The unit's position in one chain of one segment of a layout.

    The chain stores the offsets in `[start, end)` for which `offset % step == residue`. A request
    keeps the position under which it was admitted: its forwards and replies use that position, even
    if another epoch is sealed or installed meanwhile.
    """

    start: Offset
    end: Offset | None
    step: int
    residue: int
    chain: tuple[Unit, ...]
    index: int
    previous: Address | None
    """Address of the predecessor; None at the head."""
    next: Address | None
    """Address of the successor; None at the tail unit."""

    def holds(self, offset: Offset) -> bool:
        """Return True if `offset` belongs to this chain in this segment."""
        return (
            self.start <= offset
            and (self.end is None or offset < self.end)
            and offset % self.step == self.residue
        )

    def first(self, offset: Offset) -> Offset:
        """Return the first offset of the chain at or above `offset`."""
        return Offset(offset + (self.residue - offset) % self.step)

    def offsets(self, start: Offset, end: Offset) -> range:
        """Return the offsets of the chain in `[start, end)`."""
        return range(self.first(start), end, self.step)


def chain_positions_of(
    layout: Layout, id_: UnitId, incarnation: Incarnation
) -> tuple[ChainPosition, ...]:
    """Return the unit's chain positions in a layout, in ascending order of offset.

    The result is empty if the layout omits the unit or lists another incarnation of it.
    """
    units = {unit.id: unit for unit in layout.units}
    own = units.get(id_)
    if own is None or own.incarnation != incarnation:
        return ()
    return tuple(
        _chain_position(segment, residue, chain, units, id_)
        for segment in layout.segments
        for residue, chain in enumerate(segment.chains)
        if id_ in chain
    )


def _chain_position(
    segment: Segment,
    residue: int,
    chain: tuple[UnitId, ...],
    units: dict[UnitId, Unit],
    own: UnitId,
) -> ChainPosition:
    members = tuple(units[id_] for id_ in chain)
    index = chain.index(own)
    return ChainPosition(
        segment.start,
        segment.end,
        len(segment.chains),
        residue,
        members,
        index,
        members[index - 1].address if index else None,
        members[index + 1].address if index + 1 < len(members) else None,
    )


class _StoredState(Struct, frozen=True):
    """Body of the STATE record that opens each journal file."""

    sealed: Epoch
    epoch_before: Epoch
    layout: Layout | None
    trim_mark: Offset
    closed_until: Offset
    window_end: Offset
    lost: tuple[Range, ...]
    frozen: bool


_NO_EPOCH = Epoch(0)
_START = Offset(0)


class UnitState(Struct):
    """All state of one unit that does not concern an individual offset.

    `layout` may be from an epoch below `sealed`. The unit then serves nothing, and the layout only
    records which peers it knew.
    """

    cluster: ClusterId
    unit: UnitId
    incarnation: Incarnation
    sync: SyncMode
    sealed: Epoch = _NO_EPOCH
    epoch_before: Epoch = _NO_EPOCH
    layout: Layout | None = None
    trim_mark: Offset = _START
    closed_until: Offset = _START
    window_end: Offset = _START
    lost: list[Range] = field(default_factory=list)
    frozen: bool = False
    recovered_epoch: Epoch = _NO_EPOCH
    """The sealed epoch when this process started; 0 in a newly formatted folder."""
    served: bool = False
    """Whether an epoch newer than `recovered_epoch` has been sealed and installed."""
    chain_positions: tuple[ChainPosition, ...] = ()
    intact_incarnations: tuple[SealedIncarnation, ...] = ()
    """The earlier incarnations of this folder that lost no write, oldest first."""
    uses_archive: bool = False
    """Whether the offsets below the trim mark may be archived. Set before each process's seal."""

    @property
    def mark_for_readers(self) -> Offset:
        """The trim mark in replies to Reads. Readers take the offsets below it for deleted."""
        return _START if self.uses_archive else self.trim_mark

    @property
    def is_upstream(self) -> bool:
        """Whether another unit follows this one in its newest chain, and so serves the reads."""
        return bool(self.chain_positions) and self.chain_positions[-1].next is not None

    @property
    def serving(self) -> bool:
        """Whether the unit serves data requests, which must be of exactly the sealed epoch.

        Rule `restart-waits-for-epoch`: a restarted unit may hold less than it acknowledged before
        it stopped, because an old folder was restored or the end of the journal was lost. By the
        next epoch the leader has compared the contents of the chain's units, and messages of the
        old epoch are refused.
        """
        return (
            self.layout is not None
            and self.layout.epoch == self.sealed
            and self.sealed > self.recovered_epoch
        )

    @property
    def installed(self) -> bool:
        """Whether the layout of the sealed epoch is installed."""
        return self.layout is not None and self.layout.epoch == self.sealed

    @property
    def restarted(self) -> bool:
        """Whether the unit was sealed before this process started and awaits a newer epoch."""
        return self.recovered_epoch > 0 and not self.served

    @property
    def is_spare(self) -> bool:
        """Whether this incarnation is in no chain of the last layout that it knows."""
        layout = self.layout
        return layout is None or not chain_positions_of(layout, self.unit, self.incarnation)

    def install_layout(self, layout: Layout) -> None:
        """Install the layout of the sealed epoch, and compute the unit's chain positions."""
        self.layout = layout
        self.chain_positions = chain_positions_of(layout, self.unit, self.incarnation)
        self.window_end = max(self.window_end, layout.first_offset)
        if self.serving:
            self.served = True

    @property
    def step(self) -> int:
        """The distance between the unit's offsets in the newest known segment; 1 if unknown."""
        open_segment = None if self.layout is None else self.layout.segments[-1]
        return max(1, len(open_segment.chains)) if open_segment is not None else 1

    def chain_position_of(self, offset: Offset) -> ChainPosition | None:
        """Return the unit's position in the chain that stores `offset`, or None."""
        for position in reversed(self.chain_positions):
            if position.start <= offset:
                return position if position.holds(offset) else None
        return None

    def chain_position_of_range(self, start: Offset, end: Offset) -> ChainPosition | None:
        """Return the unit's chain position in the segment that contains `[start, end)`.

        Returns None if there is no such position. A unit is in at most one chain per segment, so
        the recipient of a request determines which chain's offsets the range refers to.
        """
        for position in reversed(self.chain_positions):
            if position.start <= start:
                return position if position.end is None or end <= position.end else None
        return None

    def is_lost(self, offset: Offset) -> bool:
        """Return True if the sequencer declared this offset lost."""
        return self.lost_until(offset) > offset

    def lost_until(self, offset: Offset) -> Offset:
        """Return the end of the lost range that contains `offset`, or else `offset` itself."""
        if not self.lost:
            return offset
        index = bisect_right(self.lost, Range(offset, Offset(2**64))) - 1
        return max(offset, self.lost[index].end) if index >= 0 else offset

    def add_lost(self, lost: Range) -> bool:
        """Record a lost range. Return False if it is already known or trimmed."""
        lost = Range(max(lost.start, self.trim_mark), lost.end)
        if lost.start >= lost.end:
            return False
        index = bisect_right(self.lost, Range(lost.start, Offset(2**64))) - 1
        if index >= 0 and lost.end <= self.lost[index].end:
            return False
        merged: list[Range] = []
        for known in sorted([*self.lost, lost]):
            if merged and known.start <= merged[-1].end:
                merged[-1] = Range(merged[-1].start, max(merged[-1].end, known.end))
            else:
                merged.append(known)
        self.lost = merged
        return True

    def state_record(self) -> JournalRecord:
        """Return the STATE record that opens each journal file."""
        self.lost = [known for known in self.lost if known.end > self.trim_mark]
        stored = _StoredState(
            self.sealed,
            self.epoch_before,
            self.layout,
            self.trim_mark,
            self.closed_until,
            self.window_end,
            tuple(self.lost),
            self.frozen,
        )
        return JournalRecord(
            RecordKind.STATE, 0, self.trim_mark, self.sealed, bytes(16), schema.pack(stored)
        )

    def merge_state_record(self, body: bytes) -> None:
        """Merge the body of a STATE record into this state, keeping the newer of each value.

        Raises:
            WireError: The body is not a valid STATE record.
        """
        stored = schema.unpack(_StoredState, body)
        if stored.sealed > self.sealed:
            self.sealed, self.epoch_before = stored.sealed, stored.epoch_before
        if stored.layout is not None and (
            self.layout is None or stored.layout.epoch > self.layout.epoch
        ):
            self.layout = stored.layout
        self.trim_mark = max(self.trim_mark, stored.trim_mark)
        self.closed_until = max(self.closed_until, stored.closed_until)
        self.window_end = max(self.window_end, stored.window_end)
        self.frozen = self.frozen or stored.frozen
        for lost in stored.lost:
            self.add_lost(lost)

    def restart(self) -> None:
        """Mark the state as recovered at startup, so that the sealed epoch is not served."""
        self.recovered_epoch = self.sealed
        self.served = False
        if self.layout is not None:
            self.chain_positions = chain_positions_of(self.layout, self.unit, self.incarnation)
