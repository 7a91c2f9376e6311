"""What the sequencer (and tools) and the units tell each other: epochs, trim, health, repair."""

from __future__ import annotations

from msgspec import Struct

from corfu.keys import Role
from corfu.layout import Layout
from corfu.messages.data import Reason as Reason
from corfu.messages.kinds import Message, numbered
from corfu.types import (
    Address,
    Digest,
    EntryId,
    Epoch,
    Incarnation,
    Offset,
    Range,
    State,
    SyncMode,
    UnitId,
)


class UnitMessage(Message, frozen=True):
    """A message of this file. Their numbers are 32 to 63."""


@numbered(32, Role.SERVER)
class Seal(UnitMessage, frozen=True):
    """Leader to unit: refuse every epoch below `epoch`, for ever.

    Carries what the sequencer knows (trim mark, closed_until, lost offsets); the unit raises its
    own first. `session` names the unit's process, as it answered a probe: no other one obeys.
    Answered by `Sealed`, or `Refused(WRONG_INCARNATION | RESTARTED | STALE_EPOCH | LOST_STATE)`.
    """

    epoch: Epoch
    unit: UnitId
    incarnation: Incarnation
    session: Incarnation
    sealed_for: Epoch
    trim_mark: Offset
    closed_until: Offset
    lost: tuple[Range, ...]


class Block(Struct, frozen=True):
    """Which of 1,024 consecutive offsets a unit soundly holds (data, junk or lost).

    Bit i of `bitmap` (little-endian, 128 bytes) is offset `1024 * number + i`. `digest` is the
    xor over the held offsets of xxh3_64(offset u64 big-endian, entry id). `named` are offsets
    it holds damaged or in doubt, but can name.
    """

    number: int
    bitmap: bytes
    digest: int
    named: tuple[Offset, ...]


@numbered(33, reply=True)
class Sealed(UnitMessage, frozen=True):
    """Unit to leader: sealed at `epoch`, durably, and what was admitted before is in here.

    `epoch_before` is the epoch held before the first Seal with this epoch came. `blocks` tell
    what it holds at and above its closed_until. `doubt` tells whether there may be more that
    it can neither read nor name. `local_tail` is 1 + the highest offset held (at least the
    trim mark).
    """

    epoch: Epoch
    unit: UnitId
    incarnation: Incarnation
    session: Incarnation
    epoch_before: Epoch
    local_tail: Offset
    trim_mark: Offset
    closed_until: Offset
    blocks: tuple[Block, ...]
    doubt: bool


@numbered(34, Role.SERVER)
class Install(UnitMessage, frozen=True):
    """Leader to unit: the activated layout of exactly the sealed epoch.

    Answered by `Installed`, or `Refused(OTHER_LAYOUT | STALE_EPOCH | SYNC_MODE |
    WRONG_INCARNATION)`.
    """

    unit: UnitId
    incarnation: Incarnation
    layout: Layout
    trim_mark: Offset
    closed_until: Offset
    window_end: Offset
    lost: tuple[Range, ...]


@numbered(35, reply=True)
class Installed(UnitMessage, frozen=True):
    """Unit to leader: the layout is durably installed; data requests of its epoch are served."""

    epoch: Epoch
    unit: UnitId
    incarnation: Incarnation


@numbered(36, Role.SERVER)
class TrimTo(UnitMessage, frozen=True):
    """Leader to unit: the chosen trim mark; everything below it is gone."""

    unit: UnitId
    incarnation: Incarnation
    mark: Offset
    closed_until: Offset


@numbered(37, reply=True)
class Trimmed(UnitMessage, frozen=True):
    """Unit to leader: its trim mark is durably `mark`.

    `freed_files` and `freed_bytes`: what the process has freed since its start, for whatever
    reason. `freeing`: more will follow for this mark.
    """

    unit: UnitId
    incarnation: Incarnation
    mark: Offset
    freed_files: int
    freed_bytes: int
    freeing: bool


@numbered(38, Role.SERVER)
class Probe(UnitMessage, frozen=True):
    """Replica to unit: are you well? Passes through the unit's commit queue.

    Carries what the sequencer knows, for the unit to raise its own.
    """

    unit: UnitId
    incarnation: Incarnation
    trim_mark: Offset
    closed_until: Offset
    window_end: Offset


class SilentUnit(Struct, frozen=True):
    """A next unit that has not answered pings for `silent_ms`."""

    unit: UnitId
    silent_ms: int


@numbered(39, reply=True)
class Probed(UnitMessage, frozen=True):
    """Unit to replica. `session`: 16 bytes that no other process of any unit has.

    `restarted`: it serves no data before it is sealed at a newer epoch. `doubt`: it holds damaged
    or doubtful offsets that a new epoch should settle. `frozen`: it saw a Conflict and takes no
    writes.
    """

    unit: UnitId
    incarnation: Incarnation
    session: Incarnation
    epoch: Epoch
    installed: bool
    restarted: bool
    doubt: bool
    frozen: bool
    local_tail: Offset
    trim_mark: Offset
    closed_until: Offset
    window_end: Offset
    free_bytes: int
    sync: SyncMode
    silent: tuple[SilentUnit, ...]


@numbered(40, Role.READER)
class Inspect(UnitMessage, frozen=True):
    """Tool or leader to any unit, in any epoch: what it holds in `[start, end)` (<= 1,024 offsets).

    Ranges here are of all offsets; the unit lists those it knows anything of.
    """

    start: Offset
    end: Offset


