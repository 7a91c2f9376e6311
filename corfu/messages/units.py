"""Control messages of the storage units: epoch changes, trims, health checks and repair."""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct

from corfu.cluster.layout import Layout
from corfu.keys import Role
from corfu.messages.data import Reason as Reason
from corfu.messages.erasures import PurgeStage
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
    """Base class of the unit control messages, numbered 32 to 63."""


@numbered(32, Role.SERVER)
class Seal(UnitMessage, frozen=True):
    """Leader to unit: permanently refuse all epochs below `epoch`.

    It carries the sequencer's trim mark, closed_until and lost offsets, which the unit adopts first
    if they are ahead of its own. `session` identifies the unit process that answered the last
    probe, and no other process obeys the seal. The reply is `Sealed`, or `Refused(WRONG_INCARNATION
    | RESTARTED | STALE_EPOCH | LOST_STATE)`.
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
    """The offsets that a unit holds intact (data, junk or lost) in a block of 1,024.

    Bit i of `bitmap` (little-endian, 128 bytes) is offset `1024 * number + i`. `digest` is the xor,
    over the held offsets, of xxh3_64(offset u64 big-endian, entry id). `named` lists offsets that
    are damaged or in doubt, but whose entries the unit can identify.
    """

    number: int
    bitmap: bytes
    digest: int
    named: tuple[Offset, ...]


@numbered(33, reply=True)
class Sealed(UnitMessage, frozen=True):
    """Reply to `Seal`: the unit is durably sealed at `epoch`.

    The reply reflects every request that was admitted before the seal. `epoch_before` is the unit's
    epoch before the first Seal for this epoch arrived. `blocks` lists what it holds at and above
    `closed_until`, which is higher than the unit's own mark if the list would be too long.
    `doubt` means that it may hold more, which it can neither read nor identify.
    `local_tail` is 1 + the highest offset held, and at least the trim mark.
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
    """Leader to unit: install the activated layout of exactly the sealed epoch.

    The reply is `Installed`, or `Refused(OTHER_LAYOUT | STALE_EPOCH | SYNC_MODE |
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
    """Reply to `Install`: the layout is durable, and the unit serves requests of its epoch."""

    epoch: Epoch
    unit: UnitId
    incarnation: Incarnation


@numbered(36, Role.SERVER)
class TrimTo(UnitMessage, frozen=True):
    """Leader to unit: delete everything below the trim mark that Paxos has chosen."""

    unit: UnitId
    incarnation: Incarnation
    mark: Offset
    closed_until: Offset


@numbered(37, reply=True)
class Trimmed(UnitMessage, frozen=True):
    """Reply to `TrimTo`: the unit's durable trim mark is `mark`.

    `freed_files` and `freed_bytes` are totals since the process started, whatever the cause.
    `freeing` means that the unit will free more for this mark.
    """

    unit: UnitId
    incarnation: Incarnation
    mark: Offset
    freed_files: int
    freed_bytes: int
    freeing: bool


@numbered(38, Role.SERVER)
class Probe(UnitMessage, frozen=True):
    """Replica to unit: a health check, which passes through the unit's commit queue.

    It carries the sequencer's marks, which the unit adopts if they are ahead of its own.
    """

    unit: UnitId
    incarnation: Incarnation
    trim_mark: Offset
    closed_until: Offset
    window_end: Offset


class SilentUnit(Struct, frozen=True):
    """A successor unit that has not answered pings for `silent_ms`."""

    unit: UnitId
    silent_ms: int


@numbered(39, reply=True)
class Probed(UnitMessage, frozen=True):
    """Reply to `Probe`.

    Attributes:
        session: 16 bytes that uniquely identify this unit process.
        restarted: The unit serves no data until it is sealed at a newer epoch.
        doubt: It holds damaged or doubtful offsets, which a new epoch should resolve.
        frozen: It has seen a Conflict, and accepts no writes.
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
    """Tool or leader to unit, in any epoch: list its offsets in `[start, end)` (<= 1,024).

    The range is not limited to one chain: the unit lists every offset that it knows anything about.
    """

    start: Offset
    end: Offset


@numbered(200, Role.SERVER)
class InspectHeaders(Inspect, frozen=True):
    """Leader to the source of a rebuild: an `Inspect` that reads only the records' headers.

    An entry whose body is damaged is listed as DATA until a `Copy` has found the damage.
    """


