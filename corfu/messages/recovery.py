"""Messages of disaster recovery: from lost replicas, and from a chain's power loss."""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.cluster.layout import Layout
from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.messages.units import Probe, TrimTo, UnitMessage
from corfu.types import EntryId, Epoch, Incarnation, Offset, Range, UnitId


@numbered(60, Role.SERVER)
class GenerationProbe(Probe, frozen=True):
    """A `Probe` after a forced recovery. A unit of another generation ignores its marks."""

    generation: int


@numbered(61, Role.SERVER)
class GenerationTrimTo(TrimTo, frozen=True):
    """A `TrimTo` after a forced recovery. A unit of another generation refuses it."""

    generation: int


class OffsetRun(Struct, frozen=True):
    """Consecutive offsets of one chain: every `step`-th from `start` on, below `end`."""

    start: Offset
    end: Offset
    step: int

    @property
    def offsets(self) -> range:
        """The offsets; none if the step is invalid."""
        return range(self.start, self.end, self.step) if self.step else range(0)


class StoredValue(Struct, frozen=True):
    """An intact value of a unit. Junk has `JUNK_ID` and no bytes."""

    offset: Offset
    entry_id: EntryId
    entry: bytes


class RecoveryStep(enum.IntEnum):
    """What a `RecoverUnit` asks for."""

    REPORT = 1
    """Change nothing."""
    FENCE = 2
    """Be sealed for `epoch`, which must be of a later generation. Only a serving unit does it."""
    STORE = 3
    """Store `values` where there are none. Only a unit that waits after a power loss does it."""
    RESUME = 4
    """Stop waiting, and serve again with the same incarnation, in the epochs after `epoch`."""


@numbered(62, Role.SERVER)
class RecoverUnit(UnitMessage, frozen=True):
    """Tool to unit: take one step of a recovery. The reply is `UnitReport` or `Refused`.

    Every step but REPORT names the `session` of an earlier report, and no other process takes it.
    """

    step: RecoveryStep
    session: Incarnation
    epoch: Epoch
    values: tuple[StoredValue, ...]


@numbered(63, reply=True)
class UnitReport(UnitMessage, frozen=True):
    """Reply to `RecoverUnit`: the unit's state after the step.

    Attributes:
        is_waiting: It has lost power with `--sync os`, and serves nothing.
        layout: The newest layout that was installed at it.
        window_end: The end of all offsets that it holds, or knows to be reserved.
        uses_archive: A leader has told this process that the archive is on.
    """

    unit: UnitId
    incarnation: Incarnation
    session: Incarnation
    is_waiting: bool
    sealed: Epoch
    layout: Layout | None
    trim_mark: Offset
    closed_until: Offset
    window_end: Offset
    lost: tuple[Range, ...]
    uses_archive: bool


@numbered(109, Role.SERVER)
class ReadRun(UnitMessage, frozen=True):
    """Tool to the unit process `session`, in any epoch: report what it holds of a run."""

    session: Incarnation
    run: OffsetRun
    with_values: bool


@numbered(110, reply=True)
class RunRead(UnitMessage, frozen=True):
    """Reply to `ReadRun`, for the first `count` offsets of the run.

    Bit i of `held` (little-endian) is set if the i-th offset has an intact, confirmed value.
    """

    count: int
    held: bytes
    values: tuple[StoredValue, ...]


@numbered(111, Role.SERVER)
class GetLogBounds(SequencerMessage, frozen=True):
    """Tool to any replica: report which offsets the units may have acknowledged."""


@numbered(112, reply=True)
class LogBounds(SequencerMessage, frozen=True):
    """Reply to `GetLogBounds`, and to a `DeclareLoss` that has taken effect.

    `granted_until` has a bound on the granted offsets for each chain of the open segment. It counts
    only if the replica `leads`. The bounds of the `ungranted` ranges follow, which older tools
    ignore.
    """

    leads: bool
    layout: Layout
    trim_mark: Offset
    lost: tuple[Range, ...]
    granted_until: tuple[Offset, ...]

    @property
    def ungranted(self) -> tuple[Range, ...]:
        """Unclosed ranges of earlier epochs that were reserved, but certainly never granted."""
        bounds = self.granted_until[len(self.layout.open_segment.chains) :]
        return tuple(map(Range, bounds[::2], bounds[1::2]))


class ChainLoss(Struct, frozen=True):
    """What a power loss has cost the chains of the layout of `epoch`.

    Attributes:
        runs: The offsets that become LOST.
        resuming: The units that serve again with what they have.
        serving: The units that have lost nothing. Resuming units leave the chains that have one.
    """

    epoch: Epoch
    runs: tuple[OffsetRun, ...]
    resuming: tuple[UnitId, ...]
    serving: tuple[UnitId, ...]


@numbered(113, Role.SERVER)
class DeclareLoss(SequencerMessage, frozen=True):
    """Tool to leader: record a loss. The reply is `LogBounds`, `Rejected` or `NotLeader`."""

    loss: ChainLoss