class InspectedOffset(Struct, frozen=True):
    """State, id, digest and entry length of one offset at one unit.

    `tentative`: a whole copy of the one entry ever written there, which the unit counts as EMPTY
    since it does not know it to be durable above. Its state is DATA. `doubtful`: its record is not
    whole, and was perhaps never durable here. Its state is DAMAGED.
    """

    offset: Offset
    state: State
    entry_id: EntryId
    digest: Digest
    length: int
    tentative: bool = False
    doubtful: bool = False


@numbered(41, reply=True)
class Inspected(UnitMessage, frozen=True):
    """Unit's answer to `Inspect` for `[start, end)`; `end` may be lower than asked."""

    unit: UnitId
    incarnation: Incarnation
    epoch: Epoch
    start: Offset
    end: Offset
    trim_mark: Offset
    offsets: tuple[InspectedOffset, ...]


class Resolution(Struct, frozen=True):
    """How one doubtful or damaged offset at a head is settled.

    DATA: the unit at `source` holds a sound copy with this id and digest (junk: JUNK, no copy
    needed). EMPTY: it was never acknowledged. LOST: no sound copy exists.
    """

    offset: Offset
    state: State
    entry_id: EntryId
    digest: Digest
    source: Address | None


@numbered(42, Role.SERVER)
class Resolve(UnitMessage, frozen=True):
    """Leader to a head in doubt, at the epoch that its restart caused.

    With `all_known`, every sound value of the other units of its chain is among `items`, so
    the doubt that cannot name its offsets ends too.
    """

    epoch: Epoch
    unit: UnitId
    incarnation: Incarnation
    items: tuple[Resolution, ...]
    all_known: bool


@numbered(43, reply=True)
class Resolved(UnitMessage, frozen=True):
    """Unit to leader: the resolutions are durably applied; `doubt` tells if any is left."""

    unit: UnitId
    incarnation: Incarnation
    doubt: bool


class RebuildItem(Struct, frozen=True):
    """What a chain holds at one offset.

    DATA with its id and digest, and a unit of the layout to copy it from; JUNK or LOST with
    `JUNK_ID`, 0, None.
    """

    offset: Offset
    state: State
    entry_id: EntryId
    digest: Digest
    source: UnitId | None


@numbered(46, Role.SERVER)
class Rebuild(UnitMessage, frozen=True):
    """Leader to a unit that is being rebuilt: make what you hold equal to `items`.

    They are all that a chain holds in some closed range below `closed_until` and not below
    `trim_mark`. Answered by `RebuildDone`, or `Refused`, or `WrongEpoch`.
    """

    epoch: Epoch
    unit: UnitId
    incarnation: Incarnation
    trim_mark: Offset
    closed_until: Offset
    items: tuple[RebuildItem, ...]


@numbered(47, reply=True)
class RebuildDone(UnitMessage, frozen=True):
    """Unit to leader: each item of the `Rebuild` was compared with what is held here, durably.

    `copied_bytes` were copied for it.
    """

    unit: UnitId
    incarnation: Incarnation
    copied_bytes: int


@numbered(48, Role.READER)
class Scrub(UnitMessage, frozen=True):
    """Tool or leader to unit: what is damaged; with `start`, begin a pass over everything now.

    Answered by `ScrubIs`. The same request again begins nothing anew.
    """

    unit: UnitId
    incarnation: Incarnation
    start: bool


@numbered(49, reply=True)
class ScrubIs(UnitMessage, frozen=True):
    """Unit's answer to `Scrub`. All counts are since its process began.

    `running` and the bytes are about the pass under way, else the last one; `passes` have ended.
    Of `damaged` offsets `repaired` were stored soundly again, and `left` are damaged now, the
    lowest of them in `offsets`. `doubt`: there may be more that it cannot name.
    """

    unit: UnitId
    incarnation: Incarnation
    running: bool
    passes: int
    bytes_done: int
    bytes_total: int
    damaged: int
    repaired: int
    left: int
    offsets: tuple[Offset, ...]
    doubt: bool


@numbered(44, Role.SERVER)
class Ping(UnitMessage, frozen=True):
    """Unit to the next unit of one of its chains."""

    unit: UnitId


@numbered(45, reply=True)
class Pong(UnitMessage, frozen=True):
    """Answer to `Ping`."""

    unit: UnitId


FEATURE_FAN_OUT = 1
"""Of `FeaturesAre`: the unit takes `FanOutWrite`, `Offer` and `Deliver`."""

FEATURE_RELAY = 2
"""Of `FeaturesAre`: the replica takes `RelayAppend`, while it leads."""

FEATURE_FILTERS = 4
"""Of `FeaturesAre`: the unit takes `ReadFiltered`."""

FEATURE_HEADS = 8
"""Of `FeaturesAre`: the unit knows the flags `READ_HEADS` and `READ_BURST`."""


@numbered(50, Role.READER)
class GetFeatures(UnitMessage, frozen=True):
    """Client to unit or leader: which other ways than `Write` and `Read` do you know?

    Who does not know this message says nothing, and takes none of them.
    """


@numbered(51, reply=True)
class FeaturesAre(UnitMessage, frozen=True):
    """The answer: the sum of the ways that it takes; unknown ones are of a later version."""

    features: int


@numbered(52, Role.READER)
class GetCounts(UnitMessage, frozen=True):
    """Tool to any server: what have you counted since your start?"""


class Count(Struct, frozen=True):
    """A total, or how long a commit takes, by a name that stays.

    A reader of an earlier version passes over new ones.
    """

    name: str
    value: int


@numbered(53, reply=True)
class CountsAre(UnitMessage, frozen=True):
    """Answer to `GetCounts`; `since_ms` ago the server began."""

    since_ms: int
    counts: tuple[Count, ...]