class InspectedOffset(Struct, frozen=True):
    """The state, id, digest and entry length of one offset at one unit.

    `tentative` (state DATA) is an intact copy of the only entry ever written there, which the unit
    treats as EMPTY because it does not know that the entry is durable above. `doubtful` (state
    DAMAGED) is an incomplete record that may never have been durable here.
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
    """Reply to `Inspect`, for `[start, end)`. `end` may be lower than requested."""

    unit: UnitId
    incarnation: Incarnation
    epoch: Epoch
    start: Offset
    end: Offset
    trim_mark: Offset
    offsets: tuple[InspectedOffset, ...]


class Resolution(Struct, frozen=True):
    """The leader's decision for one doubtful or damaged offset at a head.

    DATA: the unit at `source` has an intact copy with this id and digest. JUNK: no copy is needed.
    EMPTY: the entry was never acknowledged. LOST: no intact copy exists.
    """

    offset: Offset
    state: State
    entry_id: EntryId
    digest: Digest
    source: Address | None


@numbered(42, Role.SERVER)
class Resolve(UnitMessage, frozen=True):
    """Leader to a head in doubt: resolve these offsets, in the epoch that its restart caused.

    With `all_known`, `items` includes every intact value of the other units of its chain, which
    also ends the doubt about offsets that the head cannot identify.
    """

    epoch: Epoch
    unit: UnitId
    incarnation: Incarnation
    items: tuple[Resolution, ...]
    all_known: bool


@numbered(43, reply=True)
class Resolved(UnitMessage, frozen=True):
    """Reply to `Resolve`: the resolutions are durable. `doubt` is True if doubt remains."""

    unit: UnitId
    incarnation: Incarnation
    doubt: bool


class RebuildItem(Struct, frozen=True):
    """The value of one offset in a chain, as input for a rebuild.

    For DATA, it has the id, the digest and a unit of the layout to copy from. For JUNK and LOST,
    those fields are `JUNK_ID`, 0 and None.
    """

    offset: Offset
    state: State
    entry_id: EntryId
    digest: Digest
    source: UnitId | None


@numbered(46, Role.SERVER)
class Rebuild(UnitMessage, frozen=True):
    """Leader to a unit that is being rebuilt: make the stored values equal to `items`.

    The items are everything that a chain holds in some range between `trim_mark` and
    `closed_until`. The reply is `RebuildDone`, `Refused` or `WrongEpoch`.
    """

    epoch: Epoch
    unit: UnitId
    incarnation: Incarnation
    trim_mark: Offset
    closed_until: Offset
    items: tuple[RebuildItem, ...]


@numbered(47, reply=True)
class RebuildDone(UnitMessage, frozen=True):
    """Reply to `Rebuild`: every item was compared with what the unit holds durably.

    `copied_bytes` is the amount that had to be copied.
    """

    unit: UnitId
    incarnation: Incarnation
    copied_bytes: int


@numbered(48, Role.READER)
class Scrub(UnitMessage, frozen=True):
    """Tool or leader to unit: report damage. With `start`, begin a full scrub now.

    The reply is `ScrubIs`. A retransmitted request does not start another scrub.

    `purge_until` carries `PurgeJournal`.
    """

    unit: UnitId
    incarnation: Incarnation
    start: bool
    purge_until: tuple[Offset, ...] = ()


@numbered(49, reply=True)
class ScrubIs(UnitMessage, frozen=True):
    """Reply to `Scrub`. All counts are since the unit's process started.

    `running` and the byte counts describe the current pass, or else the last one. `passes` counts
    completed passes. Of the `damaged` offsets, `repaired` have been restored and `left` are still
    damaged. `offsets` lists the lowest of those. `doubt` means that there may be more damage that
    the unit cannot identify.
    """

    omits_empty_last_field: ClassVar[bool] = True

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
    purge: tuple[PurgeStage, ...] = ()


@numbered(44, Role.SERVER)
class Ping(UnitMessage, frozen=True):
    """Server to server: check the link between them. A replica gives 0 as its `unit`."""

    unit: UnitId


@numbered(45, reply=True)
class Pong(UnitMessage, frozen=True):
    """Reply to `Ping`."""

    unit: UnitId


FEATURE_FAN_OUT = 1
"""A `FeaturesAre` bit: the unit accepts `FanOutWrite`, `Offer` and `Deliver`."""

FEATURE_RELAY = 2
"""A `FeaturesAre` bit: the replica accepts `RelayAppend` while it is the leader."""

FEATURE_RELAY_IF = 1 << 12
"""A `FeaturesAre` bit: the replica accepts `RelayAppendIf` while it is the leader."""

FEATURE_PARTIAL = 1 << 24
"""A `FeaturesAre` bit: the unit accepts `ReadPartial` and `LoadDictionary`."""

FEATURE_RELEASE_0_7 = 1 << 30
"""The replica has applied the command that enables `ClusterFeature.RELEASE_0_7`."""

FEATURE_PREDECESSORS = 1 << 31
"""A `FeaturesAre` bit: the unit stores an entry only after the predecessor that its id names."""


@numbered(50, Role.READER)
class GetFeatures(UnitMessage, frozen=True):
    """Client to unit or leader: report the optional features beyond `Write` and `Read`."""


@numbered(51, reply=True)
class FeaturesAre(UnitMessage, frozen=True):
    """Reply to `GetFeatures`: a set of `FEATURE_*` bits. Newer versions may add bits."""

    features: int


@numbered(290, Role.READER)
class LoadDictionary(UnitMessage, frozen=True):
    """Client to unit: use this zstd dictionary for the sender's `ReadPartial` requests.

    The unit keeps it only in memory, and may forget it at any time.
    """

    dictionary: bytes


@numbered(291, reply=True)
class DictionaryLoaded(UnitMessage, frozen=True):
    """Reply to `LoadDictionary`. A dictionary is unusable if it is invalid, or zstd is missing."""

    is_usable: bool


@numbered(52, Role.READER)
class GetCounts(UnitMessage, frozen=True):
    """Tool to any server: return its counters since startup."""


class Count(Struct, frozen=True):
    """A counter or a commit latency, under a stable name.

    An older reader ignores names that it does not know.
    """

    name: str
    value: int


@numbered(53, reply=True)
class CountsAre(UnitMessage, frozen=True):
    """Reply to `GetCounts`. The server started `since_ms` ago."""

    since_ms: int
    counts: tuple[Count, ...]
